//! Backup retention. Checkpoints are deleted first, so that none outlives the objects it needs.

use super::{
    BackupTimeline, Error,
    timeline::{CHECKPOINTS, HISTORY, LOG, PARTS, RESTORE_TESTS},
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

impl BackupTimeline {
    /// Deletes objects that no retained state needs, in this timeline and earlier ones of the same
    /// history. `verified` is the index of a checkpoint from which a restore test has just reached
    /// the latest state; it is always kept.
    pub async fn prune(&self, retention: Retention, verified: u64) -> Result<(), Error> {
        let mut timelines = BackupTimeline::list(&self.store, self.cluster).await?;
        timelines.truncate(timelines.iter().position(|t| t.name() == self.name()).unwrap_or(0));
        timelines.retain(|t| t.history.is_some() && t.history == self.history);
        for timeline in timelines {
            let uptime_ms = match timeline.end().await {
                Err(error @ Error::Unreachable(_)) => return Err(error),
                end => end.ok().flatten().map_or(0, |end| end.uptime_ms),
            };
            let last_ms = timeline.extent().await?.1.unix_ms.max(timeline.start_ms);
            if last_ms < retention.since_ms && uptime_ms <= retention.since_uptime_ms {
                timeline.delete().await?;
            } else {
                timeline.trim(retention, u64::MAX).await?;
            }
        }
        self.trim(retention, verified).await
    }

    /// Deletes everything before the latest complete, expired checkpoint at or below index `limit`.
    async fn trim(&self, retention: Retention, limit: u64) -> Result<(), Error> {
        let mut checkpoints = self.checkpoints().await?;
        checkpoints.retain(|name| name.unix_ms <= retention.since_ms && name.index <= limit);
        while let Some(name) = checkpoints.pop() {
            let is_expired = async {
                let checkpoint = self.checkpoint(&name).await?;
                self.check_parts(&checkpoint.parts).await?;
                Ok(checkpoint.uptime_ms <= retention.since_uptime_ms)
            };
            match is_expired.await {
                Ok(true) => return self.delete_before(name.index).await,
                Err(error @ Error::Unreachable(_)) => return Err(error),
                Ok(false) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Deletes the whole timeline. The history record goes last, so that a retry finds the rest.
    async fn delete(&self) -> Result<(), Error> {
        self.delete_before(u64::MAX).await?;
        for dir in [CHECKPOINTS, RESTORE_TESTS, PARTS, LOG] {
            self.store.remove_dir(&format!("{}/{dir}", self.name())).await?;
        }
        self.store.clear(&format!("{}/{HISTORY}", self.name())).await?;
        self.store.remove_dir(&self.name()).await
    }

    async fn delete_before(&self, index: u64) -> Result<(), Error> {
        for dir in [CHECKPOINTS, RESTORE_TESTS] {
            let names = self.names(dir).await?.into_iter().filter(|name| name.index < index);
            self.store.delete(names.map(|name| self.path(dir, &name)).collect()).await?;
        }
        for checkpoint in self.names(PARTS).await?.iter().filter(|name| name.index < index) {
            self.delete_parts(checkpoint).await?;
        }
        let dirs = self.names(LOG).await?;
        // A directory ends roughly where the next one starts.
        let ends = dirs.iter().skip(1).map(|next| next.last).chain([u64::MAX]);
        let old = dirs.iter().zip(ends).filter(|(_, end)| *end <= index);
        let old: Vec<String> = old.map(|(dir, _)| self.path(LOG, dir)).collect();
        for dir in old {
            self.store.clear(&dir).await?;
        }
        Ok(())
    }
}
