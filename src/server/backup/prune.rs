//! Backup retention. Checkpoints are deleted first, so that none outlives the objects it needs.

use super::{
    Error, Line,
    timeline::{CHECKPOINTS, HISTORY, LOG, PARTS, TRIALS},
};

/// Retention cutoff. A state expires only if it is too old by both the wall clock and the leaders'
/// monotonic clocks.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// Unix time in milliseconds.
    pub since_ms: i64,
    /// See [`super::TimelineEnd::uptime_ms`].
    pub since_uptime_ms: u64,
}

impl Line {
    /// Deletes objects that no retained state needs, in this timeline and earlier ones of the same
    /// history. `verified` is the index of a checkpoint from which a restore test has just reached
    /// the latest state; it is always kept.
    pub async fn prune(&self, retention: Retention, proven: u64) -> Result<(), Error> {
        let mut lines = Line::all(&self.target, self.cluster).await?;
        lines.truncate(lines.iter().position(|line| line.name() == self.name()).unwrap_or(0));
        lines.retain(|line| line.history.is_some() && line.history == self.history);
        for line in lines {
            let uptime_ms = match line.end().await {
                Err(error @ Error::Unreachable(_)) => return Err(error),
                end => end.ok().flatten().map_or(0, |end| end.uptime_ms),
            };
            let last_ms = line.extent().await?.1.unix_ms.max(line.begun_ms);
            if last_ms < retention.since_ms && uptime_ms <= retention.since_uptime_ms {
                line.delete_before(u64::MAX).await?;
                line.target.clear(&format!("{}/{HISTORY}", line.name())).await?;
            } else {
                line.trim(retention, u64::MAX).await?;
            }
        }
        self.trim(retention, proven).await
    }

    /// Deletes everything before the latest complete, expired checkpoint at or below index `limit`.
    async fn trim(&self, retention: Retention, limit: u64) -> Result<(), Error> {
        let mut checkpoints = self.checkpoints().await?;
        checkpoints.retain(|name| name.unix_ms <= retention.since_ms && name.index <= limit);
        while let Some(name) = checkpoints.pop() {
            let is_old = async {
                let checkpoint = self.checkpoint(&name).await?;
                self.check_parts(&checkpoint.parts).await?;
                Ok(checkpoint.uptime_ms <= retention.since_uptime_ms)
            };
            match is_old.await {
                Ok(true) => return self.delete_before(name.index).await,
                Err(error @ Error::Unreachable(_)) => return Err(error),
                Ok(false) | Err(_) => {}
            }
        }
        Ok(())
    }

    async fn delete_before(&self, index: u64) -> Result<(), Error> {
        for folder in [CHECKPOINTS, TRIALS] {
            let names = self.names(folder).await?.into_iter().filter(|name| name.index < index);
            self.target.delete(names.map(|name| self.path(folder, &name)).collect()).await?;
        }
        for of in self.names(PARTS).await?.iter().filter(|name| name.index < index) {
            self.give_up(of).await?;
        }
        let folders = self.names(LOG).await?;
        // A directory ends roughly where the next one starts.
        let ends = folders.iter().skip(1).map(|next| next.last).chain([u64::MAX]);
        let old: Vec<String> = folders
            .iter()
            .zip(ends)
            .filter(|(_, end)| *end <= index)
            .map(|(folder, _)| self.path(LOG, folder))
            .collect();
        for folder in old {
            self.target.clear(&folder).await?;
        }
        Ok(())
    }
}
