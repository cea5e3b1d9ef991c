//! Controls which members campaign, and retries stuck leadership transfers.
//!
//! Every voter always votes. This module only influences which member leads; safety does not depend
//! on it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use crate::{PROMOTE_LAG_MAX, Raft, matched, witness::Witnesses};
use orrery_concurrency::watch;
use orrery_types::{LogId, MemberId};

/// Duration of an explicit campaign, in election timeouts. Voters reject it for 1 timeout after
/// losing their leader, and a voter with a longer log always rejects it.
const CAMPAIGN_TIMEOUTS: u32 = 2;

/// Heartbeat intervals after which the winner of an election is known. Each interval is at least
/// the largest round-trip time.
pub(super) const ELECTION_HEARTBEATS: u32 = 2;

const POISONED: &str = "candidacy lock poisoned";

/// This member's campaign and leadership transfer state.
pub(crate) struct Candidacy {
    enabled: Arc<AtomicBool>,
    /// This member could not save its own vote, so it cannot win an election.
    is_log_stalled: AtomicBool,
    /// The latest term whose leader announced a transfer.
    transferred_term: AtomicU64,
    transfer: Mutex<Option<Transfer>>,
    /// The term and sender of the newest heartbeat, even if openraft has not handled it.
    heartbeat: watch::Sender<(u64, MemberId)>,
    rejected: Mutex<Option<RejectedVote>>,
    pub(crate) witnesses: Witnesses,
}

/// The last leadership transfer that this member started.
#[derive(Clone, Copy)]
struct Transfer {
    /// The term in which this member was the leader.
    term: u64,
    to: MemberId,
    at: Instant,
}

/// The last log id of the most recently rejected candidate, and the time of the first rejection
/// that [`Raft::campaign_if_needed`] has not handled yet.
#[derive(Clone, Copy)]
struct RejectedVote {
    last: Option<LogId>,
    at: Instant,
}

impl Candidacy {
    pub(crate) fn new(enabled: Arc<AtomicBool>) -> Candidacy {
        Candidacy {
            enabled,
            is_log_stalled: AtomicBool::new(false),
            transferred_term: AtomicU64::new(0),
            transfer: Mutex::default(),
            heartbeat: watch::Sender::new((0, MemberId(0))),
            rejected: Mutex::default(),
            witnesses: Witnesses::default(),
        }
    }
}

/// The leader's view of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Follower {
    pub connected: bool,
    /// Number of entries by which its match index trails the leader's log.
    pub lag: u64,
}

impl Follower {
    /// Returns whether the follower could take over leadership now.
    pub fn is_ready(self) -> bool {
        self.connected && self.lag <= PROMOTE_LAG_MAX
    }
}

impl Raft {
    /// Sets whether this member campaigns when there is no leader. It accepts a leadership transfer
    /// either way.
    pub fn set_may_campaign(&self, enabled: bool) {
        self.0.candidacy.enabled.store(enabled, Ordering::Relaxed);
        self.0.supervisor.current().raft.runtime_config().elect(enabled);
    }

    pub fn may_campaign(&self) -> bool {
        self.0.candidacy.enabled.load(Ordering::Relaxed)
    }

    /// Sets whether the log is stalled. This member then leaves fast elections to the others.
    pub fn set_log_stalled(&self, is_stalled: bool) {
        self.0.candidacy.is_log_stalled.store(is_stalled, Ordering::Relaxed);
    }

    pub(super) fn is_log_stalled(&self) -> bool {
        self.0.candidacy.is_log_stalled.load(Ordering::Relaxed)
    }

    /// Records that the leader of `term` has announced a leadership transfer.
    pub(crate) fn record_transferred_term(&self, term: u64) {
        self.0.candidacy.transferred_term.fetch_max(term, Ordering::Relaxed);
    }

    /// Returns the latest term whose leader announced a leadership transfer, or 0.
    pub fn transferred_term(&self) -> u64 {
        self.0.candidacy.transferred_term.load(Ordering::Relaxed)
    }

    /// Records the arrival of a heartbeat from the leader of `term`.
    pub(crate) fn record_heartbeat(&self, term: u64, leader: MemberId) {
        let heartbeat = &self.0.candidacy.heartbeat;
        if heartbeat.borrow().0 < term {
            heartbeat.send_replace((term, leader));
        }
    }

    /// Waits until another member leads after `term`, and returns it; `None` if Raft stops. A
    /// member that cannot save its vote never follows its successor, so its heartbeat must suffice.
    pub(crate) async fn wait_for_successor(&self, term: u64) -> Option<MemberId> {
        let mut leadership = self.leadership();
        let followed = leadership.wait_for(|state| state.leader.is_some_and(|id| id != self.id()));
        let announced = async {
            let mut heartbeats = self.0.candidacy.heartbeat.subscribe();
            let (_, leader) = *heartbeats.wait_for(|(latest, _)| *latest > term).await.ok()?;
            // The write that stalls may start after the heartbeat has arrived.
            loop {
                let batch = self.0.log.pending_batch();
                tokio::time::sleep(self.timing().election / 2).await;
                if batch.is_some() && self.0.log.pending_batch() == batch {
                    return Some(leader);
                }
            }
        };
        tokio::select! {
            biased;
            state = followed => state.ok()?.leader,
            Some(leader) = announced => Some(leader),
        }
    }

