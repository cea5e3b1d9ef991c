//! Detects that this member's data has diverged from the cluster's history, before it can harm the
//! cluster.
//!
//! Requests from a leader are checked with the rules in `divergence.rs`. A member whose disk was
//! reverted to an earlier copy cannot detect that locally, so members also keep in-memory evidence
//! about their peers. They exchange it on every new connection, and a candidate does so before it
//! requests a vote. A reverted member therefore neither votes for, nor gets a vote from, a member
//! with evidence against it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::error;

use super::{
    ApplyProgress, PeerError, Peers,
    divergence::{self, Divergence},
    message::{AppendRequest, RemoteError},
};
use orrery_concurrency::watch;
use orrery_proto::peer::{History, ProcessStart, reply, request};
use orrery_raft_log::LogReader;
use orrery_types::{LogId, MemberId, Vote};

/// Timeout for the exchange on a new connection.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before a failed exchange is retried.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The divergence detector of one member. Cheap to clone.
#[derive(Clone)]
pub struct HistoryCheck(Arc<Inner>);

struct Inner {
    start: ProcessStart,
    /// The applied position at process start, which may be ahead of the log's commit index.
    applied_at_start: Option<LogId>,
    applied: ApplyProgress,
    log: LogReader,
    peers: Peers,
    /// One entry per member that this process has been connected to.
    records: Mutex<BTreeMap<MemberId, PeerRecord>>,
    divergence: watch::Sender<Option<Divergence>>,
    has_logged_other_origin: AtomicBool,
}

/// This process's evidence about a peer.
#[derive(Clone, Copy, Default)]
struct PeerRecord {
    /// The peer's highest-numbered process start.
    start: Option<ProcessStart>,
    /// The last term in which this member was the leader, and the highest committed index that the
    /// peer acknowledged in it.
    acked: (u64, u64),
    /// The peer has accepted this process, so a copy started later must not displace it.
    has_accepted: bool,
    /// Start time of the connection on which this member last initiated an exchange.
    exchanged_on: Option<Instant>,
}

impl HistoryCheck {
    pub(super) fn new(
        start: ProcessStart,
        applied_at_start: Option<LogId>,
        applied: ApplyProgress,
        log: LogReader,
        peers: Peers,
    ) -> HistoryCheck {
        let (records, divergence, has_logged_other_origin) = Default::default();
        HistoryCheck(Arc::new(Inner {
            start,
            applied_at_start,
            applied,
            log,
            peers,
            records,
            divergence,
            has_logged_other_origin,
        }))
    }

    /// Waits until a divergence is detected.
    pub(super) async fn wait_diverged(&self) -> Divergence {
        let mut rx = self.0.divergence.subscribe();
        let divergence = rx.wait_for(Option::is_some).await.ok().and_then(|divergence| *divergence);
        divergence.expect("self holds the sender")
    }

    /// Checks an append request or heartbeat before it is passed to openraft.
    ///
    /// # Errors
    /// Fails if this member has diverged.
    pub(super) fn check_append(&self, request: &AppendRequest) -> Result<(), RemoteError> {
        let entries = request.entries.iter().map(|entry| entry.id);
        self.check_leader(request.vote, request.prev.into_iter().chain(entries))
    }

    /// Like [`HistoryCheck::check_append`], for any ascending log ids from a leader's log.
    pub(super) fn check_leader(
        &self,
        vote: Vote,
        entries: impl IntoIterator<Item = LogId>,
    ) -> Result<(), RemoteError> {
        self.report(divergence::check_leader(self.vote_and_commit(), vote, entries))
    }

    /// Reports a heartbeat that conflicts with the log. A heartbeat carries the last entry that
    /// this member acknowledged to that leader, which only a later leader could have truncated.
    pub(super) fn on_heartbeat_conflict(&self, leader: Vote, missing: LogId) {
        let lost = Divergence::LostEntries { to: MemberId(leader.node), index: missing.index };
        // Ignore the error: the leader gets the conflict as the response.
        let _ = self.report(Some(lost));
    }

    /// Checks a vote or pre-vote request.
    ///
    /// # Errors
    /// Fails if this member has diverged, or the candidate was restored from a different snapshot.
    pub(super) fn check_candidate(
        &self,
        vote: Vote,
        last: Option<LogId>,
    ) -> Result<(), RemoteError> {
        const OTHER_ORIGIN: &str = "refused to vote: this member was restored from a snapshot, and \
            the candidate from a different snapshot or from none";
        self.report(None)?;
        let (local, committed) = self.vote_and_commit();
        if !divergence::has_other_origin(committed, last) {
            return Ok(());
        }
        // An elected leader sends a vote request to find the end of the log before it replicates.
        if local == Some(Vote { committed: true, ..vote }) {
            return self.report(Some(Divergence::SnapshotMismatch { leader: MemberId(vote.node) }));
        }
        if !self.0.has_logged_other_origin.swap(true, Ordering::Relaxed) {
            error!(candidate = %MemberId(vote.node), "{OTHER_ORIGIN}");
        }
        Err(RemoteError(OTHER_ORIGIN.to_owned()))
    }

