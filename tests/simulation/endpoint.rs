//! In-process client endpoint of a member. Also models how a crash appears to clients.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use orrery_member::{Node, ServingMode};
use orrery_proto::{
    authpb::UserAddOptions,
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest,
        LeaseKeepAliveRequest, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest,
        TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
    read_mode::{ReadMode, ReadModeSet},
    region::{Account, RegionsConfigureRequest, RegionsFailoverRequest},
    throughput::{Budgets, BudgetsSet},
};
use orrery_requests::{Caller, Freshness, PresentedCredentials, RedirectScope, Redirector};
use orrery_storage::{Snapshot, tables::Table};
use orrery_types::{LeaseId, MemberId, Revision};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// The name of the superuser, and of its role.
const ROOT: &str = "root";

/// Maximum number of requests queued while a member is paused. Further requests are rejected.
const QUEUE_CAPACITY: usize = 256;

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Range(RangeRequest, Freshness),
    /// Changes the auth revision.
    AddRole(String),
    /// Enables authentication. All clients then have a certificate of root.
    EnableAuth,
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
    SetReadMode(ReadMode),
    ConfigureRegions(RegionsConfigureRequest),
    /// A planned failover to the named region.
    Failover(String),
    /// Sets a member's peer URL, as `member update` does.
    UpdateMember(MemberId, String),
    /// Drops the call at its n-th pending poll, as if the client had disconnected.
    Cancelled(u32, Box<Request>),
    /// A call of a client that follows redirections, with the time until its deadline.
    Redirectable(Option<Duration>, Box<Request>),
}

#[derive(Debug)]
pub(crate) enum Reply {
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    /// The response and the revision it was read at.
    Range(RangeResponse, i64),
    Done,
    Regions(Account),
    /// TTL in seconds, or `None` if the lease does not exist.
    KeepAlive(Option<i64>),
    /// Whether the lease exists.
    TimeToLive(bool),
    Watch(WatchStream),
    Summary(Summary),
}

/// Summary of a member's local state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub revision: i64,
    pub auth_revision: u64,
    pub leases: usize,
    /// Number of proposals with a registered waiter.
    pub proposals: usize,
    /// HashKV at the requested revision, if the member has reached it.
    pub hash: Option<(u32, i64)>,
    /// How many more rows the index has than the history. Only counted along with the hash.
    pub dangling_versions: usize,
}

/// Error returned by a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallError {
    /// The request did not reach the member.
    Closed,
    /// The member crashed or timed out. The outcome is unknown.
    Lost,
    /// The call was dropped. The outcome is unknown.
    Cancelled,
    Error(orrery_requests::Error),
}

impl CallError {
    /// Returns whether the request definitely did not and will not take effect.
    pub(crate) fn is_definite(&self) -> bool {
        match self {
            CallError::Closed => true,
            CallError::Lost | CallError::Cancelled => false,
            CallError::Error(error) => matches!(
                error,
                orrery_requests::Error::Rejected(_)
                    | orrery_requests::Error::Redirected
                    | orrery_requests::Error::TooManyRequests
                    | orrery_requests::Error::RequestTooLarge
            ),
        }
    }
}

type ReplySender = oneshot::Sender<Result<Reply, CallError>>;

/// Server side of an [`Endpoint`].
pub(crate) struct Requests {
    rx: mpsc::Receiver<(Request, ReplySender)>,
    closed: CancellationToken,
}

/// Stream of watch responses. Ends when the member stops.
#[derive(Debug)]
pub(crate) struct WatchStream {
    rx: mpsc::Receiver<WatchResponse>,
    closed: CancellationToken,
}

impl WatchStream {
    pub(crate) async fn recv(&mut self) -> Option<WatchResponse> {
        let response = self.closed.run_until_cancelled(self.rx.recv()).await;
        response.flatten()
    }
}

/// Client handle to one member, valid across restarts. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Endpoint(Arc<Mutex<Option<Connection>>>);

struct Connection {
    requests: mpsc::Sender<(Request, ReplySender)>,
    closed: CancellationToken,
}

impl Endpoint {
    /// Opens the endpoint until `closed` is cancelled. For determinism, pending calls then fail in
    /// request order rather than in the order the member's tasks are dropped.
    pub(crate) fn open(&self, closed: CancellationToken) -> Requests {
        let (requests, rx) = mpsc::channel(QUEUE_CAPACITY);
        *self.0.lock().unwrap() = Some(Connection { requests, closed: closed.clone() });
        Requests { rx, closed }
    }

