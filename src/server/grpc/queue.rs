//! The queue for a lock or an election. Each contender has a key under its name, called by the
//! lease; the oldest key wins, and goes when its lease ends.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use tonic::Status;

use crate::{
    grpc::local_client::Client,
    node::{self, WatchSession},
};
use base::proto::{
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

/// Time to live of the lease that the server makes for a caller that names none. As in etcd, it is
/// not renewed: a caller that needs more time brings a lease.
const SESSION_TTL_SECS: i64 = 60;

/// How long giving up a place may take, since a member that stops waits for it.
const LEAVING: Duration = Duration::from_secs(5);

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

    /// The key of the caller with this lease.
    pub(crate) fn key(&self, lease: i64) -> Bytes {
        [&self.prefix, name(lease).as_bytes()].concat().into()
    }

    /// The request for the oldest key, which holds the lock or leads.
    pub(crate) fn oldest(&self) -> RangeRequest {
        self.one_by_creation(SortOrder::Ascend)
    }

    /// The request for one key, in the shape that rate limits know as part of a lock.
    pub(crate) fn entry(&self, key: &Bytes) -> RangeRequest {
        let range_end = [&key[..], &[0]].concat().into();
        RangeRequest { key: key.clone(), range_end, ..self.oldest() }
    }

    /// Watches everything that happens in the queue from `revision` on.
    pub(crate) fn watch(&self, revision: i64) -> WatchSession {
        self.client.watch(WatchCreateRequest {
            key: self.prefix.clone(),
            range_end: self.end(),
            start_revision: revision,
            ..WatchCreateRequest::default()
        })
    }

    /// Runs the transaction that creates the caller's key or finds it. If the call is cancelled
    /// meanwhile, the key does not stay behind as a place that nobody waits in.
    pub(crate) async fn join(
        self,
        key: Bytes,
        txn: TxnRequest,
    ) -> Result<(TxnResponse, Place), Status> {
        let admitted = self.client.admit(txn).await?;
        node::uncancelled(async move {
            let joined = self.client.run(admitted).await?;
            let on_drop = if joined.succeeded { OnDrop::LeaveUnlessFirst } else { OnDrop::Keep };
            let place = Place { queue: self, key, created: joined_at(&joined), on_drop };
            Ok((joined, place))
        })
        .await
    }

    /// Returns when no key is left that is older than `created`. Waits for the youngest of them
    /// first, so that each deletion wakes one waiting caller and not all.
    async fn turn_of(&self, created: i64) -> Result<(), Status> {
        loop {
            // This member has applied the creation, so it knows all earlier keys.
            let before = self
                .client
                .range(RangeRequest {
                    max_create_revision: created - 1,
                    serializable: true,
                    ..self.one_by_creation(SortOrder::Descend)
                })
                .await?;
            let Some(last) = before.kvs.into_iter().next() else { return Ok(()) };
            let revision = before.header.map_or(0, |header| header.revision);
            until_gone(self.client.watch(deletion(last.key, revision + 1))).await?;
        }
    }

    fn one_by_creation(&self, order: SortOrder) -> RangeRequest {
        RangeRequest {
            key: self.prefix.clone(),
            range_end: self.end(),
            sort_order: order.into(),
            sort_target: SortTarget::Create.into(),
            limit: 1,
            ..RangeRequest::default()
        }
    }

    /// The end of the range of keys with the prefix.
    fn end(&self) -> Bytes {
        let (_, name) = self.prefix.split_last().expect("it ends with a slash");
        [name, &[b'/' + 1]].concat().into()
    }
}

/// A lease as it is written in a key: hexadecimal, with a sign if needed, since any number is
/// possible.
fn name(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

fn deletion(key: Bytes, from: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key,
        start_revision: from,
        filters: vec![FilterType::Noput.into()],
        ..WatchCreateRequest::default()
    }
}

/// Returns when a [`deletion`] was seen, or can't be seen because its first revision has been
/// compacted meanwhile: the caller then has to look again.
async fn until_gone(mut session: WatchSession) -> Result<(), Status> {
    loop {
        let response = session.next_response().await.map_err(node::Error::from)?;
        if response.canceled || !response.events.is_empty() {
            return Ok(());
        }
    }
}

/// A caller's place in the queue. It is given up when dropped, unless it is kept: when a client
/// goes away, its call is dropped, and those behind it must not wait for its lease.
pub(crate) struct Place {
    queue: Queue,
    key: Bytes,
    created: i64,
    on_drop: OnDrop,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDrop {
    Keep,
    /// A caller that is first has won, and only missed the answer. Its retry finds the key, and
    /// must not lose it afterwards.
    LeaveUnlessFirst,
    Leave,
}

impl Place {
    /// The revision at which the key was created.
    pub(crate) fn created(&self) -> i64 {
        self.created
    }

