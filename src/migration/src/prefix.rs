//! The leader's tasks for a prefix migration.
//!
//! The standby stores the keys under the prefix at the source's revisions and skips all others.
//! After cutover each side numbers its revisions independently, and the source is spared the
//! prefix's writes until a rollback.

mod conflicts;
mod rollback;

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use bytes::Bytes;
use tokio::time::sleep;

use super::{
    error::MigrationError,
    sync::{SyncTask, compare::Verdict},
};
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{PutRequest, RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_state_machine::COMPACTION_KEY;
use orrery_storage::off_thread;
use orrery_tables::{migration::prefix::bounds, mvcc};

/// Interval between polls of the source.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Page size when comparing keys with their values.
const PAGE_KEYS: i64 = 500;

/// Parameters of a key comparison between both sides.
struct Comparison {
    /// Request template, without key range or revision.
    page: RangeRequest,
    local_rev: i64,
    source_rev: i64,
    /// Keys modified after this revision count as different, whatever their content.
    shared_rev: i64,
}

/// Syncs and rolls back a migration of one prefix.
#[derive(Clone, Copy)]
pub(crate) struct PrefixSync<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn prefix_sync(&self) -> PrefixSync<'_> {
        PrefixSync { task: self }
    }
}

impl PrefixSync<'_> {
    /// Runs after cutover. Mirrors the source's users, and on each source compaction compacts up to
    /// the local revision at the previous one.
    pub(super) async fn run_after_prefix_cutover(self) -> Result<Infallible, MigrationError> {
        let ids = self.task.deps.connections.borrow().source_ids();
        let link = self.task.source.link_to(&ids).await?;
        tokio::select! {
            result = self.follow_metadata(&link) => result,
            result = self.conflict_loop(&link) => result,
        }
    }

    async fn follow_metadata(self, link: &Link) -> Result<Infallible, MigrationError> {
        let mut compact = link.compact_rev_above(1).await?.unwrap_or(1);
        let mut prev_head = None;
        loop {
            link.check_usable()?;
            if self.task.user_sync().has_same_users(link).await? == Some(false) {
                if self.task.user_sync().has_older_users(link).await? {
                    let reason =
                        "the source has reverted to older users and roles, which are not copied";
                    return Err(MigrationError::Blocked(reason.to_owned()));
                }
                self.task.user_sync().copy_users(link).await?;
            }
            if let Some(higher) = link.compact_rev_above(compact).await? {
                compact = higher;
                if let Some(revision) = prev_head.replace(self.task.head()) {
                    self.task.deps.proposer.compact(revision).await?;
                }
            }
            self.task.clear_error();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Compares the migrated keys by reading both sides. Used where HashKV cannot be: for a prefix,
    /// or if the compact revisions differ.
    pub(super) async fn compare_keys(
        self,
        link: &Link,
        at: i64,
    ) -> Result<Verdict, MigrationError> {
        let page = RangeRequest { limit: PAGE_KEYS, ..RangeRequest::default() };
        let params = Comparison { page, local_rev: at, source_rev: at, shared_rev: at };
        match self.diff_keys(link, params).await?.as_deref() {
            None => Ok(Verdict::Unknown),
            Some([]) => Ok(Verdict::Same),
            Some([key, ..]) => Err(MigrationError::Diverged(format!(
                "{} differs at revision {at}",
                key.escape_ascii()
            ))),
        }
    }

    /// Returns the sorted keys that differ or exist on only one side, or `None` if either side has
    /// compacted the requested revision.
    async fn diff_keys(
        self,
        link: &Link,
        params: Comparison,
    ) -> Result<Option<Vec<Bytes>>, MigrationError> {
        let (key, range_end) = if self.task.has_prefix() {
            bounds(&self.task.standby.prefix)
        } else {
            ("\0".into(), "\0".into())
        };
        let mut page = RangeRequest { key, range_end, ..params.page };
        let mut diff = Vec::new();
        loop {
            let at = |revision| RangeRequest { revision, serializable: true, ..page.clone() };
            let view = self.task.state(Freshness::Any).await?.0;
            let req = at(params.local_rev);
            let local = off_thread(move || view.keys().range(&req));
            let (local, remote) = match tokio::join!(local, link.call(at(params.source_rev))) {
                (Err(mvcc::Error::Compacted(_)), _) => return Ok(None),
                (_, Err(error)) if error.is_compacted() => return Ok(None),
                (local, remote) => (local?, remote?),
            };
            let is_equal = |local: &KeyValue, remote: &KeyValue| if page.keys_only {
// The other fields of a keys-only response vary between etcd versions.
local.mod_revision == remote.mod_revision
} else {
local == remote
} && local.mod_revision <= params.shared_rev;
            match compare_pages([local, remote], is_equal, &mut diff) {
                // When comparing values, one difference is enough.
                Some(_) if !page.keys_only && !diff.is_empty() => return Ok(Some(diff)),
                Some(last) => page.key = [&last[..], &[0]].concat().into(),
                None => return Ok(Some(diff)),
            }
        }
    }

    /// Returns whether the source may hold the Kubernetes compaction key. API servers crash if it
    /// later disappears.
    pub(super) async fn may_have_compaction_key(self) -> bool {
        let read = RangeRequest { key: COMPACTION_KEY.into(), ..RangeRequest::default() };
        let resp = async { self.task.source.link().await?.call(read).await };
        self.task.has_prefix() && !resp.await.is_ok_and(|resp| resp.count == 0)
    }

    /// Creates the compaction key in a newly independent cluster, with the value for "never
    /// compacted".
    pub(super) async fn put_compaction_key(self) -> Result<(), MigrationError> {
        let put =
            PutRequest { key: COMPACTION_KEY.into(), value: "0".into(), ..Default::default() };
        Ok(self.task.deps.proposer.command(Operation::Put(put)).await.map(drop)?)
    }
}

/// Appends the differing keys in the range that both pages cover. Returns the last key of that
/// range, or `None` if there are no more pages.
fn compare_pages(
    pages: [RangeResponse; 2],
    is_equal: impl Fn(&KeyValue, &KeyValue) -> bool,
    diff: &mut Vec<Bytes>,
) -> Option<Bytes> {
    let ends = pages.iter().filter(|page| page.more).filter_map(|page| page.kvs.last());
    let last = ends.map(|kv| kv.key.clone()).min();
    let mut both: BTreeMap<&Bytes, [Option<&KeyValue>; 2]> = BTreeMap::new();
    for (side, page) in pages.iter().enumerate() {
        for kv in page.kvs.iter().filter(|kv| last.as_ref().is_none_or(|last| kv.key <= last)) {
            both.entry(&kv.key).or_default()[side] = Some(kv);
        }
    }
    both.retain(|_, [local, remote]| !local.zip(*remote).is_some_and(|(a, b)| is_equal(a, b)));
    // Copy the keys so that they do not pin whole pages in memory.
    diff.extend(both.into_keys().map(|key| Bytes::copy_from_slice(key)));
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a key. Upper case gives the same key a different value.
    fn page(keys: &str, more: bool) -> RangeResponse {
        let kv = |letter: u8| KeyValue {
            key: vec![letter.to_ascii_lowercase()].into(),
            value: vec![letter].into(),
            ..KeyValue::default()
        };
        RangeResponse { kvs: keys.bytes().map(kv).collect(), more, ..RangeResponse::default() }
    }

    #[test]
    fn compares_only_range_covered_by_both_pages() {
        let compare = |local, remote| {
            let mut diff = Vec::new();
            let last = compare_pages([local, remote], KeyValue::eq, &mut diff);
            (String::from_utf8(diff.concat()).unwrap(), last)
        };
        assert_eq!(compare(page("abd", false), page("aBc", false)), ("bcd".to_owned(), None));
        assert_eq!(compare(page("acf", true), page("abc", true)), ("b".into(), Some("c".into())));
        assert_eq!(compare(page("ab", true), page("", false)), ("ab".into(), Some("b".into())));
    }
}
