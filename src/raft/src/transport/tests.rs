//! Transport tests between members on loopback.

mod logging;
mod port;
mod requests;
mod snapshots;
mod streams;
mod tls;

use std::{
    collections::HashSet,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::BytesMut;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::BoxStream};
use tokio::sync::Semaphore;

use super::{error::HandshakeError, wire::Wire, *};
use crate::{
    frame::PAYLOAD_BYTES_MAX,
    message::{
        AppendReply, AppendRequest, ConfirmReply, ConfirmRequest, LeaderLostReply,
        LeaderLostRequest, RemoteError, TransferReply, TransferRequest, VoteReply, VoteRequest,
    },
};
use orrery_net::Sockets;
use orrery_proto::etcdserverpb::Member;
use orrery_raft_log::{Entry, EntryKind};
use orrery_types::{LogId, Vote};

const CLUSTER: ClusterId = ClusterId(0xc);
const DEAD_AFTER: Duration = Duration::from_millis(300);
/// Generous timeout for operations that are expected to complete.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) const VOTE: Vote = Vote { term: 1, node: 1, committed: true };

pub(super) const CONFIG: ConnectionConfig =
    ConnectionConfig { group: 0, payload_bytes_max: 1 << 20, dead_after: Duration::from_secs(1) };

/// Returns both ends of an in-memory connection.
pub(super) fn wire_pair() -> (Wire, Wire) {
    let (local, remote) = tokio::io::duplex(1 << 10);
    let wire = |stream| Wire::new(Box::new(stream), BytesMut::new(), CONFIG);
    (wire(local), wire(remote))
}

fn log_id(index: u64) -> LogId {
    LogId { term: 1, node: 1, index }
}

/// Returns a request with a single entry at `index`.
fn append_request(index: u64, payload_bytes: usize) -> AppendRequest {
    let payload = Bytes::from(vec![index as u8; payload_bytes]);
    let entry = Entry { id: log_id(index), kind: EntryKind::Command, payload };
    AppendRequest { vote: VOTE, prev: None, entries: vec![entry], commit: None, traces: vec![] }
}

/// Admits members 1 to 99 whose incarnation is 10 times their ID, unless they were removed.
#[derive(Default)]
struct TestFilter {
    removed: Mutex<HashSet<MemberId>>,
    refusals: Mutex<Vec<(MemberId, Refusal)>>,
}

impl PeerFilter for TestFilter {
    fn admit(&self, member: MemberId, incarnation: u64) -> Result<(), Refusal> {
        match (member.0, incarnation) {
            _ if self.removed.lock().unwrap().contains(&member) => Err(Refusal::RemovedMember),
            (100.., _) => Err(Refusal::UnknownMember),
            (id, incarnation) if incarnation != id * 10 => Err(Refusal::WrongIncarnation),
            _ => Ok(()),
        }
    }

    fn on_refused(&self, by: MemberId, _: u64, refusal: &Refusal) {
        self.refusals.lock().unwrap().push((by, refusal.clone()));
    }
}

/// Handler whose behaviour is selected by the content of each request.
struct TestHandler {
    /// Each permit lets the append stream respond to one request.
    append_permits: Semaphore,
    /// Entries and payload bytes received on the append stream.
    appends_seen: AtomicU64,
    bytes_seen: AtomicU64,
    calls_finished: AtomicU64,
    /// Outcome of each received snapshot.
    snapshots: mpsc::Sender<Result<Vec<u8>, SnapshotError>>,
}

/// Log indexes that trigger special responses from the append stream.
const CONFLICT_AT: u64 = 1_000_001;
const FAIL_AT: u64 = 1_000_002;
const END_AT: u64 = 1_000_003;

impl TestHandler {
    fn new(snapshots: mpsc::Sender<Result<Vec<u8>, SnapshotError>>) -> TestHandler {
        TestHandler {
            append_permits: Semaphore::new(Semaphore::MAX_PERMITS),
            appends_seen: AtomicU64::new(0),
            bytes_seen: AtomicU64::new(0),
            calls_finished: AtomicU64::new(0),
            snapshots,
        }
    }

    async fn handle_append(&self, req: &AppendRequest) -> Option<Result<AppendReply, RemoteError>> {
        let Some(entry) = req.entries.first() else {
            return Some(Ok(AppendReply::Accepted(req.prev)));
        };
        self.appends_seen.fetch_add(1, Ordering::SeqCst);
        self.bytes_seen.fetch_add(entry.payload.len() as u64, Ordering::SeqCst);
        self.append_permits.acquire().await.unwrap().forget();
        match entry.id.index {
            CONFLICT_AT => Some(Ok(AppendReply::Conflict(entry.id))),
            FAIL_AT => Some(Err(RemoteError("injected failure".to_owned()))),
            END_AT => None,
            _ => Some(Ok(AppendReply::Accepted(Some(entry.id)))),
        }
    }
}

async fn handle_call(from: MemberId, request: Bytes) -> Result<Bytes, RemoteError> {
    match &request[..] {
        b"who" => Ok(Bytes::from(from.to_string())),
        b"hang" => std::future::pending().await,
        b"fail" => Err(RemoteError("injected failure".to_owned())),
        b"slow" => {
            tokio::time::sleep(3 * DEAD_AFTER).await;
            Ok(request)
        }
        b"huge" => Ok(Bytes::from(vec![0; PAYLOAD_BYTES_MAX + 1])),
        _ => Ok(request),
    }
}

