//! Finds out whether this member's data is the cluster's history, before it can harm the cluster.
//!
//! Requests of a leader are checked by the rules in `divergence.rs`. A member that was reverted to
//! an earlier copy of its disk can't tell by itself, so members also remember, in memory, what they
//! have seen of each other. They exchange that on every new connection, and a candidate asks for no
//! vote before the exchange. So a reverted member neither gives nor gets the vote of a member that
//! has evidence against it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep};
use tracing::error;

use super::{
    Applied, PeerError, Peers,
    divergence::{self, Divergence},
    message::{AppendRequest, Failed},
};
use base::{
    log::Meter,
    proto::peer::{History, ProcessStart, Reply, Request, reply, request},
    sync::watch,
    types::{LogId, MemberId, Vote},
};

/// How long an exchange on a new connection may take.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a failed exchange is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Clones share everything.
#[derive(Clone)]
pub(crate) struct HistoryCheck(Arc<Shared>);

struct Shared {
    start: ProcessStart,
    /// The state's position when this process started. The log may not have it as committed.
    applied_at_start: Option<LogId>,
    applied: Applied,
    log: Meter,
    peers: Peers,
    /// One row for each member that this process has been connected to.
    seen: Mutex<BTreeMap<MemberId, Seen>>,
    divergence: watch::Sender<Option<Divergence>>,
    has_logged_other_origin: AtomicBool,
}

/// What this process knows of another member.
#[derive(Clone, Copy, Default)]
struct Seen {
    /// Its start with the highest number.
    start: Option<ProcessStart>,
    /// The last term in which this member led, and the highest committed index that the other one
    /// acknowledged then.
    acknowledged: (u64, u64),
    /// It has accepted this process. A copy that is started later must not displace this process.
    has_accepted: bool,
    /// When the connection was made on which this member last asked it.
    asked_on: Option<Instant>,
}

impl HistoryCheck {
    pub(super) fn new(
        start: ProcessStart,
        (applied_at_start, applied): (Option<LogId>, Applied),
        log: Meter,
        peers: Peers,
    ) -> HistoryCheck {
        let (seen, divergence, has_logged_other_origin) = Default::default();
        HistoryCheck(Arc::new(Shared {
            start,
            applied_at_start,
            applied,
            log,
            peers,
            seen,
            divergence,
            has_logged_other_origin,
        }))
    }

    /// Returns once this member is known to have diverged.
    pub(super) async fn divergence(&self) -> Divergence {
        let mut found = self.0.divergence.subscribe();
        let found = found.wait_for(Option::is_some).await.ok().and_then(|found| *found);
        found.expect("the sender lives as long as this handle")
    }

    /// Checks the entries of an append request or heartbeat before openraft gets them.
    ///
    /// # Errors
    /// This member has diverged.
    pub(super) fn append(&self, request: &AppendRequest) -> Result<(), Failed> {
        let entries = request.entries.iter().map(|entry| entry.id);
        self.leader(request.vote, request.prev.into_iter().chain(entries))
    }

