//! Rollback conflicts: keys under a migrated prefix that clients have modified directly on the
//! source, and that a rollback would overwrite.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::PAGE_KEYS;
use crate::{
    migration::prefix::bounds,
    mvcc,
    node::{
        Freshness,
        migration::{
            error::Trouble,
            monitor::late_writes::{NAMED_MAX, named},
            sync::{Duty, rest},
        },
    },
    source_client::Link,
    storage::off_thread,
};
use base::proto::etcdserverpb::RangeRequest;

/// Minimum interval between scans.
const PAUSE: Duration = Duration::from_secs(2);

/// Maximum concurrent key lookups on the source.
const KEYS_AT_ONCE: usize = 256;

impl Duty {
    pub(super) async fn keep_finding_conflicts(&self, link: &Link) -> Result<Infallible, Trouble> {
        loop {
            let (begun, found) = (Instant::now(), self.written_there(link, 0).await?);
            self.progress.send_modify(|it| (it.foreign, it.is_examined) = (found, true));
            rest(begun, PAUSE).await;
        }
    }

    /// Rejects a rollback that would undo changes on the source. Only warns if the whole prefix is
    /// gone, as after a cleanup by the operator.
    pub(in crate::node::migration) async fn refuse_conflicts(
        &self,
        link: &Link,
    ) -> Result<Option<String>, Trouble> {
        let (name, there) = (&self.begun.name, link.head().await?);
        if !self.is_as_at_cutover(link).await? {
            return Err(Trouble::Overwrites(format!(
                "{name} has been restored or replaced since the cutover, and may hold other keys under {}",
                self.begun.prefix
            )));
        }
        if let Some(written) = self.written_there(link, there.revision).await? {
            return Err(Trouble::Overwrites(written));
        }
        let differing = self.to_write_back(link, there.revision, self.begun.moved_at).await?;
        let keys = self.deleted_there(link, differing).await?;
        let deleted = format!("keys were deleted at {name} after the cutover: {}", named(&keys));
        match link.call(RangeRequest { count_only: true, ..self.whole_prefix() }).await?.count {
            _ if keys.is_empty() => Ok(None),
            0 => Ok(Some(deleted + "; the rollback writes them again")),
            _ => Err(Trouble::Overwrites(deleted)),
        }
    }

    /// Returns whether the source still has the history that was copied up to the cutover.
    pub(super) async fn is_as_at_cutover(&self, link: &Link) -> Result<bool, Trouble> {
        let there = link.head().await?;
        let is_same =
            there.cluster_id == self.begun.cluster_id && there.revision >= self.begun.moved_at;
        Ok(is_same && self.has_new_log(link).await? != Some(true))
    }

    /// Returns a message listing the keys put on the source between the cutover and `revision`,
    /// other than by an unfinished rollback.
    pub(super) async fn written_there(
        &self,
        link: &Link,
        revision: i64,
    ) -> Result<Option<String>, Trouble> {
        let (moved_at, mut keys) = (self.begun.moved_at, Vec::new());
        let mut page = RangeRequest {
            revision,
            min_mod_revision: moved_at + 1,
            limit: PAGE_KEYS,
            ..self.whole_prefix()
        };
        while keys.len() <= NAMED_MAX {
            let found = link.call(page.clone()).await?;
            let last =
                found.kvs.last().filter(|_| found.more).map(|kv| [&kv.key[..], &[0]].concat());
            keys.extend(self.not_from_here(found.kvs, moved_at).await?);
            let Some(next) = last else { break };
            page.key = next.into();
        }
        let name = &self.begun.name;
        Ok((!keys.is_empty()).then(|| {
            format!("clients have written at {name} after the cutover, to {}", named(&keys))
        }))
    }

    /// Returns those of `keys` that have no lease, existed at cutover, and now exist only locally.
    async fn deleted_there(&self, link: &Link, keys: Vec<Bytes>) -> Result<Vec<Bytes>, Trouble> {
        let (view, moved_at) = (self.now(Freshness::Any).await?.0, self.begun.moved_at);
        let kept = move |key: Bytes| {
            let live = mvcc::live(view.keys().snapshot(), &key, view.keys().revision());
            live.map(|it| {
                it.filter(|it| it.create_revision.get() <= moved_at && it.lease.is_none())
                    .map(|_| key)
            })
            .transpose()
        };
        let kept: Vec<Bytes> =
            off_thread(move || keys.into_iter().filter_map(kept).collect::<Result<_, _>>()).await?;
        let mut deleted = Vec::new();
        for some in kept.chunks(KEYS_AT_ONCE) {
            let count = |key: &Bytes| {
                link.call(RangeRequest { key: key.clone(), count_only: true, ..Default::default() })
            };
            let counts: Vec<_> = some.iter().map(count).collect();
            let counts = try_join_all(counts).await?;
            deleted.extend(
                some.iter().zip(counts).filter(|(_, it)| it.count == 0).map(|(key, _)| key.clone()),
            );
            if deleted.len() > NAMED_MAX {
                break;
            }
        }
        Ok(deleted)
    }

    fn whole_prefix(&self) -> RangeRequest {
        let (key, range_end) = bounds(&self.begun.prefix);
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }
}
