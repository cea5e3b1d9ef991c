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
        AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};

use self::log_match::{Ballot, Search, is_same};
use super::{
    HistoryCheck,
    message::{
        self, AppendReply, ConfirmReply, ConfirmRequest, Reply, Request, TransferReply, VoteReply,
    },
    snapshot::outgoing::Pictures,
    traces::{Traced, Unanswered},
    transport::{PeerError, Peers},
    type_config::{
        TypeConfig, entry_from_open, log_id_from_open, log_id_to_open, vote_from_open, vote_to_open,
    },
};
use base::{
    sync::watch,
    telemetry::{METERS, traces},
    types::{MemberId, Vote},
};

type OpenError = RPCError<TypeConfig>;
type Replies<'s> = BoxStream<'s, Result<StreamAppendResult<TypeConfig>, OpenError>>;

/// Creates openraft's clients for other members.
#[derive(Clone)]
pub(crate) struct Outgoing {
    peers: Peers,
    /// The leader as reported by [`leadership`](super::leadership).
    leader: watch::Receiver<Option<MemberId>>,
    timeout: Duration,
    pictures: Pictures,
    traced: Traced,
    ballot: Ballot,
    history: HistoryCheck,
}

/// A client for one peer. Lives for as long as this member is a leader or candidate.
pub(crate) struct Way {
    shared: Outgoing,
    to: MemberId,
    lane: Lane,
    search: Search,
}

#[derive(Clone, Copy)]
enum Lane {
    /// Pipelined, ordered log entries.
    Replication,
    /// Heartbeats and votes, which must not queue behind entries.
    Urgent,
}

impl Outgoing {
    /// `timeout` applies to unary requests such as votes.
    pub(crate) fn new(
        peers: Peers,
        leader: watch::Receiver<Option<MemberId>>,
        timeout: Duration,
        (pictures, traced, history): (&Pictures, &Traced, &HistoryCheck),
    ) -> Outgoing {
        let (pictures, traced) = (pictures.clone(), traced.clone());
        let (ballot, history) = (Ballot::default(), history.clone());
        Outgoing { peers, leader, timeout, pictures, traced, ballot, history }
    }

    fn way(&self, to: u64, lane: Lane) -> Way {
        Way { shared: self.clone(), to: MemberId(to), lane, search: Search::default() }
    }
}

impl RaftNetworkFactory<TypeConfig> for Outgoing {
    type Network = Way;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Way {
        self.way(target, Lane::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &EmptyNode) -> Way {
        self.way(target, Lane::Urgent)
    }

    async fn new_snapshot_client(&mut self, target: u64, _: &EmptyNode) -> Way {
        self.way(target, Lane::Replication)
    }
}

impl Way {
    async fn ask(&self, request: Request) -> Result<Reply, OpenError> {
        let Outgoing { peers, timeout, .. } = &self.shared;
        peers.request(self.to, request, *timeout).await.map_err(open_error)
    }

