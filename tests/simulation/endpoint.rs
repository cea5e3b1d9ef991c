//! In-process client endpoint of a member. Also models how a crash appears to clients.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex},
    task::Poll,
};

use base::{
    proto::{
        etcdserverpb::{
            CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest,
            PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
            WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
        },
        throughput::{Budgets, BudgetsSet},
    },
    types::{LeaseId, MemberId, Revision},
};
use server::node::{self, Caller, Freshness, Node, Serves, Who};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// Maximum number of requests queued while a member is paused. Further requests are rejected.
const QUEUED: usize = 256;

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Range(RangeRequest, Freshness),
    Compact(i64),
    Grant(LeaseGrantRequest),
    KeepAlive(LeaseId),
    TimeToLive(LeaseId),
    MoveLeader(MemberId),
    Watch(WatchCreateRequest),
    Summary(i64),
    /// Forces recovery from quorum loss, accepting data loss.
    Recover,
    /// Sets the initial rate limits.
    SetBudgets(Budgets),
    /// Drops the call at its n-th pending poll, as if the client had disconnected.
    Cancelled(u32, Box<Request>),
}

#[derive(Debug)]
pub(crate) enum Reply {
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    /// The response and the revision it was read at.
    Range(RangeResponse, i64),
    Done,
    /// TTL in seconds, or `None` if the lease does not exist.
    KeptAlive(Option<i64>),
    /// Whether the lease exists.
    TimeToLive(bool),
    Watching(Responses),
    Summary(Summary),
}

/// Summary of a member's local state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub revision: i64,
    pub leases: usize,
    /// Number of proposals with a registered waiter.
    pub proposals: usize,
    /// HashKV at the requested revision, if the member has reached it.
    pub hash: Option<(u32, i64)>,
}

/// Error returned by a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// The request did not reach the member.
    Closed,
    /// The member crashed or timed out. The outcome is unknown.
    Lost,
    /// The call was dropped. The outcome is unknown.
    Cancelled,
    Error(node::Error),
}

impl Trouble {
    /// Returns whether the request definitely did not and will not take effect.
    pub(crate) fn is_definite(&self) -> bool {
        match self {
            Trouble::Closed => true,
            Trouble::Lost | Trouble::Cancelled => false,
            Trouble::Error(error) => matches!(
                error,
                node::Error::Rejected(_)
                    | node::Error::TooManyRequests
                    | node::Error::RequestTooLarge
            ),
        }
    }
}

type Answer = oneshot::Sender<Result<Reply, Trouble>>;

/// Server side of an [`Endpoint`].
pub(crate) struct Requests {
    received: mpsc::Receiver<(Request, Answer)>,
    closed: CancellationToken,
}

/// Stream of watch responses. Ends when the member stops.
#[derive(Debug)]
pub(crate) struct Responses {
    received: mpsc::Receiver<WatchResponse>,
    closed: CancellationToken,
}

impl Responses {
    pub(crate) async fn recv(&mut self) -> Option<WatchResponse> {
        let response = self.closed.run_until_cancelled(self.received.recv()).await;
        response.flatten()
    }
}

/// Client handle to one member, valid across restarts. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Door(Arc<Mutex<Option<Open>>>);

struct Open {
    requests: mpsc::Sender<(Request, Answer)>,
    closed: CancellationToken,
}

impl Door {
    /// Opens the endpoint until `closed` is cancelled. For determinism, pending calls then fail in
    /// request order rather than in the order the member's tasks are dropped.
    pub(crate) fn open(&self, closed: CancellationToken) -> Requests {
        let (requests, received) = mpsc::channel(QUEUED);
        *self.0.lock().unwrap() = Some(Open { requests, closed: closed.clone() });
        Requests { received, closed }
    }

    pub(crate) async fn call(&self, request: Request) -> Result<Reply, Trouble> {
        let (sender, answer) = oneshot::channel();
        let closed = {
            let door = self.0.lock().unwrap();
            let door = door.as_ref().filter(|it| !it.closed.is_cancelled());
            let door = door.ok_or(Trouble::Closed)?;
            door.requests.try_send((request, sender)).map_err(|_| Trouble::Closed)?;
            door.closed.clone()
        };
        tokio::select! {
            biased;
            () = closed.cancelled() => Err(Trouble::Lost),
            answer = answer => answer.unwrap_or(Err(Trouble::Lost)),
        }
    }
}