    /// The same for any ascending entries of a leader's log.
    pub(super) fn leader(
        &self,
        vote: Vote,
        entries: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Failed> {
        self.report(divergence::of_leader(self.vote_and_commit(), vote, entries))
    }

    /// A heartbeat has conflicted with the log. It names the last entry that this member has
    /// acknowledged to that leader, and only a later leader could have removed that entry.
    pub(super) fn heartbeat_conflicted(&self, leader: Vote, missing: LogId) {
        let lost = Divergence::LostEntries { to: MemberId(leader.node), index: missing.index };
        // The leader gets the conflict as its answer.
        let _ = self.report(Some(lost));
    }

    /// Checks a request for a vote or pre-vote.
    ///
    /// # Errors
    /// This member has diverged, or the candidate was restored from another snapshot.
    pub(super) fn candidate(&self, vote: Vote, last: Option<LogId>) -> Result<(), Failed> {
        const OTHER_ORIGIN: &str = "refused to vote: this member was restored from a snapshot, and \
            the candidate from a different snapshot or from none";
        self.report(None)?;
        let (held, committed) = self.vote_and_commit();
        if !divergence::has_other_origin(committed, last) {
            return Ok(());
        }
        // An elected leader asks in this way where the log ends, before it sends any entry.
        if held == Some(Vote { committed: true, ..vote }) {
            return self.report(Some(Divergence::OtherSnapshot { leader: MemberId(vote.node) }));
        }
        if !self.0.has_logged_other_origin.swap(true, Ordering::Relaxed) {
            error!(candidate = %MemberId(vote.node), "{OTHER_ORIGIN}");
        }
        Err(Failed(OTHER_ORIGIN.to_owned()))
    }

    /// Records what a heartbeat of this member as leader says about a follower.
    pub(super) fn heartbeat_sent(&self, to: MemberId, heartbeat: &AppendRequest) {
        if let (Some(matching), Some(commit)) = (heartbeat.prev, heartbeat.commit) {
            let mut seen = self.seen();
            let acknowledged = &mut seen.entry(to).or_default().acknowledged;
            *acknowledged =
                (heartbeat.vote.term, matching.index.min(commit.index)).max(*acknowledged);
        }
    }

    /// Makes the exchange with a member, unless it was made on the present connection.
    ///
    /// # Errors
    /// The member did not answer, or this member has diverged.
    pub(super) async fn exchange(&self, with: MemberId, limit: Duration) -> Result<(), PeerError> {
        let connection = self.0.peers.connected(with);
        let asked_on = self.seen().get(&with).and_then(|seen| seen.asked_on);
        if connection.is_none() || asked_on != connection {
            let request = Request { request: Some(request::Request::History(self.evidence(with))) };
            match self.0.peers.call(with, request.encode_to_vec().into(), limit).await {
                Ok(answer) => match Reply::decode(answer).ok().and_then(|answer| answer.reply) {
                    Some(reply::Reply::History(history)) => self.receive(with, history),
                    _ => return Err(PeerError::WrongReply),
                },
                // An earlier release, which does not know the question.
                Err(PeerError::Failed(_)) => (),
                Err(error) => return Err(error),
            }
            let connection = connection.or_else(|| self.0.peers.connected(with));
            self.seen().entry(with).or_default().asked_on = connection;
        }
        self.report(None).map_err(PeerError::Failed)
    }

    /// The other side of [`HistoryCheck::exchange`].
    pub(crate) fn answer(&self, from: MemberId, history: History) -> History {
        let evidence = self.evidence(from);
        self.receive(from, history);
        evidence
    }

    /// Makes the exchange on every new connection. Never returns.
    pub(crate) async fn watch_connections(self) {
        loop {
            let connected = self.0.peers.connected_members().into_iter();
            let exchanges = join_all(connected.map(|id| self.exchange(id, EXCHANGE_TIMEOUT))).await;
            match exchanges.iter().all(Result::is_ok) {
                true => self.0.peers.next_connection().await,
                false => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// This process, and what it knows of that member.
    fn evidence(&self, about: MemberId) -> History {
        let seen = self.seen().get(&about).copied().unwrap_or_default();
        let vote = self.0.log.state().vote.filter(|vote| vote.node == about.0);
        History {
            start: Some(self.0.start),
            your_start: seen.start,
            your_term: vote.map_or(0, |vote| vote.term),
            your_index: seen.acknowledged.1,
            index_term: seen.acknowledged.0,
        }
    }

    fn receive(&self, from: MemberId, history: History) {
        let log = self.0.log.state();
        let last_index = log.last.map_or(0, |last| last.index).max(self.0.applied.index());
        let mut seen = self.seen();
        let seen = seen.entry(from).or_default();
        let (own, index, term) = (self.0.start, history.your_index, history.your_term);
        let is_later = |start: ProcessStart| {
            own.number > 0 && start.number >= own.number && start.run != own.run
        };
        // A later leader may have truncated the log for a snapshot that is not installed yet.
        let has_later_leader =
            log.vote.is_some_and(|vote| (vote.term, vote.node) > (history.index_term, from.0));
        let found = if index > last_index && !has_later_leader {
            Some(Divergence::LostEntries { to: from, index })
        } else if term > log.vote.map_or(0, |vote| vote.term) {
            // A candidate saves its own vote before it asks for others.
            Some(Divergence::LostVote { by: from, term })
        } else {
            let is_copy = !seen.has_accepted && history.your_start.is_some_and(is_later);
            is_copy.then_some(Divergence::EarlierCopy { by: from })
        };
        seen.has_accepted = self.report(found).is_ok();
        let highest = seen.start.map_or(0, |start| start.number);
        seen.start = history.start.filter(|start| start.number > highest).or(seen.start);
    }

    /// This member's vote, and the newest entry that it knows to be committed.
    fn vote_and_commit(&self) -> (Option<Vote>, Option<LogId>) {
        let log = self.0.log.state();
        let committed = [self.0.applied_at_start, log.purged, log.committed];
        (log.vote, committed.into_iter().flatten().max_by_key(|id| id.index))
    }

    /// Keeps the first divergence that is found, and fails from then on.
    fn report(&self, found: Option<Divergence>) -> Result<(), Failed> {
        if let Some(found) = found {
            self.0.divergence.send_modify(|known| *known = known.or(Some(found)));
        }
        let known = *self.0.divergence.borrow();
        known.map_or(Ok(()), |known| Err(Failed(known.to_string())))
    }

    fn seen(&self) -> MutexGuard<'_, BTreeMap<MemberId, Seen>> {
        self.0.seen.lock().expect("no code panics while it holds this lock")
    }
}