    /// Records the follower's match index from a heartbeat that this leader sends.
    pub(super) fn on_heartbeat_sent(&self, to: MemberId, heartbeat: &AppendRequest) {
        if let (Some(matching), Some(commit)) = (heartbeat.prev, heartbeat.commit) {
            let mut records = self.records();
            let acked = &mut records.entry(to).or_default().acked;
            *acked = (heartbeat.vote.term, matching.index.min(commit.index)).max(*acked);
        }
    }

    /// Exchanges evidence with `peer`, once per connection.
    ///
    /// # Errors
    /// Fails if the peer does not respond, or this member has diverged.
    pub(super) async fn exchange(
        &self,
        peer: MemberId,
        timeout: Duration,
    ) -> Result<(), PeerError> {
        let connection = self.0.peers.connected(peer);
        let exchanged_on = self.records().get(&peer).and_then(|record| record.exchanged_on);
        if connection.is_none() || exchanged_on != connection {
            let request = request::Request::History(self.evidence(peer));
            match self.0.peers.call_typed(peer, request, timeout).await {
                Ok(reply::Reply::History(history)) => self.receive(peer, history),
                Ok(_) => return Err(PeerError::WrongReply),
                Err(error) => return Err(error),
            }
            let connection = connection.or_else(|| self.0.peers.connected(peer));
            self.records().entry(peer).or_default().exchanged_on = connection;
        }
        self.report(None).map_err(PeerError::Failed)
    }

    /// The receiving side of [`HistoryCheck::exchange`].
    pub fn respond(&self, from: MemberId, history: History) -> History {
        let evidence = self.evidence(from);
        self.receive(from, history);
        evidence
    }

    /// Runs the exchange on every new connection. Never returns.
    pub async fn watch_connections(self) {
        loop {
            let connected = self.0.peers.connected_members().into_iter();
            let exchanges = join_all(connected.map(|id| self.exchange(id, EXCHANGE_TIMEOUT))).await;
            if exchanges.iter().all(Result::is_ok) {
                self.0.peers.next_connection().await
            } else {
                sleep(RETRY_DELAY).await
            }
        }
    }

    /// Builds the message that identifies this process and carries its evidence about `peer`.
    fn evidence(&self, peer: MemberId) -> History {
        let record = self.records().get(&peer).copied().unwrap_or_default();
        let vote = self.0.log.state().vote.filter(|vote| vote.node == peer.0);
        History {
            start: Some(self.0.start),
            your_start: record.start,
            your_term: vote.map_or(0, |vote| vote.term),
            your_index: record.acked.1,
            index_term: record.acked.0,
        }
    }

    fn receive(&self, from: MemberId, history: History) {
        let log = self.0.log.state();
        let last_index = log.last.map_or(0, |last| last.index).max(self.0.applied.index());
        let mut records = self.records();
        let record = records.entry(from).or_default();
        let own = self.0.start;
        let index = history.your_index;
        let term = history.your_term;
        let is_later = |start: ProcessStart| {
            own.number > 0 && start.number >= own.number && start.run != own.run
        };
        // A later leader may have truncated the log for a snapshot that is not installed yet.
        let has_later_leader =
            log.vote.is_some_and(|vote| (vote.term, vote.node) > (history.index_term, from.0));
        let divergence = if index > last_index && !has_later_leader {
            Some(Divergence::LostEntries { to: from, index })
        } else if term > log.vote.map_or(0, |vote| vote.term) {
            // A candidate persists its own vote before it requests votes.
            Some(Divergence::LostVote { by: from, term })
        } else {
            let is_copy = !record.has_accepted && history.your_start.is_some_and(is_later);
            is_copy.then_some(Divergence::StaleCopy { by: from })
        };
        record.has_accepted = self.report(divergence).is_ok();
        let highest = record.start.map_or(0, |start| start.number);
        record.start = history.start.filter(|start| start.number > highest).or(record.start);
    }

    /// Returns this member's vote and the last entry known to be committed.
    fn vote_and_commit(&self) -> (Option<Vote>, Option<LogId>) {
        let log = self.0.log.state();
        let committed = [self.0.applied_at_start, log.purged, log.committed];
        (log.vote, committed.into_iter().flatten().max_by_key(|id| id.index))
    }

    /// Latches the first divergence, and returns it as an error from then on.
    fn report(&self, divergence: Option<Divergence>) -> Result<(), RemoteError> {
        if let Some(divergence) = divergence {
            self.0.divergence.send_modify(|first| *first = first.or(Some(divergence)));
        }
        let first = *self.0.divergence.borrow();
        first.map_or(Ok(()), |first| Err(RemoteError(first.to_string())))
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<MemberId, PeerRecord>> {
        self.0.records.lock().expect("evidence lock poisoned")
    }
}
