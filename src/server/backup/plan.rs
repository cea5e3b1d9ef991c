//! Choosing the line, the checkpoint and the pieces that a state is made of.

use super::{Error, Goal, History, Line, Name, Stretch};
use base::proto::{
    care::{BackupCheckpoint, Coverage},
    mark::time,
};

pub struct Plan {
    pub checkpoint: Name,
    pub(super) content: BackupCheckpoint,
    pub stretch: Stretch,
    /// Why later checkpoints are not used. The state is the same without them.
    pub skipped: Vec<Error>,
}

impl History {
    /// What the backup says of a time, in milliseconds since 1970.
    pub async fn coverage(&self, unix_ms: i64) -> Result<Coverage, Error> {
        let mut coverage = Coverage::of(&[], unix_ms);
        for line in &self.lines {
            coverage.merge(line.coverage(unix_ms).await?);
        }
        Ok(coverage)
    }

    /// By the newest line that has the goal.
    ///
    /// # Errors
    /// [`Error::Lacks`] says what there is instead.
    pub async fn plan(&self, goal: Goal) -> Result<Plan, Error> {
        let (mut refusal, mut later) = (None, None::<&Line>);
        for line in self.lines.iter().rev() {
            match Plan::within(line, goal, u64::MAX).await {
                Ok(Some(mut plan)) => {
                    let begun = later.filter(|_| plan.stretch.is_open).map(|it| time(it.begun_ms));
                    plan.stretch.missing.extend(begun.map(|begun| {
                        format!(
                            "the backup was begun anew at {begun}, without a checkpoint that serves"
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
    /// From the newest checkpoint that can be read and is before an entry. `None` if there is none
    /// that is old enough for the goal.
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

    /// From a checkpoint that is not beyond the goal.
    pub async fn from_checkpoint(line: &Line, checkpoint: Name, goal: Goal) -> Result<Plan, Error> {
        let content = line.checkpoint(&checkpoint).await?;
        let stretch = Stretch::find(line, checkpoint.mark(), goal).await?;
        Ok(Plan { checkpoint, content, stretch, skipped: Vec::new() })
    }

    pub fn line(&self) -> &Line {
        &self.stretch.line
    }

    /// The bytes that it reads.
    pub fn bytes(&self) -> u64 {
        self.checkpoint.bytes.saturating_add(self.stretch.bytes())
    }
}