impl Handler for TestHandler {
    fn handle(&self, from: MemberId, req: Request) -> BoxFuture<'_, Result<Reply, RemoteError>> {
        async move {
            Ok(match req {
                Request::Vote(request) => {
                    let vote = Vote { node: from.0, ..request.vote };
                    let granted = request.pre_vote;
                    Reply::Vote(VoteReply { vote, granted, last: request.last })
                }
                Request::Append(request) => Reply::Append(AppendReply::Accepted(request.commit)),
                Request::Transfer(request) => Reply::Transfer(match request.last {
                    Some(_) => TransferReply::Accepted,
                    None => TransferReply::Rejected("no log".to_owned()),
                }),
                Request::LeaderLost(LeaderLostRequest { vote }) => {
                    Reply::LeaderLost(LeaderLostReply { lost: vote.committed, last: None })
                }
                Request::Confirm(ConfirmRequest { vote }) => {
                    Reply::Confirm(ConfirmReply { confirmed: vote.committed })
                }
                Request::Call(call) => {
                    let reply = handle_call(from, call).await?;
                    self.calls_finished.fetch_add(1, Ordering::SeqCst);
                    Reply::Call(reply)
                }
            })
        }
        .boxed()
    }

    fn append_stream(
        &self,
        _: MemberId,
        requests: AppendRequests,
    ) -> BoxStream<'_, Result<AppendReply, RemoteError>> {
        let replies = requests.then(move |req| async move { self.handle_append(&req).await });
        replies.take_while(|reply| std::future::ready(reply.is_some())).map(Option::unwrap).boxed()
    }

    fn snapshot(
        &self,
        _: MemberId,
        incoming: IncomingSnapshot,
    ) -> BoxFuture<'_, Result<SnapshotReply, RemoteError>> {
        async move {
            let IncomingSnapshot { start, progress, mut chunks, .. } = incoming;
            progress.send(SnapshotProgress::default()).unwrap();
            let mut received = Vec::new();
            if start.meta == "unwanted" {
                return Err(RemoteError("unwanted".to_owned()));
            }
            while let Some(chunk) = chunks.next().await {
                match chunk {
                    Ok(chunk) => received.extend_from_slice(&chunk),
                    Err(error) => {
                        self.snapshots.send(Err(error)).await.unwrap();
                        return Err(RemoteError("incomplete".to_owned()));
                    }
                }
            }
            self.snapshots.send(Ok(received)).await.unwrap();
            Ok(SnapshotReply { vote: start.vote })
        }
        .boxed()
    }

    fn version(&self) -> String {
        r#"{"etcdserver":"3.7.0"}"#.to_owned()
    }

    fn members(&self) -> Vec<Member> {
        vec![Member { id: 1, name: "one".to_owned(), ..Member::default() }]
    }
}

/// A listening member.
struct Node {
    id: MemberId,
    peers: Peers,
    url: PeerUrl,
    filter: Arc<TestFilter>,
    handler: Arc<TestHandler>,
    snapshots: mpsc::Receiver<Result<Vec<u8>, SnapshotError>>,
}

impl Node {
    async fn start(id: u64) -> Node {
        Node::start_at(id, id * 10, "http://127.0.0.1:0", None).await
    }

    async fn start_at(id: u64, incarnation: u64, url: &str, tls: Option<Tls>) -> Node {
        let id = MemberId(id);
        let filter = Arc::new(TestFilter::default());
        let peers = Peers::new(Options {
            identity: Identity { cluster: CLUSTER, member: id, incarnation, group: 0 },
            network: Arc::new(Sockets),
            tls,
            filter: Arc::clone(&filter) as Arc<dyn PeerFilter>,
            idle_timeout: DEAD_AFTER,
            payload_bytes_max: PAYLOAD_BYTES_MAX,
            formats: Formats::default().with_oldest_peer(orrery_proto::Format::PREVIOUS_RELEASE),
            seed: 1,
        });
        let (sender, snapshots) = mpsc::channel(16);
        let handler = Arc::new(TestHandler::new(sender));
        let listener = peers.bind(&url.parse().unwrap()).await.unwrap();
        let url = listener.url.clone();
        peers.serve(listener, Arc::clone(&handler) as Arc<dyn Handler>);
        Node { id, peers, url, filter, handler, snapshots }
    }

    fn add_peer(&self, other: &Node) {
        self.peers.set_addresses(other.id, vec![other.url.clone()]);
    }

    /// Returns the error that a dialer of this node gets when either side rejects the handshake.
    fn rejection(&self, refusal: Refusal) -> HandshakeError {
        HandshakeError { refusal, url: self.url.clone() }
    }

    /// Sends a call and asserts that it is echoed.
    #[track_caller]
    fn echo(&self, to: &Node) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        let (peers, to) = (self.peers.clone(), to.id);
        async move {
            let reply = peers.call(to, Bytes::from_static(b"echo"), TIMEOUT).await;
            assert_eq!(reply, Ok(Bytes::from_static(b"echo")), "called at {caller}");
        }
    }
}

/// Starts two members. Only the first knows the other's address.
async fn pair() -> (Node, Node) {
    let (one, two) = (Node::start(1).await, Node::start(2).await);
    one.add_peer(&two);
    (one, two)
}

/// Polls until `condition` holds, with a timeout that allows for slow machines.
#[track_caller]
fn eventually(mut condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    async move {
        let wait = timeout(TIMEOUT, async {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
        wait.await.unwrap_or_else(|_| panic!("timed out waiting at {caller}"));
    }
}
