//! Numbered keys under a prefix, and requests on them. Responses are verified, so that a server
//! cannot score well by skipping work.

use std::{cell::Cell, convert::Infallible, sync::LazyLock, time::Duration};

use anyhow::{Context, ensure};
use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::time::sleep;

use crate::{connection::Connection, load, testbed::Run};
use orrery_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
    RangeStreamResponse, RequestOp, TxnRequest, TxnResponse,
    compare::{CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// List page size, as used by kubectl.
pub(crate) const PAGE_KEYS: i64 = 500;

/// Limits of one preload txn, below etcd's limits.
const FILL_KEYS: usize = 100;
const FILL_BYTES: usize = 512 << 10;

/// A prime larger than any key count. Multiplying by it permutes the keys.
const SCATTER: usize = 2_654_435_761;

/// Incompressible data from which values are sliced.
static NOISE: LazyLock<&[u8]> = LazyLock::new(|| {
    let noise = vec![0; 8 << 20].leak();
    StdRng::seed_from_u64(1).fill_bytes(noise);
    noise
});

#[derive(Clone, Copy)]
pub(crate) struct Keys {
    /// Ends with a slash. Keys append 10 digits.
    pub(crate) prefix: &'static str,
    pub(crate) count: usize,
    pub(crate) value_bytes: usize,
}

impl Keys {
    /// 16-byte keys with 256-byte values.
    pub(crate) fn small(count: usize) -> Keys {
        Keys { prefix: "/keys/", count, value_bytes: 256 }
    }

    /// 64-byte keys.
    pub(crate) fn pods(count: usize, value_bytes: usize) -> Keys {
        let prefix = "/registry/pods/a-namespace-with-a-rather-long-name-01/";
        Keys { prefix, count, value_bytes }
    }

    /// Returns the i-th key, wrapping around at `count`.
    fn key(self, i: usize) -> Bytes {
        format!("{}{:010}", self.prefix, i % self.count * SCATTER % self.count).into()
    }

    pub(crate) fn put_request(self, i: usize) -> PutRequest {
        let offset = i * SCATTER % (NOISE.len() - self.value_bytes);
        let value = Bytes::from_static(&NOISE[offset..offset + self.value_bytes]);
        PutRequest { key: self.key(i), value, ..PutRequest::default() }
    }

    /// Builds a linearizable read of one key.
    pub(crate) fn one(self, i: usize) -> RangeRequest {
        RangeRequest { key: self.key(i), ..RangeRequest::default() }
    }

    /// Like [`Keys::one`], but consecutive reads are far apart in the order of the writes too.
    pub(crate) fn scattered(self, i: usize) -> RangeRequest {
        self.one(i % self.count * SCATTER)
    }

    /// Builds a linearizable read of all keys.
    pub(crate) fn all(self) -> RangeRequest {
        let range_end = format!("{}~", self.prefix).into();
        RangeRequest { key: self.prefix.into(), range_end, ..RangeRequest::default() }
    }

    pub(crate) async fn put(self, run: &Run, i: usize) -> anyhow::Result<()> {
        run.connection(i).unary(PUT, &self.put_request(i)).await
    }

    /// Reads a key and verifies that it exists.
    pub(crate) async fn get(self, conn: &Connection, request: RangeRequest) -> anyhow::Result<()> {
        let RangeResponse { kvs, .. } = conn.unary(RANGE, &request).await?;
        ensure!(kvs.len() == 1 && kvs[0].value.len() == self.value_bytes, "a key is missing");
        Ok(())
    }

    fn batch_size(self) -> usize {
        (FILL_BYTES / self.value_bytes).clamp(1, FILL_KEYS)
    }

    /// Writes every key and waits for all members to apply them. Returns the revision of each
    /// batch.
    pub(crate) async fn fill(self, run: &Run) -> anyhow::Result<Vec<i64>> {
        let batch_size = self.batch_size();
        let revisions = load::each(self.count.div_ceil(batch_size), 8, async |batch| {
            let range = batch * batch_size..self.count.min((batch + 1) * batch_size);
            let puts = range.map(|i| Request::RequestPut(self.put_request(i)));
            let txn = TxnRequest { success: puts.map(operation).collect(), ..Default::default() };
            let resp: TxnResponse = run.connection(batch).unary(TXN, &txn).await?;
            Ok(resp.header.context("no header")?.revision)
        });
        let revisions = revisions.await?;
        for member in run.cluster.indices() {
            self.get(run.connection(member), self.one(0)).await?;
        }
        Ok(revisions)
    }

    /// Reads all keys at one revision, page by page if the request has a limit.
    pub(crate) async fn list(
        self,
        conn: &Connection,
        mut request: RangeRequest,
    ) -> anyhow::Result<()> {
        let mut left = self.count;
        loop {
            let page: RangeResponse = conn.unary(RANGE, &request).await?;
            ensure!(page.count == left as i64, "counted {} keys, expected {left}", page.count);
            left -= page.kvs.len();
            let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
            request.key = [&last.key[..], &[0]].concat().into();
            if request.revision == 0 {
                request.revision = page.header.context("no header")?.revision;
            }
        }
        ensure!(left == 0 || request.count_only, "{left} keys were not listed");
        Ok(())
    }

    /// Reads all keys with `RangeStream`.
    pub(crate) async fn stream(self, conn: &Connection) -> anyhow::Result<()> {
        let mut call = conn.call("/etcdserverpb.KV/RangeStream", &self.all()).await?;
        let mut listed = 0;
        while let Some(RangeStreamResponse { range_response }) = call.next().await? {
            listed += range_response.map_or(0, |part| part.kvs.len());
        }
        ensure!(listed == self.count, "{listed} of {} keys were listed", self.count);
        Ok(())
    }

    /// Deletes all keys in one request and waits for all members to apply it.
    pub(crate) async fn delete(self, run: &Run) -> anyhow::Result<()> {
        let RangeRequest { key, range_end, .. } = self.all();
        let request = DeleteRangeRequest { key, range_end, prev_kv: false };
        // The delete is still applied if the request times out.
        ignore_timeout(run.connection(0).unary::<()>(DELETE_RANGE, &request).await)?;
        let count = RangeRequest { count_only: true, ..self.all() };
        for member in run.cluster.indices() {
            let RangeResponse { count: left, .. } = loop {
                let result = run.connection(member).unary(RANGE, &count).await;
                if let Some(resp) = ignore_timeout(result)? {
                    break resp;
                }
            };
            ensure!(left == 0, "{left} of {} keys were not deleted", self.count);
        }
        Ok(())
    }
}

/// Keys updated with optimistic concurrency, as kube-apiserver does.
pub(crate) struct Objects {
    pub(crate) keys: Keys,
    /// Mod revision of each key, or 0 if it does not exist.
    revisions: Vec<Cell<i64>>,
}

impl Objects {
    /// Tracks keys that do not exist yet.
    pub(crate) fn absent(keys: Keys) -> Objects {
        Objects { keys, revisions: vec![Cell::new(0); keys.count] }
    }

    pub(crate) async fn create(keys: Keys, run: &Run) -> anyhow::Result<Objects> {
        let batches = keys.fill(run).await?;
        let revision = |i| Cell::new(batches[i / keys.batch_size()]);
        Ok(Objects { keys, revisions: (0..keys.count).map(revision).collect() })
    }

    /// Creates or updates an object. A conflict fails, but refreshes the revision for the next
    /// attempt.
    pub(crate) async fn write(&self, run: &Run, i: usize) -> anyhow::Result<()> {
        self.change(run, i, Request::RequestPut(self.keys.put_request(i))).await
    }

    pub(crate) async fn delete(&self, run: &Run, i: usize) -> anyhow::Result<()> {
        let delete = DeleteRangeRequest { key: self.keys.key(i), ..Default::default() };
        self.change(run, i, Request::RequestDeleteRange(delete)).await?;
        self.revisions[i % self.keys.count].set(0);
        Ok(())
    }

    async fn change(&self, run: &Run, i: usize, change: Request) -> anyhow::Result<()> {
        let (rev, read) = (&self.revisions[i % self.keys.count], self.keys.one(i));
        let unchanged = (CompareTarget::Mod, TargetUnion::ModRevision(rev.get()));
        let txn = guarded_txn(read, unchanged, change);
        let mut resp: TxnResponse = run.connection(i).unary(TXN, &txn).await?;
        rev.set(match resp.responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseRange(read)) => read.kvs.first().map_or(0, |kv| kv.mod_revision),
            Some(_) | None => resp.header.context("no header")?.revision,
        });
        ensure!(resp.succeeded, "conflicting update");
        Ok(())
    }
}