    /// Campaigns even if automatic campaigning is disabled, and returns whether this member became
    /// the leader. Pre-vote protects a healthy leader. A witness may have to lead briefly first.
    pub async fn campaign(&self) -> bool {
        let deadline = Instant::now() + self.timing().election * CAMPAIGN_TIMEOUTS;
        let mut leadership = self.leadership();
        let can_lead = |leader: MemberId| !self.is_witness(leader);
        while Instant::now() < deadline && !self.is_stopped() {
            // Fails only if Raft has stopped, which is reported elsewhere.
            let _ = self.acquire().await.trigger().elect(true).await;
            // Retry, because voters reject requests just after losing their leader.
            let wait =
                self.timing().heartbeat.min(deadline.saturating_duration_since(Instant::now()));
            let elected =
                timeout(wait, leadership.wait_for(|state| state.leader.is_some_and(can_lead)))
                    .await;
            if let Ok(Ok(state)) = elected {
                return state.leader == Some(self.id());
            }
        }
        false
    }

    /// Returns the state of all other members, or `None` if this member is not the leader.
    pub fn followers(&self) -> Option<BTreeMap<MemberId, Follower>> {
        let (last, matched) =
            self.with_metrics(|metrics| (metrics.last_log_index, matched(metrics)));
        let last = last.unwrap_or(0);
        let others = matched?.into_iter().filter(|(id, _)| *id != self.0.id);
        let follower = |(id, matched): (MemberId, Option<u64>)| {
            let connected = self.0.peers.connected(id).is_some();
            (id, Follower { connected, lag: last.saturating_sub(matched.unwrap_or(0)) })
        };
        Some(others.map(follower).collect())
    }

    /// Records the start of a leadership transfer to `to`.
    pub(crate) fn record_transfer(&self, to: MemberId) {
        let term = self.with_metrics(|metrics| metrics.current_term);
        self.record_transferred_term(term);
        *self.0.candidacy.transfer.lock().expect(POISONED) =
            Some(Transfer { term, to, at: Instant::now() });
    }

    /// Redirects a leadership transfer whose target has timed out or disconnected. Until another
    /// member takes over, this member does not serve as leader, and all members may have
    /// campaigning disabled.
    pub async fn retry_transfer(&self) {
        let transfer = {
            let guard = self.0.candidacy.transfer.lock();
            *guard.expect(POISONED)
        };
        let is_stalled = |transfer: &Transfer| {
            let is_down = self.0.peers.connected(transfer.to).is_none();
            is_down || transfer.at.elapsed() >= self.timing().election * 2
        };
        let Some(transfer) = transfer.filter(is_stalled) else { return };
        let is_leader = self.with_metrics(|metrics| {
            metrics.current_term == transfer.term && metrics.current_leader == Some(self.0.id.0)
        });
        // The metrics do not change while a stalled disk holds up the vote for the successor.
        if !is_leader || self.latest_term() > transfer.term {
            return;
        }
        let voters = self.voters();
        let followers = self.followers().unwrap_or_default().into_iter();
        let eligible = followers.filter(|(id, follower)| follower.connected && voters.contains(id));
        let next = eligible.min_by_key(|(id, follower)| {
            (*id == transfer.to, self.is_witness(*id), follower.lag, *id)
        });
        let Some((next, _)) = next else { return };
        warn!(from = %transfer.to, to = %next, "leadership transfer stalled; retrying");
        self.record_transfer(next);
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.acquire().await.trigger().transfer_leader(next.0).await;
    }

    /// Records a rejected vote request from a candidate whose log ends at `last`.
    pub(crate) fn record_rejected_vote(&self, last: Option<LogId>) {
        let mut rejected = self.0.candidacy.rejected.lock().expect(POISONED);
        let at = rejected.map_or_else(Instant::now, |vote| vote.at);
        *rejected = Some(RejectedVote { last, at });
    }

    /// Breaks an election deadlock on a member that normally does not campaign (a witness, or
    /// because of its region). If it has rejected a candidate with a stale log, there is no leader,
    /// and it can supply the missing entries, it campaigns; otherwise no member might ever win.
    /// Pre-vote protects a healthy leader, and leadership is transferred away afterwards.
    pub async fn campaign_if_needed(&self) {
        let rejected = {
            let delay = self.timing().heartbeat * ELECTION_HEARTBEATS;
            let mut rejected = self.0.candidacy.rejected.lock().expect(POISONED);
            // Wait first, in case the candidate wins without this vote.
            rejected.take_if(|vote| vote.at.elapsed() >= delay)
        };
        let Some(RejectedVote { last, .. }) = rejected else { return };
        if self.may_campaign() || !self.is_voter() || self.0.leader.borrow().is_some() {
            return;
        }
        let index = |id: Option<LogId>| id.map(|id| id.index);
        // If the entries are purged, the candidate needs a snapshot, which a witness cannot send.
        let can_replicate = !self.is_witness(self.id()) || self.purged() <= index(last);
        if self.last_entry() <= last || !can_replicate {
            return;
        }
        info!(
            entries_from = index(last).map_or(0, |index| index.saturating_add(1)),
            "campaigning to replicate entries that a voter lacks"
        );
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.acquire().await.trigger().elect(true).await;
    }
}
