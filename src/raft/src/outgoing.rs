//! openraft's network interface, implemented on the peer transport.

mod log_match;
mod snapshots;

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, ready},
    stream::{BoxStream, once},
};
use openraft::{
    RaftNetworkFactory,
    error::{NetworkError, RPCError, Unreachable},
    impls::EmptyNode,
    network::{Backoff, NetBackoff, NetStreamAppend, NetTransferLeader, NetVote, RPCOption},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};

use self::log_match::{Ballot, same_leader};
use super::{
    HistoryCheck, LocalReads, is_restored,
    message::{
        self, AppendReply, ConfirmReply, ConfirmRequest, Reply, Request, TransferReply, VoteReply,
    },
    snapshot::outgoing::OutgoingSnapshots,
    traces::{EntryTraces, InflightSpans},
    transport::{PeerError, Peers},
    type_config::{
        TypeConfig, entry_from_open, log_id_from_open, log_id_to_open, vote_from_open, vote_to_open,
    },
};
use orrery_concurrency::watch;
use orrery_telemetry::{METRICS, traces};
use orrery_types::{LogId, MemberId, Vote};

type OpenError = RPCError<TypeConfig>;
type Replies<'s> = BoxStream<'s, Result<AppendResult<TypeConfig>, OpenError>>;

/// Creates openraft's clients for other members.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    peers: Peers,
    /// The leader as reported by [`leadership`](super::leadership).
    leader: watch::Receiver<Option<MemberId>>,
    timeout: Duration,
    snapshots: OutgoingSnapshots,
    tracer: EntryTraces,
    ballot: Ballot,
    history: HistoryCheck,
    reads: Arc<LocalReads>,
}

/// A client for one peer. Lives for as long as this member is a leader or candidate.
pub(crate) struct PeerClient {
    network: NetworkFactory,
    to: MemberId,
    lane: Lane,
}

#[derive(Clone, Copy)]
enum Lane {
    /// Pipelined, ordered log entries.
    Replication,
    /// Heartbeats and votes, which must not queue behind entries.
    Control,
}

impl NetworkFactory {
    /// `timeout` applies to unary requests such as votes.
    pub(crate) fn new(
        peers: Peers,
        leader: watch::Receiver<Option<MemberId>>,
        timeout: Duration,
        snapshots: &OutgoingSnapshots,
        tracer: &EntryTraces,
        history: &HistoryCheck,
        reads: Arc<LocalReads>,
    ) -> NetworkFactory {
        let snapshots = snapshots.clone();
        let tracer = tracer.clone();
        let ballot = Ballot::default();
        let history = history.clone();
        NetworkFactory { peers, leader, timeout, snapshots, tracer, ballot, history, reads }
    }