/// Compacts all history like kube-apiserver's first compaction, which first writes a marker key.
/// Returns once the contacted member has physically compacted.
pub(crate) async fn compact(run: &Run) -> anyhow::Result<()> {
    let key = Bytes::from_static(b"compact_rev_key");
    let marker = PutRequest { key: key.clone(), value: "0".into(), ..Default::default() };
    let read = RangeRequest { key, ..Default::default() };
    let is_first = (CompareTarget::Version, TargetUnion::Version(0));
    let txn = guarded_txn(read, is_first, Request::RequestPut(marker));
    let resp: TxnResponse = run.connection(0).unary(TXN, &txn).await?;
    let revision = resp.header.context("no header")?.revision;
    run.connection(0).unary(COMPACT, &CompactionRequest { revision, physical: true }).await
}

/// Compacts periodically up to the previous interval's revision, like kube-apiserver. Returns only
/// on error.
pub(crate) async fn compaction_loop(run: &Run, interval: Duration) -> anyhow::Result<Infallible> {
    loop {
        let read: RangeResponse = run.connection(0).unary(RANGE, &Keys::small(1).one(0)).await?;
        let revision = read.header.context("no header")?.revision;
        sleep(interval).await;
        let request = CompactionRequest { revision, physical: false };
        run.connection(0).unary::<()>(COMPACT, &request).await?;
    }
}

/// Maps a server-side timeout to `None`.
fn ignore_timeout<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if error.to_string().contains("request timed out") => Ok(None),
        result => result.map(Some),
    }
}

/// Builds a txn that applies `change` if the comparison holds, and reads the key otherwise.
fn guarded_txn(
    read: RangeRequest,
    (target, expected): (CompareTarget, TargetUnion),
    change: Request,
) -> TxnRequest {
    let (key, target, target_union) = (read.key.clone(), target.into(), Some(expected));
    TxnRequest {
        compare: vec![Compare { key, target, target_union, ..Compare::default() }],
        success: vec![operation(change)],
        failure: vec![operation(Request::RequestRange(read))],
    }
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_are_distinct_scattered_and_fixed_length() {
        for (keys, bytes) in [(Keys::small(1000), 16), (Keys::pods(1024, 1), 64)] {
            let all: Vec<Bytes> = (0..keys.count).map(|i| keys.key(i)).collect();
            let range = keys.all().key..keys.all().range_end;
            assert!(all.iter().all(|key| key.len() == bytes && range.contains(key)));
            assert!(!all.is_sorted());
            assert_eq!(BTreeSet::from_iter(all).len(), keys.count);
        }
    }
}
