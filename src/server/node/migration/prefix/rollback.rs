//! Giving the keys with a prefix back to the source.
//!
//! Its revision is first driven beyond ours, and then each key that differs is written there once.
//! So no revision goes back for a client, and none that a client holds comes to mean another value.
//! Watchers here see those writes as any others of the source.

use std::{collections::HashSet, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;

use super::Comparison;
use crate::{
    migration::Rejection,
    mvcc,
    node::{
        Freshness,
        migration::{
            cutover::Switched,
            error::Trouble,
            reverse_sync::changed_at,
            sync::{Duty, leases},
        },
    },
    source_client::Link,
    state_machine::View,
    storage::off_thread,
};
use base::proto::{
    connect::Stage,
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        compare::CompareResult, request_op::Request,
    },
};

/// Each write of this key is one revision at the source. All writes of a rollback compare its last
/// one, so that those of an attempt that was given up have no effect after another has begun.
const MARK: &[u8] = b"\0orrery-rollback";

/// Revisions that the source is given to overtake us, at most: some 100 MB of its history.
const OVERTAKEN_MAX: i64 = 1_000_000;

/// Writes of the mark that are under way at once.
const MARKS_AT_ONCE: usize = 256;

/// How long writes under the prefix may be held up.
const FENCE_MAX: Duration = Duration::from_secs(60);

/// Keys that are compared at once, without their values.
const PAGE_KEYS: i64 = 10_000;

/// Keys in one transaction, and its bytes unless one key has more; within etcd's defaults.
const TXN_KEYS: usize = 100;
const TXN_BYTES: usize = 512 << 10;

/// Transactions that are under way at once.
const TXNS_AT_ONCE: usize = 8;

impl Duty {
    /// By how many revisions the source is behind.
    ///
    /// # Errors
    /// They are too many to be made up.
    pub(in crate::node::migration) async fn lead(&self, link: &Link) -> Result<i64, Trouble> {
        match (self.head() - link.head().await?.revision).max(0) {
            lead if lead > OVERTAKEN_MAX => Err(Trouble::FarAhead(lead)),
            lead => Ok(lead),
        }
    }

    /// Whether the source was being given the prefix at a revision, by the rollback that began this
    /// epoch. The two sides differ then, and the mark proves that it is the same cluster.
    pub(in crate::node::migration) async fn is_rolling_back_at(
        &self,
        link: &Link,
        revision: i64,
    ) -> Result<bool, Trouble> {
        match link.call(RangeRequest { key: MARK.into(), revision, ..Default::default() }).await {
            Err(error) if error.is_compacted() => Ok(false),
            mark => Ok(mark?.kvs.iter().any(|kv| kv.mod_revision == self.begun.moved_at)),
        }
    }

    /// The keys that differ from the source's at a revision, or were changed after `alike_until`.
    pub(super) async fn to_write_back(
        &self,
        link: &Link,
        revision_there: i64,
        alike_until: i64,
    ) -> Result<Vec<Bytes>, Trouble> {
        let page = RangeRequest { limit: PAGE_KEYS, keys_only: true, ..Default::default() };
        let asked = Comparison { page, revision_here: self.head(), revision_there, alike_until };
        self.differing(link, asked).await?.ok_or(Trouble::Uncompared)
    }

    /// With `force`, also over keys that others have written there.
    pub(in crate::node::migration) async fn give_back(
        &self,
        link: &Link,
        force: bool,
    ) -> Result<Switched, Trouble> {
        let is_same_cluster = self.is_as_at_cutover(link).await?;
        // Twice, so that little is left for the time in which writes wait.
        self.overtake(link).await?;
        self.overtake(link).await?;
        let level = |version| async move {
            let there = link.head().await?;
            let mark = self.overtake(link).await?;
            // A later attempt, by any leader, will also have a later mark.
            let standby = self.now(Freshness::Linearizable).await?.1;
            if standby.version != version {
                return Err(Rejection::Changed.into());
            }
            if !force && let Some(written) = self.written_there(link, mark).await? {
                return Err(Trouble::Overwrites(written));
            }
            let alike_until = if is_same_cluster { standby.moved_at } else { 0 };
            let keys = self.to_write_back(link, mark, alike_until).await?;
            self.grant_missing(link).await?;
            let parts: Vec<_> = keys.chunks(TXN_KEYS).map(<[Bytes]>::to_vec).collect();
            let write = |keys| self.write_there(link, mark, keys);
            stream::iter(parts).map(Ok).try_for_each_concurrent(TXNS_AT_ONCE, write).await?;
            if_marked(link, mark, vec![deletion(MARK.into())]).await?;
            if !is_same_cluster {
                self.recognised(there.cluster_id).await?;
                self.note_position(link).await?;
            }
            Ok(mark)
        };
        self.switch((Stage::FencedBack, Stage::Following), FENCE_MAX, level).await
    }

