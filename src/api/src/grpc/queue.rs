//! The wait queue of a lock or election. Each contender creates the key `<name>/<lease id>`. The
//! key with the lowest create revision wins, and is deleted when its lease expires.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::Status;

use crate::grpc::local_client::Client;
use orrery_proto::{
    SharedEvent,
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        WatchCreateRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
        watch_create_request::FilterType,
    },
    mvccpb::{KeyValue, event::EventType},
};
use orrery_requests::WatchSession;

/// TTL of the lease granted to a caller that supplies none. As in etcd it is not kept alive, so a
/// caller that needs longer must supply its own.
const SESSION_TTL_SECS: i64 = 60;

/// Timeout for removing a cancelled waiter's key. Shutdown waits for the removal.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Queue {
    client: Client,
    /// The prefix of all keys of the queue; ends with `/`.
    prefix: Bytes,
}

impl Queue {
    pub(crate) fn new(client: &Client, name: &[u8]) -> Queue {
        Queue { client: client.clone(), prefix: [name, b"/"].concat().into() }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the key of the contender with `lease`.
    pub(crate) fn key(&self, lease: i64) -> Bytes {
        [&self.prefix, lease_suffix(lease).as_bytes()].concat().into()
    }

    /// Builds the request for the oldest key, which is the lock owner or leader.
    pub(crate) fn oldest(&self) -> RangeRequest {
        self.first_by_create_rev(SortOrder::Ascend)
    }

    /// Builds the request for one key, in the shape that the rate limiter classifies as a lock.
    pub(crate) fn entry(&self, key: &Bytes) -> RangeRequest {
        let range_end = [&key[..], &[0]].concat().into();
        RangeRequest { key: key.clone(), range_end, ..self.oldest() }
    }

    /// Watches all keys of the queue from `revision`.
    pub(crate) fn watch(&self, revision: i64) -> WatchSession {
        self.client.watch(WatchCreateRequest {
            key: self.prefix.clone(),
            range_end: self.range_end(),
            start_revision: revision,
            ..WatchCreateRequest::default()
        })
    }

    /// Runs `txn`, which creates or finds the caller's key. Cancellation does not leave an orphaned
    /// waiter key behind.
    pub(crate) async fn join(
        self,
        key: Bytes,
        txn: TxnRequest,
    ) -> Result<(TxnResponse, Waiter), Status> {
        let admitted = self.client.admit(txn).await?;
        let shutdown = self.client.delay_shutdown();
        orrery_requests::uncancelled(async move {
            let joined = self.client.run(admitted).await?;
            let on_drop = if joined.succeeded { OnDrop::LeaveUnlessFirst } else { OnDrop::Keep };
            let created = create_rev(&joined);
            let waiter = Waiter { queue: self, key, created, on_drop, _shutdown: shutdown };
            Ok((joined, waiter))
        })
        .await
    }

    /// Waits until all keys older than `created` are deleted. Watches the direct predecessor, so
    /// that each deletion wakes only one waiter.
    async fn wait_predecessors(&self, created: i64) -> Result<(), Status> {
        loop {
            // A local read suffices: this member has applied `created`, and so all older keys.
            let predecessor = RangeRequest {
                max_create_revision: created - 1,
                serializable: true,
                ..self.first_by_create_rev(SortOrder::Descend)
            };
            let older = self.client.range(predecessor).await?;
            let Some(last) = older.kvs.into_iter().next() else { return Ok(()) };
            let revision = older.header.map_or(0, |header| header.revision);
            wait_delete(self.client.watch(delete_watch(last.key, revision + 1))).await?;
        }
    }

    fn first_by_create_rev(&self, order: SortOrder) -> RangeRequest {
        RangeRequest {
            key: self.prefix.clone(),
            range_end: self.range_end(),
            sort_order: order.into(),
            sort_target: SortTarget::Create.into(),
            limit: 1,
            ..RangeRequest::default()
        }
    }

    /// Returns the range end of the prefix.
    fn range_end(&self) -> Bytes {
        let (_, name) = self.prefix.split_last().expect("prefix ends with a slash");
        [name, &[b'/' + 1]].concat().into()
    }
}

/// Formats a lease id for a key: signed hexadecimal, since ids may be negative.
fn lease_suffix(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

fn delete_watch(key: Bytes, start_revision: i64) -> WatchCreateRequest {
    let filters = vec![FilterType::Noput.into()];
    WatchCreateRequest { key, start_revision, filters, ..WatchCreateRequest::default() }
}

/// Waits until a [`delete_watch`] fires or is cancelled by compaction. Either way, the caller must
/// read the queue again.
async fn wait_delete(mut session: WatchSession) -> Result<(), Status> {
    loop {
        let response = session.next_response().await.map_err(orrery_requests::Error::from)?;
        if response.canceled || !response.events.is_empty() {
            return Ok(());
        }
    }
}

/// A caller's key in the queue. Dropping it deletes the key unless [`Waiter::keep`] was called, so
/// that later waiters need not wait for the lease of a disconnected client.
pub(crate) struct Waiter {
    queue: Queue,
    key: Bytes,
    created: i64,
    on_drop: OnDrop,
    /// Held from before the key is written, so that a member does not stop without deleting it.
    _shutdown: TaskTrackerToken,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDrop {
    Keep,
    /// A caller that is first has won and only missed the response. Its retry will find the key,
    /// which must not be deleted afterwards.
    LeaveUnlessFirst,
    Leave,
}

impl Waiter {
    /// Returns the create revision of the key.
    pub(crate) fn created(&self) -> i64 {
        self.created
    }

    /// Waits until all older keys are deleted.
    pub(crate) async fn wait(&mut self) -> Result<(), Status> {
        self.on_drop = OnDrop::Leave;
        self.queue.wait_predecessors(self.created).await
    }

    pub(crate) fn keep(mut self) {
        self.on_drop = OnDrop::Keep;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        // No runtime means the process is exiting. The key then expires with its lease, as it does
        // if the deletion fails.
        if self.on_drop == OnDrop::Keep || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let client = self.queue.client.clone();
        let key = self.key.clone();
        let created = self.created;
        let oldest = (self.on_drop == OnDrop::LeaveUnlessFirst).then(|| self.queue.oldest());
        let cleanup = async move {
            if let Some(oldest) = oldest
                && client.range(oldest).await?.kvs.first().is_some_and(|first| first.key == key)
            {
                return Ok(());
            }
            leave(client, key, created).await.map(drop)
        };
        self.queue.client.spawn_cleanup(async { drop(timeout(LEAVE_TIMEOUT, cleanup).await) });
    }
}

/// Deletes `key` if its create revision is still `created`.
pub(crate) async fn leave(client: Client, key: Bytes, created: i64) -> Result<TxnResponse, Status> {
    let compare = vec![created_at(&key, created)];
    let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }];
    client.txn(TxnRequest { compare, success, failure: Vec::new() }).await
}

/// Returns `lease`, or grants a session lease if it is 0.
pub(crate) async fn session(client: &Client, lease: i64) -> Result<i64, Status> {
    if lease == 0 { client.grant(SESSION_TTL_SECS).await } else { Ok(lease) }
}

/// Builds a comparison on the create revision of `key`; 0 means that the key does not exist.
pub(crate) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

pub(crate) fn put(key: &Bytes, value: Bytes, lease: i64) -> RequestOp {
    let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

pub(crate) fn get(range: RangeRequest) -> RequestOp {
    RequestOp { request: Some(Request::RequestRange(range)) }
}

pub(crate) fn single_key(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// Returns the first key read by the `nth` operation of a transaction.
pub(crate) fn first_kv(txn: &TxnResponse, nth: usize) -> Option<&KeyValue> {
    match txn.responses.get(nth)?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        Response::ResponsePut(_) | Response::ResponseDeleteRange(_) | Response::ResponseTxn(_) => {
            None
        }
    }
}

/// Returns the create revision of the caller's key, whether `txn` created or found it.
fn create_rev(txn: &TxnResponse) -> i64 {
    let rev = txn.header.as_ref().map_or(0, |header| header.revision);
    if txn.succeeded { rev } else { first_kv(txn, 0).map_or(rev, |kv| kv.create_revision) }
}

pub(crate) fn is_put(event: &SharedEvent) -> bool {
    event.r#type() == EventType::Put
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use orrery_types::Revision;
    use orrery_watch_hub::memory::MemStore;

    #[test]
    fn formats_lease_as_signed_hex() {
        for (lease, expected) in [
            (1, "1"),
            (0x0694_d7ab_c0ff_ee00, "694d7abc0ffee00"),
            (i64::MAX, "7fffffffffffffff"),
            (-1, "-1"),
            (i64::MIN, "-8000000000000000"),
        ] {
            assert_eq!(lease_suffix(lease), expected);
        }
    }

    #[test]
    fn wait_ends_only_on_delete() {
        let memory = MemStore::default();
        let hub = memory.hub();
        let write = |operations: &[(&str, Option<&str>)]| {
            hub.publish(memory.write(operations).into_iter().collect());
        };
        write(&[("q/1", Some("")), ("q/2", Some(""))]);
        let mut wait = Box::pin(wait_delete(hub.watch(delete_watch("q/1".into(), 3))));
        assert!(wait.as_mut().now_or_never().is_none());
        write(&[("q/1", Some("proclaimed"))]);
        write(&[("q/2", None), ("q/11", Some("")), ("q/", Some(""))]);
        assert!(wait.as_mut().now_or_never().is_none());
        write(&[("q/1", None)]);
        assert!(wait.now_or_never().unwrap().is_ok());
    }

    #[test]
    fn wait_sees_earlier_delete() {
        let memory = MemStore::default();
        let hub = memory.hub();
        for value in [Some(""), None, Some("again")] {
            hub.publish(memory.write(&[("q/1", value)]).into_iter().collect());
        }
        let wait = |from| wait_delete(hub.watch(delete_watch("q/1".into(), from)));
        assert!(wait(3).now_or_never().unwrap().is_ok());
        assert!(wait(4).now_or_never().is_none());
        // A compacted start revision ends the wait, and the caller rereads the store.
        memory.compact(Revision::from_wire(4).unwrap());
        assert!(wait(3).now_or_never().unwrap().is_ok());
    }
}