    pub(crate) async fn call(&self, request: Request) -> Result<Reply, CallError> {
        let (tx, rx) = oneshot::channel();
        let closed = {
            let conn = self.0.lock().unwrap();
            let conn = conn.as_ref().filter(|conn| !conn.closed.is_cancelled());
            let conn = conn.ok_or(CallError::Closed)?;
            conn.requests.try_send((request, tx)).map_err(|_| CallError::Closed)?;
            conn.closed.clone()
        };
        tokio::select! {
            biased;
            () = closed.cancelled() => Err(CallError::Lost),
            reply = rx => reply.unwrap_or(Err(CallError::Lost)),
        }
    }
}

impl Request {
    /// Returns whether the member may answer from its store without asking the leader.
    fn is_local_read(&self) -> bool {
        match self {
            Request::Range(_, freshness) => *freshness != Freshness::Linearizable,
            Request::Watch(_) => true,
            Request::Cancelled(_, request) | Request::Redirectable(_, request) => {
                request.is_local_read()
            }
            _ => false,
        }
    }
}

/// Serves requests on the member's runtime, one task each. A witness rejects all requests, and a
/// member that has not caught up rejects local reads.
pub(crate) async fn serve(node: Node, mut requests: Requests) {
    let redirector = Redirector::new(node.status.health().clone());
    while let Some((request, tx)) = requests.rx.recv().await {
        let is_early = request.is_local_read() && !node.status.has_caught_up();
        if is_early || node.status.serving_mode() == ServingMode::Witness {
            let _ = tx.send(Err(CallError::Closed));
            continue;
        }
        let (scope, request) = match request {
            Request::Redirectable(timeout, request) => (redirector.scope(None, timeout), *request),
            request => (None, request),
        };
        let (node, closed) = (node.clone(), requests.closed.clone());
        tokio::spawn(async move {
            let (polls, request) = match request {
                Request::Cancelled(polls, request) => (polls, *request),
                request => (u32::MAX, request),
            };
            let call = RedirectScope::run(scope, handle(&node, request, closed));
            let reply = cancel_after(polls, call).await;
            let _ = tx.send(reply);
        });
    }
}

/// Drops `call` at its n-th pending poll. These are the only points where a future can be dropped.
async fn cancel_after(
    mut polls: u32,
    call: impl Future<Output = Result<Reply, orrery_requests::Error>>,
) -> Result<Reply, CallError> {
    let mut call = Box::pin(call);
    poll_fn(|cx| {
        let poll = call.as_mut().poll(cx).map_err(CallError::Error);
        polls = polls.saturating_sub(1);
        if poll.is_pending() && polls == 0 { Poll::Ready(Err(CallError::Cancelled)) } else { poll }
    })
    .await
}

async fn handle(
    node: &Node,
    request: Request,
    closed: CancellationToken,
) -> Result<Reply, orrery_requests::Error> {
    let (caller, creds) = &client(node).await?;
    charge(node, creds, &request).await?;
    Ok(match request {
        Request::SetBudgets(budgets) => {
            let req = BudgetsSet { budgets: Some(budgets), ..Default::default() };
            node.rate_limiter.set(req).await?;
            Reply::Done
        }
        Request::SetReadMode(mode) => {
            node.admin.set_read_mode(ReadModeSet { mode: mode.into() }).await?;
            Reply::Done
        }
        Request::ConfigureRegions(request) => {
            Reply::Regions(node.regions.configure(creds, &request).await?)
        }
        Request::Failover(location_name) => {
            let request = RegionsFailoverRequest { location_name, force: None };
            Reply::Regions(node.regions.failover(creds, &request).await?)
        }
        Request::UpdateMember(id, url) => {
            node.membership.update(id, vec![url]).await?;
            Reply::Done
        }
        Request::Put(put) => Reply::Put(node.proposer.propose(caller, put).await?),
        Request::Delete(delete) => Reply::Delete(node.proposer.propose(caller, delete).await?),
        Request::Txn(txn) => Reply::Txn(node.proposer.propose(caller, txn).await?),
        Request::Range(range, freshness) => {
            let view = node.reader.view(freshness).await?;
            Reply::Range(view.keys().range(&range)?, view.keys().revision().get())
        }
        Request::AddRole(name) => {
            node.proposer.propose(caller, AuthRoleAddRequest { name }).await?;
            Reply::Done
        }
        Request::EnableAuth => enable_auth(node).await?,
        Request::Compact(revision) => {
            let compact = CompactionRequest { revision, physical: false };
            node.proposer.propose(caller, compact).await?;
            Reply::Done
        }
        Request::Grant(grant) => {
            node.proposer.propose(caller, grant).await?;
            Reply::Done
        }
        Request::KeepAlive(id) => keep_alive(node, creds, id).await?,
        Request::TimeToLive(id) => Reply::TimeToLive(node.leases.time_to_live(id).await?.is_some()),
        Request::MoveLeader(to) => {
            node.membership.move_leader(to).await?;
            Reply::Done
        }
        Request::Recover => {
            node.recovery.recover(true).await?;
            Reply::Done
        }
        Request::Cancelled(..) | Request::Redirectable(..) => unreachable!("nested request"),
        Request::Watch(create) => Reply::Watch(watch(node, create, closed)),
        Request::Summary(revision) => Reply::Summary(summarize(node, revision).await?),
    })
}

