//! What the leader records about the source, for itself and its successors.

use std::{convert::Infallible, time::Duration};

use tokio::time::{Instant, sleep};

use super::Duty;
use crate::{node::migration::error::Trouble, source_client::Link};
use base::proto::{
    connect::{Recognised, SourceNotes, SourcePosition, mirror::Change},
    etcdserverpb::StatusRequest,
};

/// Time between two records of the source's position.
const INTERVAL: Duration = Duration::from_secs(10);

/// After this time no request of an earlier connection is expected to arrive. Linux gives up
/// retransmitting after a quarter of it.
const UNANSWERED_KEPT: Duration = Duration::from_secs(3600);

impl Duty {
    /// As this member has applied them.
    pub(crate) fn notes(&self) -> SourceNotes {
        self.parts.connections.borrow().standby.notes.clone().unwrap_or_default()
    }

    /// Replicates a change of the notes, if it is one.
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

    /// Records a position that the source has at least.
    pub(crate) async fn note_position(&self, link: &Link) -> Result<(), Trouble> {
        // In this order, writes in between make it smaller.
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

    /// Whether the source's Raft log is not the one whose position was recorded, as after a restore
    /// or a loss of its data. `None` if there is no record.
    pub(crate) async fn has_new_log(&self, link: &Link) -> Result<Option<bool>, Trouble> {
        let Some(then) = self.notes().position else { return Ok(None) };
        // In this order, writes in between make it greater.
        let revision = link.head().await?.revision;
        let status = link.call(StatusRequest {}).await?;
        let surplus = status.raft_index.cast_signed().saturating_sub(revision);
        Ok(Some(status.raft_term < then.term || surplus < then.surplus))
    }
}
