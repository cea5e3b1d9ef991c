//! Restore planning: selects the timeline, checkpoint and log chunks for a restore target.

use super::{Error, Goal, History, Line, Name, Stretch};
use base::proto::{
    care::{BackupCheckpoint, Coverage},
    mark::time,
};

/// A checkpoint and the log range to replay on top of it.
pub struct Plan {
    pub checkpoint: Name,
    pub(super) content: BackupCheckpoint,
    pub stretch: Stretch,
    /// Errors of later checkpoints that were skipped. The restored state is unaffected.
    pub skipped: Vec<Error>,
}

impl History {
    /// Returns the backup's coverage of a point in time, given in Unix milliseconds.
    pub async fn coverage(&self, unix_ms: i64) -> Result<Coverage, Error> {
        let mut coverage = Coverage::of(&[], unix_ms);
        for line in &self.lines {
            coverage.merge(line.coverage(unix_ms).await?);
        }
        Ok(coverage)
    }

    /// Plans a restore from the latest timeline that contains `target`.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`], describing what is available instead.
    pub async fn plan(&self, goal: Goal) -> Result<Plan, Error> {
        let (mut refusal, mut later) = (None, None::<&Line>);
        for line in self.lines.iter().rev() {
            match Plan::within(line, goal, u64::MAX).await {
                Ok(Some(mut plan)) => {
                    let begun = later.filter(|_| plan.stretch.is_open).map(|it| time(it.begun_ms));
                    plan.stretch.missing.extend(begun.map(|begun| {
                        format!(
                            "the backup was restarted at {begun} without a usable checkpoint"
                        )
                    }));
                    return Ok(plan);
                }
                Ok(None) => {}
                Err(lacks @ Error::Lacks(_)) => refusal = refusal.or(Some(lacks)),
                Err(error) => return Err(error),
            }
            later = Some(line);
        }
        let (url, cluster) = (self.lines[0].target.url(), self.cluster);
        Err(refusal.unwrap_or_else(|| {
            Error::Lacks(format!("{url} has no checkpoint of cluster {cluster} that is old enough for {goal}; see `orrery backup list`"))
        }))
    }
}

impl Plan {
    /// Plans from the latest readable checkpoint below index `before`. Returns `None` if no
    /// checkpoint is old enough for `target`.
    pub async fn within(line: &Line, goal: Goal, before: u64) -> Result<Option<Plan>, Error> {
        let (mut checkpoints, mut skipped) = (line.checkpoints().await?, Vec::new());
        checkpoints.retain(|name| goal.admits(name) && name.index < before);
        while let Some(checkpoint) = checkpoints.pop() {
            match Plan::from_checkpoint(line, checkpoint, goal).await {
                Err(error) if error.is_loss() => skipped.push(error),
                plan => return Ok(Some(Plan { skipped, ..plan? })),
            }
        }
        skipped.pop().map_or(Ok(None), Err)
    }

    /// Plans from `checkpoint`, which must not be later than `target`.
    pub async fn from_checkpoint(line: &Line, checkpoint: Name, goal: Goal) -> Result<Plan, Error> {
        let content = line.checkpoint(&checkpoint).await?;
        let stretch = Stretch::find(line, checkpoint.mark(), goal).await?;
        Ok(Plan { checkpoint, content, stretch, skipped: Vec::new() })
    }

    pub fn line(&self) -> &Line {
        &self.stretch.line
    }

    /// Returns the number of bytes that the restore reads.
    pub fn bytes(&self) -> u64 {
        self.checkpoint.bytes.saturating_add(self.stretch.bytes())
    }
}
