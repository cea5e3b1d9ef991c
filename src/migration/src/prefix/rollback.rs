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
use super::PrefixSync;
use crate::{
    cutover::CutoverResult, error::MigrationError, reverse_sync::mod_revision_is, sync::leases,
};
use orrery_proto::{
    connect::Stage,
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        compare::CompareResult, request_op::Request,
    },
};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_state_machine::View;
use orrery_storage::off_thread;
use orrery_tables::{migration::Rejection, mvcc};

/// Each put of this key advances the source by one revision. Its mod revision is also a fencing
/// token that every rollback write compares, so an abandoned attempt has no effect once another has
/// started.
const MARKER: &[u8] = b"\0orrery-rollback";

/// Maximum revisions by which the source is advanced; about 100 MB of history.
const ADVANCE_MAX: i64 = 1_000_000;

/// Maximum concurrent marker writes.
const PUT_CONCURRENCY: usize = 256;

/// Maximum time for which writes under the prefix are paused.
const FENCE_MAX: Duration = Duration::from_secs(60);

/// Page size when comparing keys without values.
const PAGE_KEYS: i64 = 10_000;

/// Transaction limits, within etcd's defaults. A single larger key may exceed the byte limit.
const TXN_KEYS: usize = 100;
const TXN_BYTES: usize = 512 << 10;

/// Maximum concurrent transactions.
const TXN_CONCURRENCY: usize = 8;

impl PrefixSync<'_> {
    /// Returns the number of revisions by which the source is behind.
    ///
    /// # Errors
    /// Fails if the gap is too large to close.
    pub(crate) async fn source_lag(self, link: &Link) -> Result<i64, MigrationError> {
        match (self.task.head() - link.head().await?.revision).max(0) {
            lag if lag > ADVANCE_MAX => Err(MigrationError::FarAhead(lag)),
            lag => Ok(lag),
        }
    }

    /// Returns whether the rollback that started this epoch was in progress on the source at
    /// `revision`. The two sides differ at such a revision, so the marker proves the source's
    /// identity instead.
    pub(crate) async fn is_rolling_back_at(
        self,
        link: &Link,
        revision: i64,
    ) -> Result<bool, MigrationError> {
        match link.call(RangeRequest { key: MARKER.into(), revision, ..Default::default() }).await {
            Err(error) if error.is_compacted() => Ok(false),
            mark => Ok(mark?.kvs.iter().any(|kv| kv.mod_revision == self.task.standby.moved_at)),
        }
    }

    /// Returns the keys that differ from the source at `source_rev`, or changed after `shared_rev`.
    pub(super) async fn dirty_keys(
        self,
        link: &Link,
        source_rev: i64,
        shared_rev: i64,
    ) -> Result<Vec<Bytes>, MigrationError> {
        let page = RangeRequest { limit: PAGE_KEYS, keys_only: true, ..Default::default() };
        let params = Comparison { page, local_rev: self.task.head(), source_rev, shared_rev };
        self.diff_keys(link, params).await?.ok_or(MigrationError::Inconclusive)
    }

    /// Rolls the prefix back to the source. With `force`, overwrites direct writes.
    pub(crate) async fn roll_back_prefix(
        self,
        link: &Link,
        force: bool,
    ) -> Result<CutoverResult, MigrationError> {
        let is_same_cluster = self.is_same_history(link).await?;
        // Advance twice, so that little is left to do while writes are paused.
        self.advance_source(link).await?;
        self.advance_source(link).await?;
        let sync = |version| async move {
            let header = link.head().await?;
            let mark = self.advance_source(link).await?;
            // Ensures that any later attempt, by any leader, has a later marker.
            let standby = self.task.state(Freshness::Linearizable).await?.1;
            if standby.version != version {
                return Err(Rejection::StageChanged.into());
            }
            if !force && let Some(written) = self.direct_puts(link, mark).await? {
                return Err(MigrationError::Conflict(written));
            }
            let shared_rev = if is_same_cluster { standby.moved_at } else { 0 };
            let keys = self.dirty_keys(link, mark, shared_rev).await?;
            self.grant_missing(link).await?;
            let batches: Vec<_> = keys.chunks(TXN_KEYS).map(<[Bytes]>::to_vec).collect();
            let write = |keys| self.write_back(link, mark, keys);
            stream::iter(batches).map(Ok).try_for_each_concurrent(TXN_CONCURRENCY, write).await?;
            fenced_txn(link, mark, vec![deletion(MARKER.into())]).await?;
            if !is_same_cluster {
                self.task.comparer().clear_divergence(header.cluster_id).await?;
                self.task.recorder().record_position(link).await?;
            }
            Ok(mark)
        };
        self.task.cutover().with_fence((Stage::FencedBack, Stage::Following), FENCE_MAX, sync).await
    }

    /// Advances the source past the current local revision and returns the marker's revision.
    async fn advance_source(self, link: &Link) -> Result<i64, MigrationError> {
        let mark = || link.call(PutRequest { key: MARKER.into(), ..PutRequest::default() });
        let put = |_| async move { mark().await.map(drop) };
        let marks = stream::iter(0..self.source_lag(link).await?).map(Ok);
        marks.try_for_each_concurrent(PUT_CONCURRENCY, put).await?;
        Ok(mark().await?.header.unwrap_or_default().revision)
    }

    async fn grant_missing(self, link: &Link) -> Result<(), MigrationError> {
        let remote: HashSet<i64> = link.leases().await?.into_iter().collect();
        let mut local = self.task.lease_sync().local_leases(Freshness::Any).await?;
        local.retain(|id, _| !remote.contains(id));
        Ok(leases::grant(link, local.into_iter().collect()).await?)
    }

    /// Overwrites `keys` on the source with their local state.
    async fn write_back(
        self,
        link: &Link,
        mark: i64,
        keys: Vec<Bytes>,
    ) -> Result<(), MigrationError> {
        let (view, _) = self.task.state(Freshness::Any).await?;
        for operations in off_thread(move || txns(&view, keys)).await? {
            fenced_txn(link, mark, operations).await?;
        }
        Ok(())
    }
}

fn txns(view: &View, keys: Vec<Bytes>) -> Result<Vec<Vec<RequestOp>>, mvcc::Error> {
    let mut txns = Vec::<Vec<RequestOp>>::new();
    let mut bytes = 0;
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
async fn fenced_txn(link: &Link, mark: i64, success: Vec<RequestOp>) -> Result<(), MigrationError> {
    let unchanged = |operation: &RequestOp| {
        let (Request::RequestPut(PutRequest { key, .. })
        | Request::RequestDeleteRange(DeleteRangeRequest { key, .. })) =
            operation.request.as_ref()?
        else {
            return None;
        };
        Some(Compare { result: CompareResult::Less.into(), ..mod_revision_is(key, mark + 1) })
    };
    let compare =
        success.iter().filter_map(unchanged).chain([mod_revision_is(&MARKER.into(), mark)]);
    let txn = TxnRequest { compare: compare.collect(), success, failure: Vec::new() };
    let has_succeeded = match (link.call(txn.clone()).await, &txn.success[..]) {
        // The value and the compares together exceed the request limit, so send them separately.
        (Err(error), [RequestOp { request: Some(Request::RequestPut(put)) }])
            if error.exceeds_limits() =>
        {
            let guard = TxnRequest { compare: txn.compare.clone(), ..Default::default() };
            link.call(guard).await?.succeeded && link.call(put.clone()).await.map(|_| true)?
        }
        (resp, _) => resp?.succeeded,
    };
    if has_succeeded { Ok(()) } else { Err(MigrationError::Busy) }
}
