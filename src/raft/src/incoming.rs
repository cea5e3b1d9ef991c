//! Passes Raft messages from peers to openraft.

use futures::{FutureExt, Stream, StreamExt, stream::BoxStream};
use openraft::{
    EntryPayload,
    raft::{AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest},
    type_config::alias::{SnapshotMetaOf, SnapshotOf},
};

use tracing::info;

use super::{
    Raft,
    apply::{SnapshotData, position_to_open},
    leadership::LeaderContact,
    log_store::LogStore,
    message::{self, AppendReply, RemoteError, TransferReply},
    snapshot::receiver::SnapshotReceiver,
    transport::IncomingSnapshot,
    type_config::{
        TypeConfig, decode_stored_membership, entry_to_open, log_id_from_open, log_id_to_open,
        vote_from_open, vote_to_open,
    },
};
use orrery_storage::{Position, Storage};
use orrery_telemetry::METRICS;
use orrery_types::MemberId;

/// Handles incoming Raft messages. Cheap to clone.
#[derive(Clone)]
pub struct RaftService {
    contact: LeaderContact,
    receiver: SnapshotReceiver,
    log: LogStore,
    raft: Raft,
}

impl RaftService {
    pub(crate) fn new(raft: Raft, contact: LeaderContact, storage: Storage, log: LogStore) -> Self {
        let receiver = SnapshotReceiver::new(storage, contact.clone());
        RaftService { contact, receiver, log, raft }
    }

    /// Fails a request that openraft's core has not handled when its sender has long given up. The
    /// core blocks while it saves a vote, and heartbeats would take all request slots of their
    /// connection, which health reports and diagnosis need too.
    pub(crate) async fn bounded<T>(
        &self,
        request: impl Future<Output = Result<T, RemoteError>>,
    ) -> Result<T, RemoteError> {
        let limit = self.raft.timing().election * 2;
        let result = tokio::time::timeout(limit, request).await;
        result.unwrap_or_else(|_| Err(failed("Raft did not handle the request in time")))
    }

    pub(crate) async fn vote(
        &self,
        request: message::VoteRequest,
    ) -> Result<message::VoteReply, RemoteError> {
        self.raft.history().check_candidate(request.vote, request.last)?;
        let raft = self.raft.acquire().await;
        // The wire format does not name the leader that authorized a transfer, so any transfer
        // overrides openraft's leader lease. That is safe because no read depends on that lease.
        let leadership_transfer_from = if request.leadership_transfer {
            Some(raft.with_raft_state(|state| *state.vote_ref()).await.map_err(failed)?)
        } else {
            None
        };
        let req = VoteRequest {
            vote: vote_to_open(request.vote),
            last_log_id: request.last.map(log_id_to_open),
            leadership_transfer_from,
        };
        let result = if request.pre_vote { raft.pre_vote(req).await } else { raft.vote(req).await };
        let reply = result.map_err(failed)?;
        if !reply.vote_granted {
            self.raft.elections().record_rejected_vote(request.last);
        } else if !request.pre_vote {
            drop(raft);
            self.raft.0.reads.outlast_promise().await;
        }
        Ok(message::VoteReply {
            vote: vote_from_open(&reply.vote),
            granted: reply.vote_granted,
            last: reply.last_log_id.as_ref().map(log_id_from_open),
        })
    }

    /// Handles a unary append request, which is normally a heartbeat.
    pub(crate) async fn append(
        &self,
        request: message::AppendRequest,
    ) -> Result<AppendReply, RemoteError> {
        self.raft.history().check_append(&request)?;
        self.raft.elections().record_contact(request.vote);
        self.raft.transfers().record_heartbeat(request.vote.term, MemberId(request.vote.node));
        let leader = request.vote;
        let request = append_to_open(request)?;
        let result = self.raft.acquire().await.append_entries(request).await;
        let reply = append_reply(result.map_err(failed)?);
        if let AppendReply::Conflict(prev) = reply {
            self.raft.history().on_heartbeat_conflict(leader, prev);
        }
        self.record_contact(&reply);
        Ok(reply)
    }

