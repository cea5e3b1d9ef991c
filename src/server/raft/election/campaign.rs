//! Controls which members campaign, and retries stuck leadership transfers.
//!
//! Every voter always votes. This module only influences which member leads; safety does not depend
//! on it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use crate::raft::{CAUGHT_UP_WITHIN, Raft, matched, witness::Witnesses};
use base::types::{LogId, MemberId};

/// Duration of an explicit campaign, in election timeouts. Voters reject it for 1 timeout after
/// losing their leader, and a voter with a longer log always rejects it.
const CAMPAIGN_TIMEOUTS: u32 = 2;

/// Heartbeat intervals after which the winner of an election is known. Each interval is at least
/// the largest round-trip time.
const ELECTION_HEARTBEATS: u32 = 2;

const UNPOISONED: &str = "candidacy lock poisoned";

/// This member's campaign and leadership transfer state.
pub(crate) struct Candidacy {
    campaigns: Arc<AtomicBool>,
    ordered: Mutex<Option<Order>>,
    refused: Mutex<Option<Refusal>>,
    pub(crate) witnesses: Witnesses,
}

/// The last leadership transfer that this member started.
#[derive(Clone, Copy)]
struct Order {
    /// The term in which this member was the leader.
    term: u64,
    to: MemberId,
    at: Instant,
}

/// The last log id of the most recently rejected candidate, and the time of the first rejection
/// that [`Raft::campaign_if_needed`] has not handled yet.
#[derive(Clone, Copy)]
struct Refusal {
    last: Option<LogId>,
    at: Instant,
}

impl Candidacy {
    pub(crate) fn new(campaigns: Arc<AtomicBool>) -> Candidacy {
        Candidacy {
            campaigns,
            ordered: Mutex::default(),
            refused: Mutex::default(),
            witnesses: Witnesses::default(),
        }
    }
}

/// The leader's view of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Follower {
    pub(crate) connected: bool,
    /// Number of entries by which its match index trails the leader's log.
    pub(crate) lag: u64,
}

impl Follower {
    /// Returns whether the follower could take over leadership now.
    pub(crate) fn is_fit(self) -> bool {
        self.connected && self.lag <= CAUGHT_UP_WITHIN
    }
}

impl Raft {
    /// Sets whether this member campaigns when there is no leader. It accepts a leadership transfer
    /// either way.
    pub(crate) fn let_campaign(&self, may: bool) {
        self.0.candidacy.campaigns.store(may, Ordering::Relaxed);
        self.0.runs.now().open.runtime_config().elect(may);
    }

    pub(crate) fn may_campaign(&self) -> bool {
        self.0.candidacy.campaigns.load(Ordering::Relaxed)
    }

    /// Campaigns even if automatic campaigning is disabled, and returns whether this member became
    /// the leader. Pre-vote protects a healthy leader. A witness may have to lead briefly first.
    pub(crate) async fn campaign(&self) -> bool {
        let deadline = Instant::now() + self.timing().election * CAMPAIGN_TIMEOUTS;
        let mut leadership = self.leadership();
        let stays = |leader: MemberId| !self.is_witness(leader);
        while Instant::now() < deadline && !self.is_stopped() {
            // Fails only if Raft has stopped, which is reported elsewhere.
            let _ = self.open().await.trigger().elect(true).await;
            // Retry, because voters reject requests just after losing their leader.
            let turn =
                self.timing().heartbeat.min(deadline.saturating_duration_since(Instant::now()));
            let decided =
                timeout(turn, leadership.wait_for(|now| now.leader.is_some_and(stays))).await;
            if let Ok(Ok(now)) = decided {
                return now.leader == Some(self.id());
            }
        }
        false
    }

    /// Returns the state of all other members, or `None` if this member is not the leader.
    pub(crate) fn followers(&self) -> Option<BTreeMap<MemberId, Follower>> {
        let (last, matched) = self.look(|metrics| (metrics.last_log_index, matched(metrics)));
        let last = last.unwrap_or(0);
        let others = matched?.into_iter().filter(|(id, _)| *id != self.0.id);
        let follower = |(id, matched): (MemberId, Option<u64>)| {
            let connected = self.0.peers.connected(id).is_some();
            (id, Follower { connected, lag: last.saturating_sub(matched.unwrap_or(0)) })
        };
        Some(others.map(follower).collect())
    }

    /// Records the start of a leadership transfer to `to`.
    pub(crate) fn note_order(&self, to: MemberId) {
        let term = self.look(|metrics| metrics.current_term);
        *self.0.candidacy.ordered.lock().expect(UNPOISONED) =
            Some(Order { term, to, at: Instant::now() });
    }

    /// Redirects a leadership transfer whose target has timed out or disconnected. openraft never
    /// aborts a transfer: until another member takes over, this member neither serves as leader nor
    /// campaigns, and the others may have campaigning disabled.
    pub(crate) async fn order_again(&self) {
        let order = {
            let ordered = self.0.candidacy.ordered.lock();
            *ordered.expect(UNPOISONED)
        };
        let is_void = |order: &Order| {
            let is_gone = self.0.peers.connected(order.to).is_none();
            is_gone || order.at.elapsed() >= self.timing().election * 2
        };
        let Some(order) = order.filter(is_void) else { return };
        let leads_still = self.look(|metrics| {
            metrics.current_term == order.term && metrics.current_leader == Some(self.0.id.0)
        });
        if !leads_still {
            return;
        }
        let voters = self.voters();
        let followers = self.followers().unwrap_or_default().into_iter();
        let can = followers.filter(|(id, follower)| follower.connected && voters.contains(id));
        let next = can.min_by_key(|(id, follower)| {
            (*id == order.to, self.is_witness(*id), follower.lag, *id)
        });
        let Some((next, _)) = next else { return };
        warn!(from = %order.to, to = %next, "leadership transfer stalled; retrying");
        self.note_order(next);
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.open().await.trigger().transfer_leader(next.0).await;
    }

    /// Records a rejected vote request from a candidate whose log ends at `last`.
    pub(crate) fn note_refusal(&self, last: Option<LogId>) {
        let mut refused = self.0.candidacy.refused.lock().expect(UNPOISONED);
        let at = refused.map_or_else(Instant::now, |refusal| refusal.at);
        *refused = Some(Refusal { last, at });
    }

    /// Breaks an election deadlock on a member that normally does not campaign (a witness, or
    /// because of its region). If it has rejected a candidate with a stale log, there is no leader,
    /// and it can supply the missing entries, it campaigns; otherwise no member might ever win.
    /// Pre-vote protects a healthy leader, and leadership is transferred away afterwards.
    pub(crate) async fn help(&self) {
        let refused = {
            let patience = self.timing().heartbeat * ELECTION_HEARTBEATS;
            let mut refused = self.0.candidacy.refused.lock().expect(UNPOISONED);
            // Wait first, in case the candidate wins without this vote.
            refused.take_if(|refusal| refusal.at.elapsed() >= patience)
        };
        let Some(Refusal { last, .. }) = refused else { return };
        if self.may_campaign() || !self.is_voter() || self.0.leader.borrow().is_some() {
            return;
        }
        let index = |id: Option<LogId>| id.map(|id| id.index);
        // If the entries are purged, the candidate needs a snapshot, which a witness cannot send.
        let can_help = !self.is_witness(self.id()) || self.purged() <= index(last);
        if self.last_entry() <= last || !can_help {
            return;
        }
        info!(
            entries_from = index(last).map_or(0, |index| index.saturating_add(1)),
            "campaigning to replicate entries that a voter lacks"
        );
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.open().await.trigger().elect(true).await;
    }
}