    fn client(&self, to: u64, lane: Lane) -> PeerClient {
        PeerClient { network: self.clone(), to: MemberId(to), lane }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> PeerClient {
        self.client(target, Lane::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &EmptyNode) -> PeerClient {
        self.client(target, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, _: &EmptyNode) -> PeerClient {
        self.client(target, Lane::Replication)
    }
}

impl PeerClient {
    async fn call(&self, request: Request) -> Result<Reply, OpenError> {
        let NetworkFactory { peers, timeout, .. } = &self.network;
        peers.request(self.to, request, *timeout).await.map_err(open_error)
    }

    async fn request_vote(&self, request: message::VoteRequest) -> Result<VoteReply, OpenError> {
        let NetworkFactory { history, timeout, .. } = &self.network;
        history.exchange(self.to, *timeout).await.map_err(open_error)?;
        match self.call(Request::Vote(request)).await? {
            Reply::Vote(reply) => {
                self.network.ballot.record(self.to, &reply);
                Ok(reply)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the peer's last log id, once per leadership. Queries a peer without a recorded vote
    /// response, which was late, down or a learner.
    async fn take_last_log_id(&self, leader: Vote) -> Result<Option<Option<LogId>>, OpenError> {
        let ballot = &self.network.ballot;
        if let Some(probe) = ballot.probe(leader, self.to)
            && !same_leader(self.request_vote(probe.clone()).await?.vote, leader)
        {
            // The peer does not know this leader yet. A heartbeat makes it follow.
            let prev = None;
            let entries = Vec::new();
            let commit = None;
            let traces = Vec::new();
            let heartbeat = message::AppendRequest { vote: leader, prev, entries, commit, traces };
            self.call(Request::Append(heartbeat)).await?;
            self.request_vote(probe).await?;
        }
        Ok(ballot.take(leader, self.to))
    }
}

fn vote_request(request: &VoteRequest<TypeConfig>, pre_vote: bool) -> message::VoteRequest {
    message::VoteRequest {
        vote: vote_from_open(&request.vote),
        last: request.last_log_id.as_ref().map(log_id_from_open),
        pre_vote,
        leadership_transfer: request.leadership_transfer_from.is_some(),
    }
}

fn vote_response(reply: VoteReply) -> VoteResponse<TypeConfig> {
    VoteResponse {
        vote: vote_to_open(reply.vote),
        vote_granted: reply.granted,
        last_log_id: reply.last.map(log_id_to_open),
    }
}

impl NetBackoff<TypeConfig> for PeerClient {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetVote<TypeConfig> for PeerClient {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, OpenError> {
        let request = vote_request(&request, false);
        self.network.ballot.begin(&request);
        let reply = self.request_vote(request).await?;
        if reply.granted {
            self.network.reads.outlast_promise().await;
        }
        Ok(vote_response(reply))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, OpenError> {
        self.request_vote(vote_request(&request, true)).await.map(vote_response)
    }
}

impl NetTransferLeader<TypeConfig> for PeerClient {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, OpenError> {
        let request = message::TransferRequest {
            from: vote_from_open(request.from_leader()),
            to: MemberId(*request.to_node_id()),
            last: request.last_log_id().map(log_id_from_open),
        };
        self.network.reads.release(request.from);
        match self.call(Request::Transfer(request)).await? {
            Reply::Transfer(TransferReply::Accepted) => Ok(Ok(())),
            // The reason is only for logs; openraft just needs an error.
            Reply::Transfer(TransferReply::Rejected(reason)) => Err(unreachable(&reason)),
            other => Err(unexpected(&other)),
        }
    }
}

impl NetStreamAppend<TypeConfig> for PeerClient {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<Replies<'s>, OpenError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        match self.lane {
            Lane::Control => ready(Ok(self.append_each(input))).boxed(),
            Lane::Replication => ready(Ok(self.append_pipelined(input))).boxed(),
        }
    }
}

impl PeerClient {
    /// Sends requests one at a time. The output ends with the input, because openraft drains a
    /// heartbeat's response stream.
    fn append_each<'s>(
        &'s self,
        input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> Replies<'s> {
        input
            .then(move |request| async move {
                let result = self.heartbeat(append_request(request)).await;
                result.inspect_err(|_| {
                    METRICS.raft.heartbeat_failures.inc();
                })
            })
            .boxed()
    }

    /// Sends a heartbeat. A leader without a quorum only checks whether the peer still follows it:
    /// a real heartbeat would stop the peer from campaigning, and from reporting the loss of the
    /// leader to its clients.
    async fn heartbeat(
        &self,
        req: message::AppendRequest,
    ) -> Result<AppendResult<TypeConfig>, OpenError> {
        self.network.history.on_heartbeat_sent(self.to, &req);
        let has_quorum = self.network.leader.borrow().is_some();
        let probe = Request::Confirm(ConfirmRequest { vote: req.vote });
        if !has_quorum
            && self.call(probe).await? == Reply::Confirm(ConfirmReply { confirmed: true })
        {
            return Ok(Ok(req.prev.map(log_id_to_open)));
        }
        match self.call(Request::Append(req)).await? {
            Reply::Append(reply) => Ok(append_result(reply)),
            other => Err(unexpected(&other)),
        }
    }

    /// Pipelines requests and yields the replies in order. The stream ends at the first error.
    fn append_pipelined<'s>(
        &'s mut self,
        mut input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    ) -> Replies<'s> {
        let stream = async move {
            let first = input.next().await?;
            if let Some(reply) = self.answer_probe(&first).await.transpose() {
                return Some(once(ready(reply)).boxed());
            }
            let (sender, receiver) = match self.network.peers.append_stream(self.to).await {
                Ok(halves) => halves,
                Err(error) => return Some(once(ready(Err(open_error(error)))).boxed()),
            };
            // The task exits once the receiver is gone, because sending then fails.
            let mut requests = once(ready(first)).chain(input);
            let tracer = self.network.tracer.clone();
            let to = self.to;
            let in_flight = Arc::new(InflightSpans::default());
            let sent = in_flight.clone();
            let pump = AbortOnDrop(tokio::spawn(async move {
                while let Some(request) = requests.next().await {
                    let mut request = append_request(request);
                    add_traces(&mut request, to, &tracer, &sent);
                    if sender.send(request).await.is_err() {
                        break;
                    }
                }
            }));
            let replies = receiver.map(move |reply| {
                let _ = &pump;
                if let Ok(AppendReply::Accepted(Some(matching))) = &reply {
                    in_flight.ack(matching.index);
                }
                reply.map(append_result).map_err(open_error)
            });
            Some(replies.boxed())
        };
        once(stream).filter_map(ready).flatten().boxed()
    }

    /// Rejects a new leader's first request locally if the follower is known to lack the previous
    /// entry, with a hint at the end of the follower's log.
    async fn answer_probe(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<Option<AppendResult<TypeConfig>>, OpenError> {
        let last = self.take_last_log_id(vote_from_open(&request.vote)).await?;
        // A restored member must see the probes to check that this leader has the same snapshot.
        // With a hint, openraft would replace its data without asking.
        let last = last.filter(|last| !last.is_some_and(is_restored));
        let Some(last) = last.map(|last| last.map(log_id_to_open)) else { return Ok(None) };
        let hint = Some(ConflictHint::new(last.into_iter().collect()));
        let missing = request.prev_log_id.filter(|prev| last < Some(*prev));
        Ok(missing.map(|log_id| Err(AppendError::Conflict { log_id, hint })))
    }
}

/// Aborts the send task when openraft drops the stream, so that it stops reading the log.
struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn append_request(request: AppendEntriesRequest<TypeConfig>) -> message::AppendRequest {
    message::AppendRequest {
        vote: vote_from_open(&request.vote),
        prev: request.prev_log_id.as_ref().map(log_id_from_open),
        entries: request.entries.into_iter().map(entry_from_open).collect(),
        commit: request.leader_commit.as_ref().map(log_id_from_open),
        traces: Vec::new(),
    }
}

/// Starts a replication span for each traced entry, and attaches the trace contexts to `request`.
fn add_traces(
    request: &mut message::AppendRequest,
    to: MemberId,
    tracer: &EntryTraces,
    sent: &InflightSpans,
) {
    for entry in tracer.replicate(request.entries.iter().map(|entry| entry.id)) {
        request.traces.push((entry.position, entry.context));
        if !entry.span.is_none() {
            traces::set(&entry.span, "to", to.to_string());
            sent.push(entry.id.index, entry.span);
        }
    }
}

fn append_result(reply: AppendReply) -> AppendResult<TypeConfig> {
    match reply {
        AppendReply::Accepted(matching) => Ok(matching.map(log_id_to_open)),
        AppendReply::Conflict(id) => {
            Err(AppendError::Conflict { log_id: log_id_to_open(id), hint: None })
        }
        AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote_to_open(vote))),
    }
}

/// Maps a transport error. openraft retries a broken connection immediately, and backs off from an
/// unreachable member.
fn open_error(error: PeerError) -> OpenError {
    match error {
        PeerError::Disconnected | PeerError::TimedOut => {
            RPCError::Network(NetworkError::new(&error))
        }
        PeerError::UnknownPeer(_)
        | PeerError::Unreachable { .. }
        | PeerError::Refused(_)
        | PeerError::Unrecognised(_)
        | PeerError::TooLarge { .. }
        | PeerError::Failed(_)
        | PeerError::WrongReply
        | PeerError::Superseded
        | PeerError::SnapshotRead(_)
        | PeerError::Cancelled
        | PeerError::Stopped => RPCError::Unreachable(Unreachable::new(&error)),
    }
}

fn unreachable(reason: &str) -> OpenError {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

fn unexpected(reply: &Reply) -> OpenError {
    match reply {
        Reply::Failed(failed) => unreachable(&failed.0),
        Reply::Append(_)
        | Reply::Vote(_)
        | Reply::Transfer(_)
        | Reply::LeaderLost(_)
        | Reply::Confirm(_)
        | Reply::Call(_)
        | Reply::Snapshot(_) => unreachable("unexpected reply type"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use super::*;
    use crate::{
        PAYLOAD_BYTES_MAX,
        transport::{Identity, Options, PeerFilter, Refusal},
    };
    use orrery_net::Sockets;
    use orrery_raft_log::{FaultyFs, Log};
    use orrery_types::{ClusterId, Vote};

    struct AllowAll;

    impl PeerFilter for AllowAll {
        fn admit(&self, _: MemberId, _: u64) -> Result<(), Refusal> {
            Ok(())
        }

        fn on_refused(&self, _: MemberId, _: u64, _: &Refusal) {}
    }

    fn client(to: u64, lane: Lane) -> PeerClient {
        let identity =
            Identity { cluster: ClusterId(1), member: MemberId(1), incarnation: 1, group: 0 };
        let peers = Peers::new(Options {
            identity,
            network: Arc::new(Sockets),
            tls: None,
            filter: Arc::new(AllowAll),
            idle_timeout: Duration::from_secs(1),
            payload_bytes_max: PAYLOAD_BYTES_MAX,
            formats: Default::default(),
            seed: 1,
        });
        let tracer = EntryTraces::default();
        let (leader, timeout) = (watch::channel(None).1, Duration::from_secs(1));
        let options = orrery_raft_log::Options::new("log", 4096, 0);
        let (log, _) = Log::open(Arc::new(FaultyFs::new(1)), options).unwrap();
        let history = HistoryCheck::new(
            Default::default(),
            None,
            Default::default(),
            log.reader(),
            peers.clone(),
        );
        NetworkFactory::new(
            peers,
            leader,
            timeout,
            &OutgoingSnapshots::new(1),
            &tracer,
            &history,
            LocalReads::for_test(),
        )
        .client(to, lane)
    }

    /// openraft backs off inside its request stream, so the client must poll that stream.
    #[tokio::test]
    async fn unreachable_peer_consumes_one_request_per_attempt() {
        let mut client = client(2, Lane::Replication);
        let polled = Arc::new(AtomicUsize::new(0));
        let counter = polled.clone();
        let input = futures::stream::repeat_with(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            AppendEntriesRequest {
                vote: vote_to_open(Vote { term: 1, node: 1, committed: true }),
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            }
        });
        let option = RPCOption::new(Duration::from_secs(1));
        let replies: Vec<_> = client.stream_append(input, option).await.unwrap().collect().await;
        assert!(matches!(replies.as_slice(), [Err(RPCError::Unreachable(_))]), "{replies:?}");
        assert_eq!(polled.load(Ordering::Relaxed), 1);
    }
}
