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

use super::{Result, compare::first_changes};
use crate::reverse_sync::ReverseSync;
use crate::reverse_sync::{CHAIN_MAX, ROUND_MAX, to_i64};
use orrery_proto::etcdserverpb::CompactionRequest;
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_storage::off_thread;

/// Maximum number of key creations tracked. The oldest are dropped first.
const TRACKED_MAX: usize = 1024;

impl ReverseSync<'_> {
    /// Records the key creations that may be in flight to a source at revision `rev`.
    pub(crate) async fn record_in_doubt(self, rev: i64) -> Result<()> {
        let (view, standby) = self.task.state(Freshness::Any).await?;
        // A round has one request per revision, so none is still in flight.
        if rev >= view.keys().revision().get() {
            return Ok(());
        }
        let after = standby.moved_at.max(rev - to_i64(CHAIN_MAX));
        let last = rev + to_i64(ROUND_MAX);
        let changes = off_thread(move || first_changes(view.keys(), after, last)).await?;
        self.task
            .recorder()
            .update_records(|records| {
                let all = &mut records.in_flight;
                all.extend(changes.into_iter().filter(|kv| kv.version == 1));
                all.sort_by_key(|kv| kv.mod_revision);
                all.dedup();
                all.drain(..all.len().saturating_sub(TRACKED_MAX));
            })
            .await
    }

    /// Makes the source, which is at revision `reached`, reject late creations of the `deleted`
    /// keys.
    pub(crate) async fn fence_in_doubt(
        self,
        link: &Link,
        deleted: &BTreeSet<Bytes>,
        reached: i64,
    ) -> Result<()> {
        let connections = self.task.deps.connections.borrow().clone();
        let mut in_doubt = connections.standby.records.iter().flat_map(|r| &r.in_flight);
        let newest = in_doubt.rfind(|kv| kv.mod_revision <= reached && deleted.contains(&kv.key));
        let Some(revision) = newest.map(|kv| kv.mod_revision) else { return Ok(()) };
        self.task
            .recorder()
            .update_records(|r| r.fence_floor = r.fence_floor.max(revision))
            .await?;
        match link.call(CompactionRequest { revision, physical: false }).await {
            Ok(_) => info!(
                name = self.task.standby.name,
                revision, "compacted the source to reject late requests"
            ),
            Err(error) if error.is_compacted() => {}
            Err(error) => return Err(error.into()),
        }
        self.task
            .recorder()
            .update_records(|r| r.in_flight.retain(|kv| kv.mod_revision > revision))
            .await
    }
}
