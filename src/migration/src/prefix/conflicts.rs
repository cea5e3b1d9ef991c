//! Rollback conflicts: keys under a migrated prefix that clients have modified directly on the
//! source, and that a rollback would overwrite.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::PAGE_KEYS;
use super::PrefixSync;
use crate::{
    error::MigrationError,
    monitor::late_writes::{LISTED_KEYS_MAX, format_keys},
    sync::pace,
};
use orrery_proto::etcdserverpb::RangeRequest;
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_storage::off_thread;
use orrery_tables::{migration::prefix::bounds, mvcc};

/// Minimum interval between scans.
const INTERVAL: Duration = Duration::from_secs(2);

/// Maximum concurrent key lookups on the source.
const CONCURRENCY: usize = 256;

impl PrefixSync<'_> {
    pub(super) async fn conflict_loop(self, link: &Link) -> Result<Infallible, MigrationError> {
        loop {
            let start = Instant::now();
            let puts = self.direct_puts(link, 0).await?;
            self.task.progress.send_modify(|p| (p.late.writes, p.late.is_checked) = (puts, true));
            pace(start, INTERVAL).await;
        }
    }

    /// Rejects a rollback that would undo changes on the source. Only warns if the whole prefix is
    /// gone, as after a cleanup by the operator.
    pub(crate) async fn check_conflicts(
        self,
        link: &Link,
    ) -> Result<Option<String>, MigrationError> {
        let name = &self.task.standby.name;
        let header = link.head().await?;
        if !self.is_same_history(link).await? {
            return Err(MigrationError::Conflict(format!(
                "{name} has been restored or replaced since the cutover, and may hold other keys \
                 under {}",
                self.task.standby.prefix
            )));
        }
        if let Some(written) = self.direct_puts(link, header.revision).await? {
            return Err(MigrationError::Conflict(written));
        }
        let diff = self.dirty_keys(link, header.revision, self.task.standby.moved_at).await?;
        let keys = self.direct_deletes(link, diff).await?;
        let deleted =
            format!("keys were deleted at {name} after the cutover: {}", format_keys(&keys));
        match link.call(RangeRequest { count_only: true, ..self.whole_prefix() }).await?.count {
            _ if keys.is_empty() => Ok(None),
            0 => Ok(Some(deleted + "; the rollback writes them again")),
            _ => Err(MigrationError::Conflict(deleted)),
        }
    }

    /// Returns whether the source still has the history that was copied up to the cutover.
    pub(super) async fn is_same_history(self, link: &Link) -> Result<bool, MigrationError> {
        let header = link.head().await?;
        let is_same = header.cluster_id == self.task.standby.cluster_id
            && header.revision >= self.task.standby.moved_at;
        Ok(is_same && self.task.recorder().has_new_log(link).await? != Some(true))
    }

    /// Returns a message listing the keys put on the source between the cutover and `revision`,
    /// other than by an unfinished rollback.
    pub(super) async fn direct_puts(
        self,
        link: &Link,
        revision: i64,
    ) -> Result<Option<String>, MigrationError> {
        let moved_at = self.task.standby.moved_at;
        let mut keys = Vec::new();
        let mut page = RangeRequest {
            revision,
            min_mod_revision: moved_at + 1,
            limit: PAGE_KEYS,
            ..self.whole_prefix()
        };
        while keys.len() <= LISTED_KEYS_MAX {
            let resp = link.call(page.clone()).await?;
            let last = resp.kvs.last().filter(|_| resp.more).map(|kv| [&kv.key[..], &[0]].concat());
            keys.extend(self.task.conflict_monitor().unmatched_keys(resp.kvs, moved_at).await?);
            let Some(next) = last else { break };
            page.key = next.into();
        }
        let name = &self.task.standby.name;
        Ok((!keys.is_empty()).then(|| {
            format!("clients have written at {name} after the cutover, to {}", format_keys(&keys))
        }))
    }

    /// Returns those of `keys` that have no lease, existed at cutover, and now exist only locally.
    async fn direct_deletes(
        self,
        link: &Link,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, MigrationError> {
        let view = self.task.state(Freshness::Any).await?.0;
        let moved_at = self.task.standby.moved_at;
        let kept = move |key: Bytes| {
            let live = mvcc::live(view.keys().snapshot(), &key, view.keys().revision());
            live.map(|kv| {
                kv.filter(|kv| kv.create_revision.get() <= moved_at && kv.lease.is_none())
                    .map(|_| key)
            })
            .transpose()
        };
        let kept: Vec<Bytes> =
            off_thread(move || keys.into_iter().filter_map(kept).collect::<Result<_, _>>()).await?;
        let mut deleted = Vec::new();
        for batch in kept.chunks(CONCURRENCY) {
            let count = |key: &Bytes| {
                link.call(RangeRequest { key: key.clone(), count_only: true, ..Default::default() })
            };
            let counts: Vec<_> = batch.iter().map(count).collect();
            let counts = try_join_all(counts).await?;
            deleted.extend(
                batch.iter().zip(counts).filter(|(_, r)| r.count == 0).map(|(key, _)| key.clone()),
            );
            if deleted.len() > LISTED_KEYS_MAX {
                break;
            }
        }
        Ok(deleted)
    }

    fn whole_prefix(self) -> RangeRequest {
        let (key, range_end) = bounds(&self.task.standby.prefix);
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }
}
