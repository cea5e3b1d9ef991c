//! Which members stand for election, and which one the leader could hand over to.
//!
//! A member votes in any case: this is about which one leads, and safety does not depend on it.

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

/// Election timeouts for which a member tries to be elected when it is told to. Voters refuse for
/// one of them after they have lost their leader; a voter with more of the log always refuses.
const CAMPAIGN_TIMEOUTS: u32 = 2;

/// Heartbeats after which a member that has won its election is known to lead; each lasts at least
/// as long as the longest round trip.
const ELECTION_HEARTBEATS: u32 = 2;

const UNPOISONED: &str = "no code panics while it holds this lock";

/// What this member may do by itself, and what it has ordered.
pub(crate) struct Candidacy {
    campaigns: Arc<AtomicBool>,
    ordered: Mutex<Option<Order>>,
    refused: Mutex<Option<Refusal>>,
    pub(crate) witnesses: Witnesses,
}

/// The last order to take over.
#[derive(Clone, Copy)]
struct Order {
    /// The term in which this member led.
    term: u64,
    to: MemberId,
    at: Instant,
}

/// When this member first refused a vote since it last helped, and where the log of the last
/// candidate that it refused ends.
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

/// Another member, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Follower {
    pub(crate) connected: bool,
    /// Entries of the leader's log that it is not known to have.
    pub(crate) lag: u64,
}

impl Follower {
    /// Whether it could take over now.
    pub(crate) fn is_fit(self) -> bool {
        self.connected && self.lag <= CAUGHT_UP_WITHIN
    }
}

impl Raft {
    /// Says whether this member stands for election when there is no leader. It takes over in any
    /// case when the leader tells it to.
    pub(crate) fn let_campaign(&self, may: bool) {
        self.0.candidacy.campaigns.store(may, Ordering::Relaxed);
        self.0.runs.now().open.runtime_config().elect(may);
    }

    pub(crate) fn may_campaign(&self) -> bool {
        self.0.candidacy.campaigns.load(Ordering::Relaxed)
    }

    /// Stands for election, whether or not it may by itself; returns whether it leads then. It
    /// begins with pre-votes, so a working leader is left alone. A witness may have to lead first.
    pub(crate) async fn campaign(&self) -> bool {
        let deadline = Instant::now() + self.timing().election * CAMPAIGN_TIMEOUTS;
        let mut leadership = self.leadership();
        let stays = |leader: MemberId| !self.is_witness(leader);
        while Instant::now() < deadline && !self.is_stopped() {
            // An error is Raft's end, which is announced elsewhere.
            let _ = self.open().await.trigger().elect(true).await;
            // Voters that have only just lost their leader refuse at first.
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

    /// The other members; `None` when this member does not lead.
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

    /// Notes that this voter is told to take over.
    pub(crate) fn note_order(&self, to: MemberId) {
        let term = self.look(|metrics| metrics.current_term);
        *self.0.candidacy.ordered.lock().expect(UNPOISONED) =
            Some(Order { term, to, at: Instant::now() });
    }

    /// Tells another voter to take over if the one that was told to has not, or is gone. openraft
    /// never takes the order back: until another member takes over, this one does not act as the
    /// leader and can't stand for election either, and the others may not be allowed to.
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
        warn!(from = %order.to, to = %next, "a member has not taken leadership over: telling another");
        self.note_order(next);
        // An error is Raft's end, which is announced elsewhere.
        let _ = self.open().await.trigger().transfer_leader(next.0).await;
    }

    /// Notes that this member has refused its vote to a candidate whose log ends there.
    pub(crate) fn note_refusal(&self, last: Option<LogId>) {
        let mut refused = self.0.candidacy.refused.lock().expect(UNPOISONED);
        let at = refused.map_or_else(Instant::now, |refusal| refusal.at);
        *refused = Some(Refusal { last, at });
    }

    /// For a member that does not stand for election by itself, as a witness or because of its
    /// region: stands all the same after it has refused its vote to a candidate that lacks entries,
    /// if there is no leader and it can bring the candidate up to date. Otherwise no member might
    /// ever lead. It begins with pre-votes, so a working leader is left alone, and hands over
    /// afterwards.
    pub(crate) async fn help(&self) {
        let refused = {
            let patience = self.timing().heartbeat * ELECTION_HEARTBEATS;
            let mut refused = self.0.candidacy.refused.lock().expect(UNPOISONED);
            // The candidate may have had enough other votes: then it leads by now.
            refused.take_if(|refusal| refusal.at.elapsed() >= patience)
        };
        let Some(Refusal { last, .. }) = refused else { return };
        if self.may_campaign() || !self.is_voter() || self.0.leader.borrow().is_some() {
            return;
        }
        let index = |id: Option<LogId>| id.map(|id| id.index);
        // Without the entries the candidate needs a snapshot, and a witness has none to send.
        let can_help = !self.is_witness(self.id()) || self.purged() <= index(last);
        if self.last_entry() <= last || !can_help {
            return;
        }
        info!(
            entries_from = index(last).map_or(0, |index| index.saturating_add(1)),
            "a voter lacks entries that this member has: standing for election to send them"
        );
        // An error is Raft's end, which is announced elsewhere.
        let _ = self.open().await.trigger().elect(true).await;
    }
}
