//! Controls which members campaign.
//!
//! Every voter always votes. This module only influences which member leads; safety does not depend
//! on it.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use tokio::time::{Instant, timeout};
use tracing::info;

use crate::Elections;
use orrery_types::{LogId, MemberId};

/// Duration of an explicit campaign, in election timeouts. Voters reject it for 1 timeout after
/// losing their leader, and a voter with a longer log always rejects it.
const CAMPAIGN_TIMEOUTS: u32 = 2;

/// Heartbeat intervals after which the winner of an election is known. Each interval is at least
/// the largest round-trip time.
pub(super) const ELECTION_HEARTBEATS: u32 = 2;

const POISONED: &str = "candidacy lock poisoned";

/// This member's campaign state.
pub(crate) struct Candidacy {
    enabled: Arc<AtomicBool>,
    /// This member could not save its own vote, so it cannot win an election.
    is_log_stalled: AtomicBool,
    rejected: Mutex<Option<RejectedVote>>,
}

/// The last log id of the most recently rejected candidate, and the time of the first rejection
/// that [`Elections::campaign_if_needed`] has not handled yet.
#[derive(Clone, Copy)]
struct RejectedVote {
    last: Option<LogId>,
    at: Instant,
}

impl Candidacy {
    pub(crate) fn new(enabled: Arc<AtomicBool>) -> Candidacy {
        Candidacy { enabled, is_log_stalled: AtomicBool::new(false), rejected: Mutex::default() }
    }
}

impl Elections<'_> {
    /// Sets whether this member campaigns when there is no leader. It accepts a leadership transfer
    /// either way.
    pub fn set_may_campaign(self, enabled: bool) {
        self.state.candidacy.enabled.store(enabled, Ordering::Relaxed);
        self.raft.0.supervisor.current().raft.runtime_config().elect(enabled);
    }

    pub fn may_campaign(self) -> bool {
        self.state.candidacy.enabled.load(Ordering::Relaxed)
    }

    /// Sets whether the log is stalled. This member then leaves fast elections to the others.
    pub fn set_log_stalled(self, is_stalled: bool) {
        self.state.candidacy.is_log_stalled.store(is_stalled, Ordering::Relaxed);
    }

    pub(super) fn is_log_stalled(self) -> bool {
        self.state.candidacy.is_log_stalled.load(Ordering::Relaxed)
    }

    /// Campaigns even if automatic campaigning is disabled, and returns whether this member became
    /// the leader. Pre-vote protects a healthy leader. A witness may have to lead briefly first.
    pub async fn campaign(self) -> bool {
        let deadline = Instant::now() + self.raft.timing().election * CAMPAIGN_TIMEOUTS;
        let mut leadership = self.raft.leadership();
        let can_lead = |leader: MemberId| !self.raft.membership().is_witness(leader);
        while Instant::now() < deadline && !self.raft.is_stopped() {
            // Fails only if Raft has stopped, which is reported elsewhere.
            let _ = self.raft.acquire().await.trigger().elect(true).await;
            // Retry, because voters reject requests just after losing their leader.
            let wait = self
                .raft
                .timing()
                .heartbeat
                .min(deadline.saturating_duration_since(Instant::now()));
            let elected =
                timeout(wait, leadership.wait_for(|state| state.leader.is_some_and(can_lead)))
                    .await;
            if let Ok(Ok(state)) = elected {
                return state.leader == Some(self.raft.id());
            }
        }
        false
    }

    /// Records a rejected vote request from a candidate whose log ends at `last`.
    pub(crate) fn record_rejected_vote(self, last: Option<LogId>) {
        let mut rejected = self.state.candidacy.rejected.lock().expect(POISONED);
        let at = rejected.map_or_else(Instant::now, |vote| vote.at);
        *rejected = Some(RejectedVote { last, at });
    }

    /// Breaks an election deadlock on a member that normally does not campaign (a witness, or
    /// because of its region). If it has rejected a candidate with a stale log, there is no leader,
    /// and it can supply the missing entries, it campaigns; otherwise no member might ever win.
    /// Pre-vote protects a healthy leader, and leadership is transferred away afterwards.
    pub async fn campaign_if_needed(self) {
        let rejected = {
            let delay = self.raft.timing().heartbeat * ELECTION_HEARTBEATS;
            let mut rejected = self.state.candidacy.rejected.lock().expect(POISONED);
            // Wait first, in case the candidate wins without this vote.
            rejected.take_if(|vote| vote.at.elapsed() >= delay)
        };
        let Some(RejectedVote { last, .. }) = rejected else { return };
        if self.may_campaign()
            || !self.raft.membership().is_voter()
            || self.raft.0.leader.borrow().is_some()
        {
            return;
        }
        let index = |id: Option<LogId>| id.map(|id| id.index);
        // If the entries are purged, the candidate needs a snapshot, which a witness cannot send.
        let can_replicate = !self.raft.membership().is_witness(self.raft.id())
            || self.raft.retention().purged() <= index(last);
        if self.raft.last_entry() <= last || !can_replicate {
            return;
        }
        info!(
            entries_from = index(last).map_or(0, |index| index.saturating_add(1)),
            "campaigning to replicate entries that a voter lacks"
        );
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.raft.acquire().await.trigger().elect(true).await;
    }
}