    async fn ask_vote(&self, request: message::VoteRequest) -> Result<VoteReply, OpenError> {
        let Outgoing { history, timeout, .. } = &self.shared;
        history.exchange(self.to, *timeout).await.map_err(open_error)?;
        match self.ask(Request::Vote(request)).await? {
            Reply::Vote(reply) => {
                self.shared.ballot.answered(self.to, &reply);
                Ok(reply)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Determines the match point used to answer openraft's log probes locally, if possible. A peer
    /// without a recorded vote response (it was late, down or a learner) is queried for its last
    /// log id.
    async fn begin_search(&self, leader: Vote) -> Result<Search, OpenError> {
        let ballot = &self.shared.ballot;
        if ballot.common(leader, self.to).is_none()
            && let Some(question) = ballot.question(leader)
            && !is_same(self.ask_vote(question.clone()).await?.vote, leader)
        {
            // The peer does not know this leader yet. A heartbeat makes it follow.
            let (prev, entries, commit, traces) = (None, Vec::new(), None, Vec::new());
            let heartbeat = message::AppendRequest { vote: leader, prev, entries, commit, traces };
            self.ask(Request::Append(heartbeat)).await?;
            self.ask_vote(question).await?;
        }
        Ok(ballot.common(leader, self.to).map_or(Search::Over, Search::Answered))
    }
}

fn vote_request(request: &VoteRequest<TypeConfig>, pre_vote: bool) -> message::VoteRequest {
    message::VoteRequest {
        vote: vote_from_open(&request.vote),
        last: request.last_log_id.as_ref().map(log_id_from_open),
        pre_vote,
        leadership_transfer: request.leadership_transfer,
    }
}

fn vote_response(reply: VoteReply) -> VoteResponse<TypeConfig> {
    VoteResponse {
        vote: vote_to_open(reply.vote),
        vote_granted: reply.granted,
        last_log_id: reply.last.map(log_id_to_open),
    }
}

impl NetBackoff<TypeConfig> for Way {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetVote<TypeConfig> for Way {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, OpenError> {
        let request = vote_request(&request, false);
        self.shared.ballot.open(&request);
        self.ask_vote(request).await.map(vote_response)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, OpenError> {
        self.ask_vote(vote_request(&request, true)).await.map(vote_response)
    }
}

impl NetTransferLeader<TypeConfig> for Way {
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
        match self.ask(Request::Transfer(request)).await? {
            Reply::Transfer(TransferReply::Accepted) => Ok(Ok(())),
            // The reason is only for logs; openraft just needs an error.
            Reply::Transfer(TransferReply::Refused(reason)) => Err(unreachable(&reason)),
            other => Err(unexpected(&other)),
        }
    }
}

impl NetStreamAppend<TypeConfig> for Way {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<Replies<'s>, OpenError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        match self.lane {
            Lane::Urgent => ready(Ok(self.append_each(input))).boxed(),
            Lane::Replication => ready(Ok(self.append_pipelined(input))).boxed(),
        }
    }
}

impl Way {
    /// Sends requests one at a time. The output ends with the input, because openraft drains a
    /// heartbeat's response stream.
    fn append_each<'s>(
        &'s self,
        input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> Replies<'s> {
        input
            .then(move |request| async move {
                let answered = self.beat(append_request(request)).await;
                answered.inspect_err(|_| {
                    METERS.raft.heartbeat_failures.inc();
                })
            })
            .boxed()
    }

    /// Sends a heartbeat. A leader without a quorum only checks whether the peer still follows it:
    /// a real heartbeat would stop the peer from campaigning, and from reporting the loss of the
    /// leader to its clients.
    async fn beat(
        &self,
        beat: message::AppendRequest,
    ) -> Result<StreamAppendResult<TypeConfig>, OpenError> {
        self.shared.history.heartbeat_sent(self.to, &beat);
        let has_quorum = self.shared.leader.borrow().is_some();
        let question = Request::Confirm(ConfirmRequest { vote: beat.vote });
        if !has_quorum && self.ask(question).await? == Reply::Confirm(ConfirmReply { held: true }) {
            return Ok(Ok(beat.prev.map(log_id_to_open)));
        }
        match self.ask(Request::Append(beat)).await? {
            Reply::Append(reply) => Ok(append_result(reply)),
            other => Err(unexpected(&other)),
        }
    }

    /// Pipelines requests and yields the replies in order. The stream ends at the first error.
    ///
    /// Takes the first request before connecting, because openraft applies its backoff only while
    /// the input is polled. Failing earlier would busy-loop on every member that is down.
    fn append_pipelined<'s>(
        &'s mut self,
        mut input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    ) -> Replies<'s> {
        let opened = async move {
            let first = input.next().await?;
            if let Some(answer) = self.answer_search(&first).await.transpose() {
                return Some(once(ready(answer)).boxed());
            }
            let (sender, receiver) = match self.shared.peers.append_stream(self.to).await {
                Ok(halves) => halves,
                Err(error) => return Some(once(ready(Err(open_error(error)))).boxed()),
            };
            // The task exits once the receiver is gone, because sending then fails.
            let mut requests = once(ready(first)).chain(input);
            let (traced, to) = (self.shared.traced.clone(), self.to);
            let unanswered = Arc::new(Unanswered::default());
            let sent = unanswered.clone();
            let pump = AbortOnDrop(tokio::spawn(async move {
                while let Some(request) = requests.next().await {
                    let mut request = append_request(request);
                    add_traces(&mut request, to, &traced, &sent);
                    if sender.send(request).await.is_err() {
                        break;
                    }
                }
            }));
            let replies = receiver.map(move |reply| {
                let _ = &pump;
                if let Ok(AppendReply::Accepted(Some(matching))) = &reply {
                    unanswered.answered(matching.index);
                }
                reply.map(append_result).map_err(open_error)
            });
            Some(replies.boxed())
        };
        once(opened).filter_map(ready).flatten().boxed()
    }