    /// Returns the revision of the mark, which is beyond that of this cluster at the call.
    async fn overtake(&self, link: &Link) -> Result<i64, Trouble> {
        let mark = || link.call(PutRequest { key: MARK.into(), ..PutRequest::default() });
        let once = |_| async move { mark().await.map(drop) };
        let marks = stream::iter(0..self.lead(link).await?).map(Ok);
        marks.try_for_each_concurrent(MARKS_AT_ONCE, once).await?;
        Ok(mark().await?.header.unwrap_or_default().revision)
    }

    async fn grant_missing(&self, link: &Link) -> Result<(), Trouble> {
        let there: HashSet<i64> = link.leases().await?.into_iter().collect();
        let mut here = self.leases_here(Freshness::Any).await?;
        here.retain(|id, _| !there.contains(id));
        Ok(leases::grant(link, here.into_iter().collect()).await?)
    }

    /// Makes keys at the source what they are here.
    async fn write_there(&self, link: &Link, mark: i64, keys: Vec<Bytes>) -> Result<(), Trouble> {
        let (view, _) = self.now(Freshness::Any).await?;
        for operations in off_thread(move || txns(&view, keys)).await? {
            if_marked(link, mark, operations).await?;
        }
        Ok(())
    }
}

fn txns(view: &View, keys: Vec<Bytes>) -> Result<Vec<Vec<RequestOp>>, mvcc::Error> {
    let (mut txns, mut bytes) = (Vec::<Vec<RequestOp>>::new(), 0);
    for key in keys {
        let read = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let operation = match view.keys().range(&read)?.kvs.pop() {
            Some(kv) => {
                let put =
                    PutRequest { key, value: kv.value, lease: kv.lease, ..Default::default() };
                RequestOp { request: Some(Request::RequestPut(put)) }
            }
            None => deletion(key),
        };
        bytes += operation.encoded_len();
        match txns.last_mut().filter(|_| bytes <= TXN_BYTES) {
            Some(txn) => txn.push(operation),
            None => {
                bytes = operation.encoded_len();
                txns.push(vec![operation]);
            }
        }
    }
    Ok(txns)
}

fn deletion(key: Bytes) -> RequestOp {
    let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

/// Has no effect once another rollback has begun, or if a client has written one of the keys since.
async fn if_marked(link: &Link, mark: i64, success: Vec<RequestOp>) -> Result<(), Trouble> {
    let unchanged = |operation: &RequestOp| {
        let (Request::RequestPut(PutRequest { key, .. })
        | Request::RequestDeleteRange(DeleteRangeRequest { key, .. })) =
            operation.request.as_ref()?
        else {
            return None;
        };
        Some(Compare { result: CompareResult::Less.into(), ..changed_at(key, mark + 1) })
    };
    let compare = success.iter().filter_map(unchanged).chain([changed_at(&MARK.into(), mark)]);
    let txn = TxnRequest { compare: compare.collect(), success, failure: Vec::new() };
    let has_succeeded = match (link.call(txn.clone()).await, &txn.success[..]) {
        // The value leaves no room for the comparisons, so they go first.
        (Err(error), [RequestOp { request: Some(Request::RequestPut(put)) }])
            if error.exceeds_limits() =>
        {
            let compared = TxnRequest { compare: txn.compare.clone(), ..Default::default() };
            link.call(compared).await?.succeeded && link.call(put.clone()).await.map(|_| true)?
        }
        (answer, _) => answer?.succeeded,
    };
    if has_succeeded { Ok(()) } else { Err(Trouble::Busy) }
}
