//! Replicated metadata about the source, which survives leader changes.

use std::{convert::Infallible, time::Duration};

use tokio::time::{Instant, sleep};

use super::Duty;
use crate::{node::migration::error::Trouble, source_client::Link};
use base::proto::{
    connect::{Recognised, SourceNotes, SourcePosition, mirror::Change},
    etcdserverpb::StatusRequest,
};

/// Interval at which the source's Raft position is recorded.
const INTERVAL: Duration = Duration::from_secs(10);

/// Time after which no request from an earlier connection can be expected to arrive. Linux stops
/// retransmitting after a quarter of this.
const UNANSWERED_KEPT: Duration = Duration::from_secs(3600);

impl Duty {
    /// Returns the locally applied metadata.
    pub(crate) fn notes(&self) -> SourceNotes {
        self.parts.connections.borrow().standby.notes.clone().unwrap_or_default()
    }

    /// Applies `change` to the metadata and replicates the result if it differs.
    pub(crate) async fn change_notes(
        &self,
        change: impl FnOnce(&mut SourceNotes),
    ) -> Result<(), Trouble> {
        let _alone = self.locks.notes.lock().await;
        let standby = self.parts.connections.borrow().standby.clone();
        let before = standby.notes.unwrap_or_default();
        let mut notes = before.clone();
        change(&mut notes);
        if notes != before {
            let (apart, cluster_id) = (standby.apart, standby.cluster_id);
            self.mirror(Change::Recognised(Recognised { apart, cluster_id, notes: Some(notes) }))
                .await?;
        }
        Ok(())
    }

    /// Records a lower bound on the source's Raft position.
    pub(crate) async fn note_position(&self, link: &Link) -> Result<(), Trouble> {
        // Read the index first, so that concurrent writes can only lower the surplus.
        let index = link.call(StatusRequest {}).await?.raft_applied_index;
        let head = link.head().await?;
        let surplus = index.cast_signed().saturating_sub(head.revision);
        let (position, replayed) =
            (SourcePosition { term: head.raft_term, surplus }, self.progress.borrow().common);
        self.change_notes(|it| (it.position, it.replayed) = (Some(position), replayed)).await
    }

    pub(crate) async fn keep_noting(&self, link: &Link) -> Result<Infallible, Trouble> {
        let begun = Instant::now();
        loop {
            sleep(INTERVAL).await;
            self.note_position(link).await?;
            if begun.elapsed() > UNANSWERED_KEPT {
                self.change_notes(|notes| notes.unanswered.clear()).await?;
            }
        }
    }

    /// Returns whether the source's Raft log was reset since its position was recorded, as by a
    /// restore or data loss. Returns `None` if no position is recorded.
    pub(crate) async fn has_new_log(&self, link: &Link) -> Result<Option<bool>, Trouble> {
        let Some(then) = self.notes().position else { return Ok(None) };
        // Read the revision first, so that concurrent writes can only raise the surplus.
        let revision = link.head().await?.revision;
        let status = link.call(StatusRequest {}).await?;
        let surplus = status.raft_index.cast_signed().saturating_sub(revision);
        Ok(Some(status.raft_term < then.term || surplus < then.surplus))
    }
}
