//! Leadership transfers: choosing the target, starting one, and retrying one that is stuck.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;
use tracing::warn;

use crate::{ChangeError, Raft, matched};
use orrery_concurrency::watch;
use orrery_types::MemberId;

/// Maximum lag, in entries, of the target when a leadership transfer starts; under load it is never
/// zero. The entries are in flight, no new ones follow, and the target waits for them before it
/// campaigns.
const TRANSFER_LAG_MAX: u64 = 1024;

const POISONED: &str = "transfer lock poisoned";

/// Moves leadership to another voter.
#[derive(Clone, Copy)]
pub struct Transfers<'a> {
    raft: &'a Raft,
    state: &'a TransferState,
}

/// What this member knows about transfers.
pub(crate) struct TransferState {
    /// The latest term whose leader announced a transfer.
    transferred_term: AtomicU64,
    transfer: Mutex<Option<Transfer>>,
    /// The term and sender of the newest heartbeat, even if openraft has not handled it.
    heartbeat: watch::Sender<(u64, MemberId)>,
}

/// The last leadership transfer that this member started.
#[derive(Clone, Copy)]
struct Transfer {
    /// The term in which this member was the leader.
    term: u64,
    to: MemberId,
    at: Instant,
}

impl Default for TransferState {
    fn default() -> TransferState {
        TransferState {
            transferred_term: AtomicU64::new(0),
            transfer: Mutex::default(),
            heartbeat: watch::Sender::new((0, MemberId(0))),
        }
    }
}

impl Raft {
    /// Returns the handle to leadership transfers.
    pub fn transfers(&self) -> Transfers<'_> {
        Transfers { raft: self, state: &self.0.transfers }
    }
}

