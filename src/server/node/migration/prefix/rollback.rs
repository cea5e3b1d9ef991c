//! Rollback of a prefix migration.
//!
//! The source's revision is first advanced past the local one, then each differing key is written
//! to the source once. Clients thus never see a revision decrease, or a known revision refer to a
//! different value. Local watchers see these writes like any others from the source.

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

/// Each put of this key advances the source by one revision. Its mod revision is also a fencing
/// token that every rollback write compares, so an abandoned attempt has no effect once another has
/// started.
const MARK: &[u8] = b"\0orrery-rollback";

/// Maximum revisions by which the source is advanced; about 100 MB of history.
const OVERTAKEN_MAX: i64 = 1_000_000;

/// Maximum concurrent marker writes.
const MARKS_AT_ONCE: usize = 256;

/// Maximum time for which writes under the prefix are paused.
const FENCE_MAX: Duration = Duration::from_secs(60);

/// Page size when comparing keys without values.
const PAGE_KEYS: i64 = 10_000;

/// Transaction limits, within etcd's defaults. A single larger key may exceed the byte limit.
const TXN_KEYS: usize = 100;
const TXN_BYTES: usize = 512 << 10;

/// Maximum concurrent transactions.
const TXNS_AT_ONCE: usize = 8;

impl Duty {
    /// Returns the number of revisions by which the source is behind.
    ///
    /// # Errors
    /// Fails if the gap is too large to close.
    pub(in crate::node::migration) async fn lead(&self, link: &Link) -> Result<i64, Trouble> {
        match (self.head() - link.head().await?.revision).max(0) {
            lead if lead > OVERTAKEN_MAX => Err(Trouble::FarAhead(lead)),
            lead => Ok(lead),
        }
    }

    /// Returns whether the rollback that started this epoch was in progress on the source at
    /// `revision`. The two sides differ at such a revision, so the marker proves the source's
    /// identity instead.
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

    /// Returns the keys that differ from the source at `source_rev`, or changed after `shared_rev`.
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

    /// Rolls the prefix back to the source. With `force`, overwrites direct writes.
    pub(in crate::node::migration) async fn give_back(
        &self,
        link: &Link,
        force: bool,
    ) -> Result<Switched, Trouble> {
        let is_same_cluster = self.is_as_at_cutover(link).await?;
        // Advance twice, so that little is left to do while writes are paused.
        self.overtake(link).await?;
        self.overtake(link).await?;
        let level = |version| async move {
            let there = link.head().await?;
            let mark = self.overtake(link).await?;
            // Ensures that any later attempt, by any leader, has a later marker.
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

    /// Advances the source past the current local revision and returns the marker's revision.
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

    /// Overwrites `keys` on the source with their local state.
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

/// Executes `success` unless another rollback has started, or a client has written one of the keys
/// since `mark`.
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
        // The value and the compares together exceed the request limit, so send them separately.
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