/// Serves requests on the member's runtime, one task each. A witness rejects all requests.
pub(crate) async fn serve(node: Node, mut requests: Requests) {
    while let Some((request, answer)) = requests.received.recv().await {
        if node.status.serves() == Serves::Nobody {
            let _ = answer.send(Err(Trouble::Closed));
            continue;
        }
        let (node, closed) = (node.clone(), requests.closed.clone());
        tokio::spawn(async move {
            let (waits, request) = match request {
                Request::Cancelled(waits, request) => (waits, *request),
                request => (u32::MAX, request),
            };
            let reply = cancelled_at(waits, handle(&node, request, closed)).await;
            let _ = answer.send(reply);
        });
    }
}

/// Drops `call` at its n-th pending poll. These are the only points where a future can be dropped.
async fn cancelled_at(
    mut waits: u32,
    call: impl Future<Output = Result<Reply, node::Error>>,
) -> Result<Reply, Trouble> {
    let mut call = Box::pin(call);
    poll_fn(|context| {
        let polled = call.as_mut().poll(context).map_err(Trouble::Error);
        waits = waits.saturating_sub(1);
        if polled.is_pending() && waits == 0 {
            Poll::Ready(Err(Trouble::Cancelled))
        } else {
            polled
        }
    })
    .await
}

async fn handle(
    node: &Node,
    request: Request,
    closed: CancellationToken,
) -> Result<Reply, node::Error> {
    let (caller, who) = (Caller::default(), &Who::default());
    // Charge each request its estimated cost.
    drop(match &request {
        Request::Put(put) => node.admission.admit(who, put).await?.charge,
        Request::Delete(delete) => node.admission.admit(who, delete).await?.charge,
        Request::Txn(txn) => node.admission.admit(who, txn).await?.charge,
        Request::Range(range, _) => node.admission.admit(who, range).await?.charge,
        _ => None,
    });
    Ok(match request {
        Request::SetBudgets(budgets) => {
            node.throughput
                .set(BudgetsSet { budgets: Some(budgets), ..Default::default() })
                .await?;
            Reply::Done
        }
        Request::Put(put) => Reply::Put(node.proposer.propose(&caller, put).await?),
        Request::Delete(delete) => Reply::Delete(node.proposer.propose(&caller, delete).await?),
        Request::Txn(txn) => Reply::Txn(node.proposer.propose(&caller, txn).await?),
        Request::Range(range, freshness) => {
            let view = node.reader.view(freshness).await?;
            Reply::Range(view.keys().range(&range)?, view.keys().revision().get())
        }
        Request::Compact(revision) => {
            let compact = CompactionRequest { revision, physical: false };
            node.proposer.propose(&caller, compact).await?;
            Reply::Done
        }
        Request::Grant(grant) => {
            node.proposer.propose(&caller, grant).await?;
            Reply::Done
        }
        Request::KeepAlive(id) => Reply::KeptAlive(node.leases.keep_alive(id).await?),
        Request::TimeToLive(id) => Reply::TimeToLive(node.leases.time_to_live(id).await?.is_some()),
        Request::MoveLeader(to) => {
            node.membership.move_leader(to).await?;
            Reply::Done
        }
        Request::Recover => {
            node.survivors.recover(true).await?;
            Reply::Done
        }
        Request::Cancelled(..) => unreachable!("nested cancellation"),
        Request::Watch(create) => Reply::Watching(watch(node, create, closed)),
        Request::Summary(revision) => {
            let view = node.reader.view(Freshness::Any).await?;
            let now = view.keys().revision().get();
            let hash = match revision <= now {
                true => {
                    let hash = view.keys().hash_kv(revision)?;
                    Some((hash.hash, hash.compact_revision.map_or(0, Revision::get)))
                }
                false => None,
            };
            let leases = view.leases()?.len();
            Reply::Summary(Summary {
                revision: now,
                leases,
                proposals: node.proposer.pending(),
                hash,
            })
        }
    })
}

fn watch(node: &Node, create: WatchCreateRequest, closed: CancellationToken) -> Responses {
    let (sender, received) = mpsc::channel(QUEUED);
    let mut session = node.watch.open(1 << 20);
    tokio::spawn(async move {
        let request_union = Some(RequestUnion::CreateRequest(create));
        session.request(WatchRequest { request_union });
        while let Ok(response) = session.next_response().await {
            if sender.send(response).await.is_err() {
                return;
            }
        }
    });
    Responses { received, closed }
}