    /// Returns when no older key is left.
    pub(crate) async fn turn(&mut self) -> Result<(), Status> {
        self.on_drop = OnDrop::Leave;
        self.queue.turn_of(self.created).await
    }

    pub(crate) fn keep(mut self) {
        self.on_drop = OnDrop::Keep;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        // Without a runtime the process is about to end; the place then ends with its lease, as
        // after errors.
        if self.on_drop == OnDrop::Keep || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (client, key, created) = (self.queue.client.clone(), self.key.clone(), self.created);
        let oldest = (self.on_drop == OnDrop::LeaveUnlessFirst).then(|| self.queue.oldest());
        let leaving = async move {
            if let Some(oldest) = oldest
                && client.range(oldest).await?.kvs.first().is_some_and(|first| first.key == key)
            {
                return Ok(());
            }
            leave(client, key, created).await.map(drop)
        };
        self.queue.client.finish(async { drop(timeout(LEAVING, leaving).await) });
    }
}

/// Deletes a key if it is still the one that was created at `created`.
pub(crate) async fn leave(client: Client, key: Bytes, created: i64) -> Result<TxnResponse, Status> {
    let compare = vec![created_at(&key, created)];
    let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }];
    client.txn(TxnRequest { compare, success, failure: Vec::new() }).await
}

/// The lease of a caller's session: the one that it names, or a new one for 0.
pub(crate) async fn session(client: &Client, lease: i64) -> Result<i64, Status> {
    if lease == 0 { client.grant(SESSION_TTL_SECS).await } else { Ok(lease) }
}

/// Compares the revision at which a key was created; 0 stands for a key that does not exist.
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

pub(crate) fn only(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// What the n-th operation of a transaction found.
pub(crate) fn found(txn: &TxnResponse, nth: usize) -> Option<&KeyValue> {
    match txn.responses.get(nth)?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        Response::ResponsePut(_) | Response::ResponseDeleteRange(_) | Response::ResponseTxn(_) => {
            None
        }
    }
}

/// The revision at which a caller's key was created: by this transaction, or earlier if it found
/// the key.
fn joined_at(txn: &TxnResponse) -> i64 {
    let now = txn.header.as_ref().map_or(0, |header| header.revision);
    if txn.succeeded { now } else { found(txn, 0).map_or(now, |own| own.create_revision) }
}

/// Whether an event is a put.
pub(crate) fn is_put(event: &SharedEvent) -> bool {
    event.r#type() == EventType::Put
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::watch::memory::Memory;
    use base::types::Revision;

    #[test]
    fn keys_are_called_by_their_leases_in_hexadecimal() {
        for (lease, expected) in [
            (1, "1"),
            (0x0694_d7ab_c0ff_ee00, "694d7abc0ffee00"),
            (i64::MAX, "7fffffffffffffff"),
            (-1, "-1"),
            (i64::MIN, "-8000000000000000"),
        ] {
            assert_eq!(name(lease), expected);
        }
    }

    #[test]
    fn a_wait_ends_with_the_deletion_and_with_nothing_else() {
        let memory = Memory::default();
        let hub = memory.hub();
        let write = |operations: &[(&str, Option<&str>)]| {
            hub.publish(memory.write(operations).into_iter().collect());
        };
        write(&[("q/1", Some("")), ("q/2", Some(""))]);
        let mut wait = Box::pin(until_gone(hub.watch(deletion("q/1".into(), 3))));
        assert!(wait.as_mut().now_or_never().is_none());
        write(&[("q/1", Some("proclaimed"))]);
        write(&[("q/2", None), ("q/11", Some("")), ("q/", Some(""))]);
        assert!(wait.as_mut().now_or_never().is_none());
        write(&[("q/1", None)]);
        assert!(wait.now_or_never().unwrap().is_ok());
    }

    #[test]
    fn a_deletion_before_the_wait_began_is_found() {
        let memory = Memory::default();
        let hub = memory.hub();
        for value in [Some(""), None, Some("again")] {
            hub.publish(memory.write(&[("q/1", value)]).into_iter().collect());
        }
        let wait = |from| until_gone(hub.watch(deletion("q/1".into(), from)));
        assert!(wait(3).now_or_never().unwrap().is_ok());
        assert!(wait(4).now_or_never().is_none());
        // Compacted revisions are not waited for; the store has the answer.
        memory.compact(Revision::from_wire(4).unwrap());
        assert!(wait(3).now_or_never().unwrap().is_ok());
    }
}
