//! Choosing the line, the checkpoint and the pieces that a state is made of.

use super::{Error, Goal, Line, Name, Stretch, Target};
use base::{
    proto::{
        care::{BackupCheckpoint, Mark},
        mark::time,
    },
    types::ClusterId,
};

pub struct Plan {
    pub checkpoint: Name,
    pub(super) content: BackupCheckpoint,
    pub stretch: Stretch,
}

impl Plan {
    /// By the newest of a cluster's lines that has the goal. Without a cluster, there must be only
    /// one in the backup.
    ///
    /// # Errors
    /// [`Error::Lacks`] says what there is instead.
    pub async fn find(
        target: &Target,
        cluster: Option<ClusterId>,
        goal: Goal,
    ) -> Result<Plan, Error> {
        let (url, cluster) = (target.url(), choose(target, cluster).await?);
        let (mut lines, mut missing) = (Line::all(target, cluster).await?, Vec::new());
        let mut refusal = None;
        while let Some(line) = lines.pop() {
            let begun = time(line.begun_ms);
            match Plan::within(&line, goal, u64::MAX).await {
                Ok(Some(mut plan)) => {
                    plan.stretch.missing.extend(missing);
                    plan.refuse_setback(&lines).await?;
                    return Ok(plan);
                }
                Ok(None)
                    if goal.admits(&Name::at(
                        &Mark { unix_ms: line.begun_ms, ..Mark::default() },
                        0,
                    )) =>
                {
                    missing.push(format!(
                        "the backup was begun anew at {begun}, without a checkpoint that serves"
                    ));
                }
                Ok(None) => {}
                Err(lacks @ Error::Lacks(_)) => refusal = refusal.or(Some(lacks)),
                Err(error) => return Err(error),
            }
        }
        Err(refusal.unwrap_or_else(|| {
            Error::Lacks(format!("{url} has no checkpoint of cluster {cluster} that is old enough for {goal}; see `orrery backup list`"))
        }))
    }

    /// From the newest checkpoint that can be read and is before an entry. `None` if there is none
    /// that is old enough for the goal.
    pub async fn within(line: &Line, goal: Goal, before: u64) -> Result<Option<Plan>, Error> {
        let (mut checkpoints, mut lost) = (line.checkpoints().await?, Vec::new());
        checkpoints.retain(|name| goal.admits(name) && name.index < before);
        while let Some(checkpoint) = checkpoints.pop() {
            let content = match line.checkpoint(&checkpoint).await {
                Err(error) if error.is_loss() => {
                    lost.push(error);
                    continue;
                }
                content => content?,
            };
            let mut stretch = Stretch::find(line, checkpoint.mark(), goal).await?;
            stretch.missing.extend(lost.iter().map(Error::to_string));
            return Ok(Some(Plan { checkpoint, content, stretch }));
        }
        lost.pop().map_or(Ok(None), Err)
    }

    pub fn line(&self) -> &Line {
        &self.stretch.line
    }

    /// Members that have lost all and found the cluster again would make an empty store the newest.
    async fn refuse_setback(&self, earlier: &[Line]) -> Result<(), Error> {
        let (ours, begun) = (self.stretch.end.revision, time(self.line().begun_ms));
        for line in earlier.iter().rev().filter(|_| self.stretch.goal == Goal::Newest) {
            if let Some(newest) = line.span().await?.map(|it| it.newest)
                && newest.revision > ours
            {
                let (revision, time) = (newest.revision, time(newest.unix_ms));
                return Err(Error::Lacks(format!(
                    "the cluster began anew at {begun} and has reached revision {ours}, but had \
                     revision {revision} at {time}; choose a time with --to"
                )));
            }
        }
        Ok(())
    }
}

async fn choose(target: &Target, wanted: Option<ClusterId>) -> Result<ClusterId, Error> {
    let (url, all) = (target.url(), Line::clusters(target).await?);
    let names = all.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    Err(Error::Lacks(match (wanted, all.as_slice()) {
        (_, []) => format!("{url} has no backup"),
        (None, [only]) => return Ok(*only),
        (Some(wanted), _) if all.contains(&wanted) => return Ok(wanted),
        (Some(wanted), _) => format!(
            "{url} has no backup of cluster {wanted}, only of {names}; choose with --cluster"
        ),
        (None, _) => {
            format!("{url} has backups of several clusters: {names}; choose with --cluster")
        }
    }))
}
