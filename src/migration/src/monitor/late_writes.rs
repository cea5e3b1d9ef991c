//! Detection of writes that clients make directly on the source after cutover.
//!
//! etcd cannot reject such writes while accepting those of the reverse sync. They are therefore
//! reported, and never undone unless the operator requests it.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::report::ConflictMonitor;
use crate::{error::MigrationError, sync::compare::Verdict};
use orrery_proto::{etcdserverpb::WatchCreateRequest, mvccpb::KeyValue};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_storage::off_thread;
use orrery_tables::mvcc;
use orrery_types::Revision;

/// Maximum number of keys listed in a message.
pub(crate) const LISTED_KEYS_MAX: usize = 20;

impl ConflictMonitor<'_> {
    /// Returns a message fragment describing the data that replacing an out-of-sync source would
    /// lose, or `None` if provably nothing. Also records the result for the status report.
    pub(crate) async fn assess_loss(self) -> Option<String> {
        let result = Box::pin(self.find_losses()).await;
        let prev = self.task.progress.borrow().late.writes.clone();
        let loss = result.unwrap_or_else(|err| {
            prev.or(Some(format!("it could not be checked for direct writes ({err})")))
        });
        self.task
            .progress
            .send_modify(|p| (p.late.writes, p.late.is_checked) = (loss.clone(), true));
        loss
    }

    async fn find_losses(self) -> Result<Option<String>, MigrationError> {
        fail::fail_point!("foreign-writes-ignored", |_| Ok(None));
        let id = self.task.deps.connections.borrow().standby.cluster_id;
        let link = self.task.source.link_preferring(id).await?;
        let header = link.head().await?;
        if header.cluster_id != id {
            return Ok(Some(format!("it is another cluster, {:x}", header.cluster_id)));
        }
        let (common, is_proved) = self.common_revision(&link, header.revision).await?;
        let keys = self.foreign_keys(&link, common, header.revision).await?;
        Ok(if !keys.is_empty() {
            Some(format!(
                "it has writes that this cluster has no record of, to {}",
                format_keys(&keys)
            ))
        } else if !is_proved {
            Some("its history cannot rule out direct writes".to_owned())
        } else {
            self.task.progress.borrow().late.users.clone()
        })
    }

    /// Returns a revision from which the source's changes can be watched, and whether both sides
    /// provably had the same keys at that revision.
    async fn common_revision(
        self,
        link: &Link,
        source_rev: i64,
    ) -> Result<(i64, bool), MigrationError> {
        let synced = self
            .task
            .recorder()
            .records()
            .replayed
            .max(self.task.progress.borrow().reverse.common)
            .max(self.task.standby.moved_at);
        let common = synced.min(source_rev).max(link.compact_rev_above(1).await?.unwrap_or(0));
        let is_proved = source_rev == 1
            || common <= self.task.head()
                && match self.task.prefix_sync().compare_keys(link, common).await {
                    Ok(Verdict::Same) => true,
                    Ok(Verdict::Unknown) => {
                        common == synced
                            && self.task.recorder().has_new_log(link).await? == Some(false)
                    }
                    Err(MigrationError::Diverged(_)) => false,
                    Err(err) => return Err(err),
                };
        Ok((common, is_proved))
    }

    /// Returns the keys changed after `common` other than by reverse sync or lease expiry.
    async fn foreign_keys(
        self,
        link: &Link,
        common: i64,
        last: i64,
    ) -> Result<BTreeSet<Bytes>, MigrationError> {
        let leases: HashSet<i64> = link.leases().await?.into_iter().chain([0]).collect();
        let watch =
            WatchCreateRequest { prev_kv: true, ..orrery_source_client::watch_all(common + 1) };
        let mut events = link.watch(watch).await?;
        let mut keys = BTreeSet::new();
        let mut is_done = common >= last;
        while !is_done && keys.len() <= LISTED_KEYS_MAX {
            let response = events.expect_next().await?;
            let mut changes = Vec::new();
            if response.compact_revision != 0 {
                return Err(MigrationError::Inconclusive);
            }
            for event in &response.events {
                let kv = event.kv.clone().unwrap_or_default();
                let lease = event.prev_kv.as_ref().map_or(0, |prev| prev.lease);
                is_done = kv.mod_revision >= last && !response.fragment;
                changes.extend((kv.version != 0 || leases.contains(&lease)).then_some(kv));
            }
            keys.extend(self.unmatched_keys(changes, common).await?);
        }
        Ok(keys)
    }

    /// Returns the keys of the source `changes` that match no local write after revision `after`.
    pub(crate) async fn unmatched_keys(
        self,
        changes: Vec<KeyValue>,
        after: i64,
    ) -> Result<Vec<Bytes>, MigrationError> {
        let (view, _) = self.task.state(Freshness::Any).await?;
        let late_writes = move |kv: KeyValue| {
            let is_local = has_version(view.keys(), &kv, after);
            is_local.map(|local| (!local).then(|| Bytes::copy_from_slice(&kv.key))).transpose()
        };
        Ok(off_thread(move || {
            changes.into_iter().filter_map(late_writes).collect::<Result<_, _>>()
        })
        .await?)
    }
}

/// Returns whether the key had the same content locally after revision `after`. A synced write
/// never has a lower revision on the source.
fn has_version(view: &mvcc::View, remote: &KeyValue, after: i64) -> Result<bool, mvcc::Error> {
    let before = Revision::from_wire(remote.mod_revision.min(view.revision().get()) + 1);
    let content = |kv: &KeyValue| (kv.version == 0, kv.lease, kv.value.clone());
    let versions = view.versions(&remote.key, before)?;
    Ok(versions.iter().any(|local| local.mod_revision > after && content(local) == content(remote)))
}

/// Formats up to `LISTED_KEYS_MAX` keys for a message.
pub(crate) fn format_keys<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> String {
    let mut names = keys.into_iter().map(|key| key.escape_ascii().to_string());
    let first = names.by_ref().take(LISTED_KEYS_MAX).collect::<Vec<_>>().join(", ");
    if names.next().is_some() { first + " and others" } else { first }
}