    /// Handles pipelined appends and replies in order. The stream ends at the first rejection.
    pub(crate) fn append_stream(
        &self,
        requests: impl Stream<Item = message::AppendRequest> + Send + 'static,
    ) -> BoxStream<'static, Result<AppendReply, RemoteError>> {
        // An undecodable request ends the stream, and the sender sees the connection close.
        let raft = self.raft.clone();
        let history = self.raft.history().clone();
        let requests = requests
            .take_while(move |request| std::future::ready(history.check_append(request).is_ok()))
            .inspect(move |request| raft.elections().record_contact(request.vote))
            .map(append_to_open)
            .take_while(|request| std::future::ready(request.is_ok()))
            .filter_map(|request| std::future::ready(request.ok()));
        let this = self.clone();
        let replies = async move {
            let raft = this.raft.acquire().await;
            // An instance being replaced finishes its pending requests; the leader opens a new
            // stream.
            let replies = raft.stream_append(requests.take_until(raft.replaced())).boxed();
            replies.map(move |reply| {
                let _guard = &raft;
                let reply = append_reply(reply.map_err(failed)?);
                this.record_contact(&reply);
                Ok(reply)
            })
        };
        replies.flatten_stream().boxed()
    }

    /// Records leader contact, unless the sender's vote was stale.
    fn record_contact(&self, reply: &AppendReply) {
        match reply {
            AppendReply::Accepted(_) | AppendReply::Conflict(_) => self.contact.record(),
            AppendReply::HigherVote(_) => (),
        }
    }

    pub(crate) async fn transfer(
        &self,
        request: message::TransferRequest,
    ) -> Result<TransferReply, RemoteError> {
        self.raft.transfers().record_transferred_term(request.from.term);
        self.raft.0.reads.release(request.from);
        let last = request.last.map(log_id_to_open);
        let req = TransferLeaderRequest::new(vote_to_open(request.from), request.to.0, last);
        let result = self.raft.acquire().await.handle_transfer_leader(req).await;
        Ok(match result.map_err(failed)? {
            Ok(()) => TransferReply::Accepted,
            Err(reason) => TransferReply::Rejected(reason.to_string()),
        })
    }

    pub(crate) async fn leader_lost(
        &self,
        request: message::LeaderLostRequest,
    ) -> message::LeaderLostReply {
        self.raft.elections().confirm_leader_lost(request).await
    }

    pub(crate) async fn confirm(&self, request: message::ConfirmRequest) -> message::ConfirmReply {
        self.raft.reads().confirm(request).await
    }

    /// Receives a snapshot alongside the current state, then installs it.
    pub(crate) async fn snapshot(
        &self,
        from: MemberId,
        transfer: IncomingSnapshot,
    ) -> Result<message::SnapshotReply, RemoteError> {
        self.contact.record();
        let _token = self.raft.0.snapshot_tasks.token();
        let timer = METRICS.snapshots.received.begin(from);
        let start = transfer.start.clone();
        self.raft.history().check_leader(start.vote, start.last)?;
        let membership = decode_stored_membership(start.meta).map_err(failed)?;
        let position = Position { applied: start.last, membership };
        let import = self.receiver.receive(from, transfer).await.map_err(RemoteError)?;
        let (last_log_id, last_membership) = position_to_open(position).map_err(failed)?;
        let snapshot = SnapshotOf::<TypeConfig, SnapshotData> {
            meta: SnapshotMetaOf::<TypeConfig> { last_log_id, last_membership },
            snapshot: SnapshotData::Incoming(import),
        };
        let raft = self.raft.acquire().await;
        self.log.reconfigured.notify_one();
        let result = raft.install_full_snapshot(vote_to_open(start.vote), snapshot).await;
        let reply = result.map_err(failed)?;
        // The leader treats the reply as an acknowledgement, even if the log covered the snapshot.
        self.log.flushed().await.map_err(failed)?;
        METRICS.snapshots.save_time.observe(timer.finish());
        info!(%from, index = start.last.map_or(0, |last| last.index), "installed a snapshot");
        Ok(message::SnapshotReply { vote: vote_from_open(&reply.vote) })
    }
}

fn append_to_open(
    request: message::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, RemoteError> {
    let entries = request.entries.into_iter().map(entry_to_open);
    let mut entries = entries.collect::<Result<Vec<_>, _>>().map_err(failed)?;
    for (position, trace) in request.traces {
        let entry = usize::try_from(position).ok().and_then(|i| entries.get_mut(i));
        if let Some(EntryPayload::Normal(command)) = entry.map(|entry| &mut entry.payload) {
            command.trace = Some(Box::new(trace));
        }
    }
    Ok(AppendEntriesRequest {
        vote: vote_to_open(request.vote),
        prev_log_id: request.prev.map(log_id_to_open),
        entries,
        leader_commit: request.commit.map(log_id_to_open),
    })
}

fn append_reply(result: AppendResult<TypeConfig>) -> AppendReply {
    match result {
        Ok(matching) => AppendReply::Accepted(matching.as_ref().map(log_id_from_open)),
        Err(AppendError::Conflict { log_id, hint: _ }) => {
            AppendReply::Conflict(log_id_from_open(&log_id))
        }
        Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(vote_from_open(&vote)),
    }
}

fn failed(error: impl ToString) -> RemoteError {
    RemoteError(error.to_string())
}
