//! Replicated metadata about the source, which survives leader changes.

use std::{convert::Infallible, time::Duration};

use tokio::time::{Instant, sleep};

use super::{Result, SyncTask};
use orrery_proto::{
    connect::{SourcePosition, SourceRecords, SourceState, mirror::Change},
    etcdserverpb::StatusRequest,
};
use orrery_source_client::Link;

/// Interval at which the source's Raft position is recorded.
const INTERVAL: Duration = Duration::from_secs(10);

/// Time after which no request from an earlier connection can be expected to arrive. Linux stops
/// retransmitting after a quarter of this.
const IN_DOUBT_TTL: Duration = Duration::from_secs(3600);

/// Reads and writes the replicated records about the source.
#[derive(Clone, Copy)]
pub(crate) struct Recorder<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn recorder(&self) -> Recorder<'_> {
        Recorder { task: self }
    }
}

impl Recorder<'_> {
    /// Returns the locally applied metadata.
    pub(crate) fn records(self) -> SourceRecords {
        self.task.deps.connections.borrow().standby.records.clone().unwrap_or_default()
    }

    /// Applies `change` to the metadata and replicates the result if it differs.
    pub(crate) async fn update_records(
        self,
        change: impl FnOnce(&mut SourceRecords),
    ) -> Result<()> {
        let _guard = self.task.locks.records.lock().await;
        let standby = self.task.deps.connections.borrow().standby.clone();
        let before = standby.records.unwrap_or_default();
        let mut records = before.clone();
        change(&mut records);
        if records != before {
            let divergence = standby.divergence;
            let cluster_id = standby.cluster_id;
            let state = SourceState { divergence, cluster_id, records: Some(records) };
            self.task.mirror(Change::SourceState(state)).await?;
        }
        Ok(())
    }

    /// Records a lower bound on the source's Raft position.
    pub(crate) async fn record_position(self, link: &Link) -> Result<()> {
        // Read the index first, so that concurrent writes can only lower the surplus.
        let index = link.call(StatusRequest {}).await?.raft_applied_index;
        let head = link.head().await?;
        let surplus = index.cast_signed().saturating_sub(head.revision);
        let position = SourcePosition { term: head.raft_term, surplus };
        let synced = self.task.progress.borrow().reverse.common;
        self.update_records(|r| (r.position, r.replayed) = (Some(position), synced)).await
    }

    pub(crate) async fn position_loop(self, link: &Link) -> Result<Infallible> {
        let start = Instant::now();
        loop {
            sleep(INTERVAL).await;
            self.record_position(link).await?;
            if start.elapsed() > IN_DOUBT_TTL {
                self.update_records(|records| records.in_flight.clear()).await?;
            }
        }
    }

    /// Returns whether the source's Raft log was reset since its position was recorded, as by a
    /// restore or data loss. Returns `None` if no position is recorded.
    pub(crate) async fn has_new_log(self, link: &Link) -> Result<Option<bool>> {
        let Some(recorded) = self.records().position else { return Ok(None) };
        // Read the revision first, so that concurrent writes can only raise the surplus.
        let revision = link.head().await?.revision;
        let status = link.call(StatusRequest {}).await?;
        let surplus = status.raft_index.cast_signed().saturating_sub(revision);
        Ok(Some(status.raft_term < recorded.term || surplus < recorded.surplus))
    }
}