/// Returns the identity of a client: anonymous, or root once authentication is enabled.
async fn client(node: &Node) -> Result<(Caller, PresentedCredentials), orrery_requests::Error> {
    if !node.auth.is_enabled()? {
        return Ok(Default::default());
    }
    let creds = PresentedCredentials { certificate_user: Some(ROOT.into()), ..Default::default() };
    Ok((node.auth.caller(&creds).await?, creds))
}

async fn enable_auth(node: &Node) -> Result<Reply, orrery_requests::Error> {
    let (proposer, caller) = (&node.proposer, &Caller::default());
    let options = Some(UserAddOptions { no_password: true });
    let add = AuthUserAddRequest { name: ROOT.to_owned(), options, ..Default::default() };
    proposer.propose(caller, add).await?;
    let grant = AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
    proposer.propose(caller, grant).await?;
    proposer.propose(caller, AuthEnableRequest {}).await?;
    Ok(Reply::Done)
}

async fn keep_alive(
    node: &Node,
    creds: &PresentedCredentials,
    id: LeaseId,
) -> Result<Reply, orrery_requests::Error> {
    node.admission.check_renewal(creds, &LeaseKeepAliveRequest { id: id.get() }).await?;
    Ok(Reply::KeepAlive(node.leases.keep_alive(id).await?))
}

/// Charges a request its estimated cost.
async fn charge(
    node: &Node,
    creds: &PresentedCredentials,
    request: &Request,
) -> Result<(), orrery_requests::Error> {
    drop(match request {
        Request::Put(put) => node.admission.admit(creds, put).await?.charge,
        Request::Delete(delete) => node.admission.admit(creds, delete).await?.charge,
        Request::Txn(txn) => node.admission.admit(creds, txn).await?.charge,
        Request::Range(range, _) => node.admission.admit(creds, range).await?.charge,
        _ => None,
    });
    Ok(())
}

async fn summarize(node: &Node, revision: i64) -> Result<Summary, orrery_requests::Error> {
    let view = node.reader.view(Freshness::Any).await?;
    let current = view.keys().revision().get();
    let (mut hash, mut dangling_versions) = (None, 0);
    if revision <= current {
        let found = view.keys().hash_kv(revision)?;
        hash = Some((found.hash, found.compact_revision.map_or(0, Revision::get)));
        dangling_versions = dangling(view.keys().snapshot())?;
    }
    let leases = view.leases()?.len();
    let proposals = node.proposer.pending();
    let auth_revision = view.auth()?.revision;
    Ok(Summary { revision: current, auth_revision, leases, proposals, hash, dangling_versions })
}

/// Counts the index rows in excess of the revisions. A compaction removes the former first.
fn dangling(snapshot: &Snapshot) -> Result<usize, orrery_storage::Error> {
    let count = |table| {
        let (mut cursor, mut rows) = (snapshot.uncached_cursor(table), 0_usize);
        cursor.seek(&[])?;
        while cursor.row().is_some() {
            rows += 1;
            cursor.step()?;
        }
        Ok::<_, orrery_storage::Error>(rows)
    };
    Ok(count(Table::Versions)?.saturating_sub(count(Table::Revisions)?))
}

fn watch(node: &Node, create: WatchCreateRequest, closed: CancellationToken) -> WatchStream {
    let (tx, rx) = mpsc::channel(QUEUE_CAPACITY);
    let mut session = node.watch.open(1 << 20);
    tokio::spawn(async move {
        let request_union = Some(RequestUnion::CreateRequest(create));
        session.request(WatchRequest { request_union });
        while let Ok(response) = session.next_response().await {
            if tx.send(response).await.is_err() {
                return;
            }
        }
    });
    WatchStream { rx, closed }
}
