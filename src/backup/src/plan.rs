//! Restore planning: selects the timeline, checkpoint and log chunks for a restore target.

use super::{
    BackupTimeline, Error, History, INFLIGHT_CHUNKS_MAX, ObjectName, ReplayRange, RestoreTarget,
    timeline::ChunkRef,
};
use orrery_proto::{
    care::{BackupCheckpoint, BackupChunk, Coverage},
    mark::format_time,
};

/// A checkpoint and the log range to replay on top of it.
pub struct RestorePlan {
    pub checkpoint: ObjectName,
    pub(super) manifest: BackupCheckpoint,
    pub range: ReplayRange,
    /// Errors of later checkpoints that were skipped. The restored state is unaffected.
    pub skipped: Vec<Error>,
}

impl History {
    /// Returns the backup's coverage of a point in time, given in Unix milliseconds.
    pub async fn coverage(&self, unix_ms: i64) -> Result<Coverage, Error> {
        let mut coverage = Coverage::resolve(&[], unix_ms);
        for timeline in &self.timelines {
            coverage.merge(timeline.coverage(unix_ms).await?);
        }
        Ok(coverage)
    }

    /// Plans a restore from the latest timeline that contains `target`.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`], describing what is available instead.
    pub async fn plan(&self, target: RestoreTarget) -> Result<RestorePlan, Error> {
        let (mut first_err, mut later) = (None, None::<&BackupTimeline>);
        for timeline in self.timelines.iter().rev() {
            match RestorePlan::find(timeline, target, u64::MAX).await {
                Ok(Some(mut plan)) => {
                    let start =
                        later.filter(|_| plan.range.is_open).map(|t| format_time(t.start_ms));
                    plan.range.missing.extend(start.map(|start| {
                        format!("the backup was restarted at {start} without a usable checkpoint")
                    }));
                    return Ok(plan);
                }
                Ok(None) => {}
                Err(err @ Error::NotFound(_)) => first_err = first_err.or(Some(err)),
                Err(error) => return Err(error),
            }
            later = Some(timeline);
        }
        let (url, cluster) = (self.timelines[0].store.url(), self.cluster);
        Err(first_err.unwrap_or_else(|| {
            Error::NotFound(format!(
                "{url} has no checkpoint of cluster {cluster} that is old enough for {target}; \
                 see `orrery backup list`"
            ))
        }))
    }

    /// Returns whether the cluster encrypted its data at the state of `plan`, or does so at the end
    /// of this history. `None` if only earlier releases, which do not record that, wrote both.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn was_encrypted(&self, plan: &RestorePlan) -> Result<Option<bool>, Error> {
        let planned = recorded_encryption(plan.timeline(), &plan.range.chunks).await?;
        let planned = planned.or(plan.manifest.is_encrypted);
        for timeline in self.timelines.iter().rev() {
            let latest = recorded_encryption(timeline, &timeline.log_dirs().await?.1).await?;
            if latest.is_some() {
                return Ok(planned.max(latest));
            }
        }
        Ok(planned)
    }
}

impl RestorePlan {
    /// Plans from the latest readable checkpoint below index `before`. Returns `None` if no
    /// checkpoint is old enough for `target`.
    pub async fn find(
        timeline: &BackupTimeline,
        target: RestoreTarget,
        before: u64,
    ) -> Result<Option<RestorePlan>, Error> {
        let (mut checkpoints, mut skipped) = (timeline.checkpoints().await?, Vec::new());
        checkpoints.retain(|name| target.includes(name) && name.index < before);
        while let Some(checkpoint) = checkpoints.pop() {
            match RestorePlan::from_checkpoint(timeline, checkpoint, target).await {
                Err(error) if error.is_object_lost() => skipped.push(error),
                plan => return Ok(Some(RestorePlan { skipped, ..plan? })),
            }
        }
        skipped.pop().map_or(Ok(None), Err)
    }

    /// Plans from `checkpoint`, which must not be later than `target`.
    pub async fn from_checkpoint(
        timeline: &BackupTimeline,
        checkpoint: ObjectName,
        target: RestoreTarget,
    ) -> Result<RestorePlan, Error> {
        let manifest = timeline.checkpoint(&checkpoint).await?;
        let range = ReplayRange::find(timeline, checkpoint.mark(), target).await?;
        Ok(RestorePlan { checkpoint, manifest, range, skipped: Vec::new() })
    }

    pub fn timeline(&self) -> &BackupTimeline {
        &self.range.timeline
    }

    /// Returns a lower bound of the restored revision. The last chunk may go beyond the target.
    pub fn lowest_revision(&self) -> i64 {
        let names = self.range.chunks.iter().map(|(name, _)| name);
        let whole = names.filter(|name| self.range.target.includes(name));
        whole.map(|name| name.revision).fold(self.checkpoint.revision, i64::max)
    }

    /// Returns the number of bytes that the restore reads.
    pub fn bytes(&self) -> u64 {
        self.checkpoint.bytes.saturating_add(self.range.bytes())
    }
}

/// Returns what the last readable one of `chunks` records about encryption.
async fn recorded_encryption(
    timeline: &BackupTimeline,
    chunks: &[ChunkRef],
) -> Result<Option<bool>, Error> {
    for (_, path) in chunks.iter().rev().take(INFLIGHT_CHUNKS_MAX + 1) {
        match timeline.store.get::<BackupChunk>(path).await {
            Ok(chunk) => return Ok(chunk.is_encrypted),
            Err(error @ Error::Unreachable(_)) => return Err(error),
            // Damage, or a later key, must not prevent the restore of an earlier state.
            Err(_) => {}
        }
    }
    Ok(None)
}
