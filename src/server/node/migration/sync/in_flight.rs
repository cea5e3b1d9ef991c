//! Requests of an earlier leader or connection that may still arrive at the source.
//!
//! A replayed revision compares its first key with what it was before. If it creates that key, the
//! comparison holds again once the key is deleted, and etcd can't compare anything else that tells
//! the two states apart. So such a request also reads the revision before its own, and the source
//! is compacted up to the creation when the key is deleted. A late request then fails.

use std::collections::BTreeSet;

use bytes::Bytes;
use tracing::info;

use super::{Duty, compare::first_changes};
use crate::{
    node::{
        Freshness,
        migration::{
            error::Trouble,
            reverse_sync::{CHAIN_MAX, ROUND_MAX, count_of},
        },
    },
    source_client::Link,
    storage::off_thread,
};
use base::proto::etcdserverpb::CompactionRequest;

/// Creations that are remembered; the oldest are forgotten first.
const KEPT_MAX: usize = 1024;

impl Duty {
    /// Records the creations that may be under way to a source which is at a revision.
    pub(crate) async fn note_unanswered(&self, there: i64) -> Result<(), Trouble> {
        let (view, standby) = self.now(Freshness::Any).await?;
        // A round has one request for each revision, so all have arrived.
        if there >= view.keys().revision().get() {
            return Ok(());
        }
        let (after, last) =
            (standby.moved_at.max(there - count_of(CHAIN_MAX)), there + count_of(ROUND_MAX));
        let changes = off_thread(move || first_changes(view.keys(), after, last)).await?;
        self.change_notes(|notes| {
            let all = &mut notes.unanswered;
            all.extend(changes.into_iter().filter(|kv| kv.version == 1));
            all.sort_by_key(|kv| kv.mod_revision);
            all.dedup();
            all.drain(..all.len().saturating_sub(KEPT_MAX));
        })
        .await
    }

    /// Makes the source refuse late creations of keys that are being deleted. It has the revision
    /// `reached`.
    pub(crate) async fn fence_unanswered(
        &self,
        link: &Link,
        deleted: &BTreeSet<Bytes>,
        reached: i64,
    ) -> Result<(), Trouble> {
        let connections = self.parts.connections.borrow().clone();
        let mut unanswered = connections.standby.notes.iter().flat_map(|notes| &notes.unanswered);
        let newest = unanswered.rfind(|kv| kv.mod_revision <= reached && deleted.contains(&kv.key));
        let Some(revision) = newest.map(|kv| kv.mod_revision) else { return Ok(()) };
        self.change_notes(|notes| notes.fence_floor = notes.fence_floor.max(revision)).await?;
        match link.call(CompactionRequest { revision, physical: false }).await {
            Ok(_) => info!(
                name = self.begun.name,
                revision, "compacted the source to refuse late requests"
            ),
            Err(error) if error.is_compacted() => {}
            Err(error) => return Err(error.into()),
        }
        self.change_notes(|notes| notes.unanswered.retain(|kv| kv.mod_revision > revision)).await
    }
}