    /// Answers a probe for the end of the follower's log locally, if the result is known.
    async fn answer_search(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<Option<StreamAppendResult<TypeConfig>>, OpenError> {
        if self.search == Search::NotBegun {
            self.search = self.begin_search(vote_from_open(&request.vote)).await?;
        }
        let prev = request.prev_log_id.as_ref().map(log_id_from_open);
        let last = request.entries.last().map(|entry| log_id_from_open(&entry.log_id)).or(prev);
        Ok(self.search.answer(prev, last).map(append_result))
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
    traced: &Traced,
    sent: &Unanswered,
) {
    for sending in traced.replicate(request.entries.iter().map(|entry| entry.id)) {
        request.traces.push((sending.position, sending.context));
        if !sending.span.is_none() {
            traces::set(&sending.span, "to", to.to_string());
            sent.sent(sending.id.index, sending.span);
        }
    }
}

fn append_result(reply: AppendReply) -> StreamAppendResult<TypeConfig> {
    match reply {
        AppendReply::Accepted(matching) => Ok(matching.map(log_id_to_open)),
        AppendReply::Conflict(id) => Err(StreamAppendError::Conflict(log_id_to_open(id))),
        AppendReply::HigherVote(vote) => Err(StreamAppendError::HigherVote(vote_to_open(vote))),
    }
}

/// Maps a transport error. openraft retries a broken connection immediately, and backs off from an
/// unreachable member.
fn open_error(error: PeerError) -> OpenError {
    match error {
        PeerError::Disconnected | PeerError::TimedOut => {
            RPCError::Network(NetworkError::new(&error))
        }
        PeerError::Unknown(_)
        | PeerError::Unreachable { .. }
        | PeerError::Refused(_)
        | PeerError::Unrecognised(_)
        | PeerError::TooLarge { .. }
        | PeerError::Failed(_)
        | PeerError::WrongReply
        | PeerError::Superseded
        | PeerError::Source(_)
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
        | Reply::Vacancy(_)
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
    use crate::raft::{
        PAYLOAD_BYTES_MAX,
        transport::{Gate, Identity, Options, Refusal},
    };
    use base::{
        log::{self, FaultyFiles, Log},
        network::Sockets,
        types::{ClusterId, Vote},
    };

    struct Everybody;

    impl Gate for Everybody {
        fn admit(&self, _: MemberId, _: u64) -> Result<(), Refusal> {
            Ok(())
        }

        fn refused(&self, _: MemberId, _: &Refusal) {}
    }

    fn way(to: u64, lane: Lane) -> Way {
        let identity =
            Identity { cluster: ClusterId(1), member: MemberId(1), incarnation: 1, group: 0 };
        let peers = Peers::new(Options {
            identity,
            network: Arc::new(Sockets),
            tls: None,
            gate: Arc::new(Everybody),
            dead_after: Duration::from_secs(1),
            payload_bytes_max: PAYLOAD_BYTES_MAX,
            formats: Default::default(),
            seed: 1,
        });
        let traced = Traced::default();
        let (leader, timeout) = (watch::channel(None).1, Duration::from_secs(1));
        let options =
            log::Options { dir: "log".into(), group: 0, segment_bytes: 4096, cache_bytes: 0 };
        let (log, _) = Log::open(Arc::new(FaultyFiles::new(1)), options).unwrap();
        let history =
            HistoryCheck::new(Default::default(), Default::default(), log.meter(), peers.clone());
        Outgoing::new(peers, leader, timeout, (&Pictures::new(1), &traced, &history)).way(to, lane)
    }

    /// openraft backs off inside its request stream, so the client must poll that stream.
    #[tokio::test]
    async fn a_member_that_is_down_costs_one_request_for_each_attempt() {
        let mut way = way(2, Lane::Replication);
        let taken = Arc::new(AtomicUsize::new(0));
        let counted = taken.clone();
        let input = futures::stream::repeat_with(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            AppendEntriesRequest {
                vote: vote_to_open(Vote { term: 1, node: 1, committed: true }),
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            }
        });
        let option = RPCOption::new(Duration::from_secs(1));
        let replies: Vec<_> = way.stream_append(input, option).await.unwrap().collect().await;
        assert!(matches!(replies.as_slice(), [Err(RPCError::Unreachable(_))]), "{replies:?}");
        assert_eq!(taken.load(Ordering::Relaxed), 1);
    }
}
