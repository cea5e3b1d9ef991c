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
    error::Trouble,
    sync::{Duty, compare::Verdict},
};
use crate::{
    migration::prefix::bounds,
    mvcc,
    node::{Caller, Error, Freshness},
    source_client::Link,
    state_machine::{COMPACTION_KEY, Rejection},
    storage::off_thread,
};
use base::proto::{
    command::command::Operation,
    etcdserverpb::{CompactionRequest, PutRequest, RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};

/// Interval between polls of the source.
const LOOK: Duration = Duration::from_millis(500);

/// Page size when comparing keys with their values.
const PAGE_KEYS: i64 = 500;

/// Parameters of a key comparison between both sides.
struct Comparison {
    /// Request template, without key range or revision.
    page: RangeRequest,
    revision_here: i64,
    revision_there: i64,
    /// Keys modified after this revision count as different, whatever their content.
    alike_until: i64,
}

impl Duty {
    pub(super) fn has_prefix(&self) -> bool {
        !self.begun.prefix.is_empty()
    }

    /// Runs after cutover. Mirrors the source's users, and on each source compaction compacts up to
    /// the local revision at the previous one.
    pub(super) async fn keep_beside(&self) -> Result<Infallible, Trouble> {
        let ids = self.parts.connections.borrow().source_ids();
        let link = self.source.link_to(&ids).await?;
        tokio::select! {
            ended = self.take_users_and_floors(&link) => ended,
            ended = self.keep_finding_conflicts(&link) => ended,
        }
    }

    async fn take_users_and_floors(&self, link: &Link) -> Result<Infallible, Trouble> {
        let (mut floor, mut head_then) = (link.floor_above(1).await?.unwrap_or(1), None);
        loop {
            link.check_usable()?;
            if self.has_same_users(link).await? == Some(false) {
                if self.has_older_users(link).await? {
                    let why =
                        "the source has reverted to older users and roles, which are not copied";
                    return Err(Trouble::Hindered(why.to_owned()));
                }
                self.copy_users(link).await?;
            }
            if let Some(higher) = link.floor_above(floor).await? {
                floor = higher;
                if let Some(revision) = head_then.replace(self.head()) {
                    let compaction = CompactionRequest { revision, physical: false };
                    match self.parts.proposer.propose(&Caller::default(), compaction).await {
                        Ok(_) | Err(Error::Rejected(Rejection::Compacted(_))) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
            }
            self.untroubled();
            sleep(LOOK).await;
        }
    }

    /// Compares the migrated keys by reading both sides. Used where HashKV cannot be: for a prefix,
    /// or if the compact revisions differ.
    pub(super) async fn compare_keys(&self, link: &Link, at: i64) -> Result<Verdict, Trouble> {
        let page = RangeRequest { limit: PAGE_KEYS, ..RangeRequest::default() };
        let asked = Comparison { page, revision_here: at, revision_there: at, alike_until: at };
        match self.differing(link, asked).await?.as_deref() {
            None => Ok(Verdict::Unknown),
            Some([]) => Ok(Verdict::Same),
            Some([key, ..]) => {
                Err(Trouble::Apart(format!("{} differs at revision {at}", key.escape_ascii())))
            }
        }
    }

    /// Returns the sorted keys that differ or exist on only one side, or `None` if either side has
    /// compacted the requested revision.
    async fn differing(
        &self,
        link: &Link,
        asked: Comparison,
    ) -> Result<Option<Vec<Bytes>>, Trouble> {
        let (key, range_end) = match self.has_prefix() {
            true => bounds(&self.begun.prefix),
            false => ("\0".into(), "\0".into()),
        };
        let (mut page, mut found) = (RangeRequest { key, range_end, ..asked.page }, Vec::new());
        loop {
            let at = |revision| RangeRequest { revision, serializable: true, ..page.clone() };
            let (view, ours) = (self.now(Freshness::Any).await?.0, at(asked.revision_here));
            let here = off_thread(move || view.keys().range(&ours));
            let (here, there) = match tokio::join!(here, link.call(at(asked.revision_there))) {
                (Err(mvcc::Error::Compacted(_)), _) => return Ok(None),
                (_, Err(error)) if error.is_compacted() => return Ok(None),
                (here, there) => (here?, there?),
            };
            let is_alike = |here: &KeyValue, there: &KeyValue| match page.keys_only {
                // The other fields of a keys-only response vary between etcd versions.
                true => here.mod_revision == there.mod_revision,
                false => here == there,
            } && here.mod_revision <= asked.alike_until;
            match compare_pages([here, there], is_alike, &mut found) {
                // When comparing values, one difference is enough.
                Some(_) if !page.keys_only && !found.is_empty() => return Ok(Some(found)),
                Some(last) => page.key = [&last[..], &[0]].concat().into(),
                None => return Ok(Some(found)),
            }
        }
    }

    /// Returns whether the source may hold the Kubernetes compaction key. API servers crash if it
    /// later disappears.
    pub(super) async fn may_have_compaction_key(&self) -> bool {
        let read = RangeRequest { key: COMPACTION_KEY.into(), ..RangeRequest::default() };
        let found = async { self.source.link().await?.call(read).await };
        self.has_prefix() && !found.await.is_ok_and(|found| found.count == 0)
    }

    /// Creates the compaction key in a newly independent cluster, with the value for "never
    /// compacted".
    pub(super) async fn put_compaction_key(&self) -> Result<(), Trouble> {
        let put =
            PutRequest { key: COMPACTION_KEY.into(), value: "0".into(), ..Default::default() };
        Ok(self.parts.proposer.command(Operation::Put(put)).await.map(drop)?)
    }
}

/// Appends the differing keys in the range that both pages cover. Returns the last key of that
/// range, or `None` if there are no more pages.
fn compare_pages(
    pages: [RangeResponse; 2],
    is_alike: impl Fn(&KeyValue, &KeyValue) -> bool,
    found: &mut Vec<Bytes>,
) -> Option<Bytes> {
    let ends = pages.iter().filter(|page| page.more).filter_map(|page| page.kvs.last());
    let last = ends.map(|kv| kv.key.clone()).min();
    let mut both: BTreeMap<&Bytes, [Option<&KeyValue>; 2]> = BTreeMap::new();
    for (side, page) in pages.iter().enumerate() {
        for kv in page.kvs.iter().filter(|kv| last.as_ref().is_none_or(|last| kv.key <= last)) {
            both.entry(&kv.key).or_default()[side] = Some(kv);
        }
    }
    both.retain(|_, [here, there]| !here.zip(*there).is_some_and(|(a, b)| is_alike(a, b)));
    // Copy the keys so that they do not pin whole pages in memory.
    found.extend(both.into_keys().map(|key| Bytes::copy_from_slice(key)));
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
    fn pages_are_compared_as_far_as_both_reach() {
        let compared = |here, there| {
            let mut found = Vec::new();
            let last = compare_pages([here, there], KeyValue::eq, &mut found);
            (String::from_utf8(found.concat()).unwrap(), last)
        };
        assert_eq!(compared(page("abd", false), page("aBc", false)), ("bcd".to_owned(), None));
        assert_eq!(compared(page("acf", true), page("abc", true)), ("b".into(), Some("c".into())));
        assert_eq!(compared(page("ab", true), page("", false)), ("ab".into(), Some("b".into())));
    }
}