impl Transfers<'_> {
    /// Transfers leadership to voter `to` once it has caught up, and waits until it is the leader.
    ///
    /// # Errors
    /// Fails if `to` does not take over within `timeout`. The next election then decides the
    /// leader.
    pub async fn transfer_leader(self, to: MemberId, timeout: Duration) -> Result<(), ChangeError> {
        if self.raft.0.peers.connected(to).is_none() {
            return Err(ChangeError(format!("{to} is not connected")));
        }
        let deadline = Instant::now() + timeout;
        let term = self.raft.latest_term();
        self.wait_caught_up(to, deadline).await?;
        let transfer = {
            // Await first, so that cancellation cannot record a transfer that was never started.
            let raft = self.raft.acquire().await;
            self.record_transfer(to);
            raft.trigger().transfer_leader(to.0).await
        };
        transfer.map_err(|error| ChangeError(error.to_string()))?;
        match tokio::time::timeout_at(deadline, self.wait_for_successor(term)).await {
            Ok(Some(leader)) if leader == to => Ok(()),
            Ok(Some(_)) => Err(ChangeError(format!("another member took over instead of {to}"))),
            Ok(None) | Err(_) => Err(ChangeError(format!("{to} did not take over in time"))),
        }
    }

    /// Waits until voter `id` has all entries that exist now. A transfer must not start earlier,
    /// because it blocks writes. Newer entries arrive at about the same time as the transfer
    /// request.
    async fn wait_caught_up(self, id: MemberId, deadline: Instant) -> Result<(), ChangeError> {
        let target = self.raft.with_metrics(|metrics| metrics.last_log_index.unwrap_or(0));
        let synced = self.raft.wait_metrics(|metrics| {
            let last = metrics.last_log_index.unwrap_or(0);
            let matched = matched(metrics)?.get(&id).copied().flatten()?;
            (matched >= target && matched + TRANSFER_LAG_MAX >= last).then_some(())
        });
        match tokio::time::timeout_at(deadline, synced).await {
            Ok(Some(())) => Ok(()),
            Ok(None) | Err(_) => Err(ChangeError(format!("{id} did not catch up"))),
        }
    }

    /// Returns the best leadership transfer target: the connected non-witness voter with the
    /// longest log. Returns `None` if this member is not the leader or there is no such voter.
    pub fn transferee(self) -> Option<MemberId> {
        let voters = self.raft.membership().voters();
        let matched = self.raft.with_metrics(matched)?;
        let can_lead = |id: MemberId| {
            let votes = voters.contains(&id) && !self.raft.membership().is_witness(id);
            votes && id != self.raft.0.id && self.raft.0.peers.connected(id).is_some()
        };
        let others = matched.into_iter().filter(|(id, _)| can_lead(*id));
        others.max_by_key(|(_, matched)| *matched).map(|(id, _)| id)
    }

    /// Waits until this member is the leader and a data-bearing voter has caught up, apart from a
    /// few in-flight entries. Returns that voter, or `None` if Raft stops first.
    pub async fn wait_for_transferee(self) -> Option<MemberId> {
        self.raft
            .wait_metrics(|metrics| {
                let last = metrics.last_log_index.unwrap_or(0);
                let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
                let can_lead = |id: MemberId| {
                    let is_voter = voters.contains(&id.0) && !self.raft.membership().is_witness(id);
                    is_voter && id != self.raft.0.id && self.raft.0.peers.connected(id).is_some()
                };
                let is_near = |at: Option<u64>| at.is_some_and(|at| at + TRANSFER_LAG_MAX >= last);
                let mut eligible = matched(metrics)?;
                eligible.retain(|id, index| can_lead(*id) && is_near(*index));
                // Rotate by term, so that two witnesses unaware of each other's role do not pass
                // leadership back and forth forever.
                let pick =
                    usize::try_from(metrics.current_term).unwrap_or(0) % eligible.len().max(1);
                eligible.into_keys().nth(pick)
            })
            .await
    }

    /// Redirects a leadership transfer whose target has timed out or disconnected. Until another
    /// member takes over, this member does not serve as leader, and all members may have
    /// campaigning disabled.
    pub async fn retry_transfer(self) {
        let transfer = {
            let guard = self.state.transfer.lock();
            *guard.expect(POISONED)
        };
        let is_stalled = |transfer: &Transfer| {
            let is_down = self.raft.0.peers.connected(transfer.to).is_none();
            is_down || transfer.at.elapsed() >= self.raft.timing().election * 2
        };
        let Some(transfer) = transfer.filter(is_stalled) else { return };
        let is_leader = self.raft.with_metrics(|metrics| {
            metrics.current_term == transfer.term
                && metrics.current_leader == Some(self.raft.0.id.0)
        });
        // The metrics do not change while a stalled disk holds up the vote for the successor.
        if !is_leader || self.raft.latest_term() > transfer.term {
            return;
        }
        let voters = self.raft.membership().voters();
        let followers = self.raft.followers().unwrap_or_default().into_iter();
        let eligible = followers.filter(|(id, follower)| follower.connected && voters.contains(id));
        let next = eligible.min_by_key(|(id, follower)| {
            (*id == transfer.to, self.raft.membership().is_witness(*id), follower.lag, *id)
        });
        let Some((next, _)) = next else { return };
        warn!(from = %transfer.to, to = %next, "leadership transfer stalled; retrying");
        self.record_transfer(next);
        // Fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.raft.acquire().await.trigger().transfer_leader(next.0).await;
    }

    /// Records the start of a leadership transfer to `to`.
    fn record_transfer(self, to: MemberId) {
        let term = self.raft.with_metrics(|metrics| metrics.current_term);
        self.record_transferred_term(term);
        *self.state.transfer.lock().expect(POISONED) =
            Some(Transfer { term, to, at: Instant::now() });
    }

    /// Records that the leader of `term` has announced a leadership transfer.
    pub(crate) fn record_transferred_term(self, term: u64) {
        self.state.transferred_term.fetch_max(term, Ordering::Relaxed);
    }

    /// Returns the latest term whose leader announced a leadership transfer, or 0.
    pub fn transferred_term(self) -> u64 {
        self.state.transferred_term.load(Ordering::Relaxed)
    }

    /// Records the arrival of a heartbeat from the leader of `term`.
    pub(crate) fn record_heartbeat(self, term: u64, leader: MemberId) {
        let heartbeat = &self.state.heartbeat;
        if heartbeat.borrow().0 < term {
            heartbeat.send_replace((term, leader));
        }
    }

    /// Waits until another member leads after `term`, and returns it; `None` if Raft stops. A
    /// member that cannot save its vote never follows its successor, so its heartbeat must suffice.
    async fn wait_for_successor(self, term: u64) -> Option<MemberId> {
        let mut leadership = self.raft.leadership();
        let followed =
            leadership.wait_for(|state| state.leader.is_some_and(|id| id != self.raft.id()));
        let announced = async {
            let mut heartbeats = self.state.heartbeat.subscribe();
            let (_, leader) = *heartbeats.wait_for(|(latest, _)| *latest > term).await.ok()?;
            // The write that stalls may start after the heartbeat has arrived.
            loop {
                let batch = self.raft.0.log.pending_batch();
                tokio::time::sleep(self.raft.timing().election / 2).await;
                if batch.is_some() && self.raft.0.log.pending_batch() == batch {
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
}
