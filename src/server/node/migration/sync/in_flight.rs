//! Fencing of in-doubt requests, sent by an earlier leader or connection, that may still reach the
//! source.
//!
//! A synced revision compares its first key with that key's previous state. If the revision creates
//! the key, the compare holds again once the key is deleted, and no etcd compare can distinguish
//! the two states. Such a request therefore also reads at the preceding revision. When the key is
//! deleted, the source is compacted up to its creation, which makes a late request fail.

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

/// Maximum number of key creations tracked. The oldest are dropped first.
const KEPT_MAX: usize = 1024;

impl Duty {
    /// Records the key creations that may be in flight to a source at revision `rev`.
    pub(crate) async fn note_unanswered(&self, there: i64) -> Result<(), Trouble> {
        let (view, standby) = self.now(Freshness::Any).await?;
        // A round has one request per revision, so none is still in flight.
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

    /// Makes the source, which is at revision `reached`, reject late creations of the `deleted`
    /// keys.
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
                revision, "compacted the source to reject late requests"
            ),
            Err(error) if error.is_compacted() => {}
            Err(error) => return Err(error.into()),
        }
        self.change_notes(|notes| notes.unanswered.retain(|kv| kv.mod_revision > revision)).await
    }
}
