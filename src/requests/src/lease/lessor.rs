//! The lessor: tracks lease expiry on the leader, revokes expired leases, and checkpoints remaining
//! TTLs to the log so that they survive a leader change.
//!
//! A renewal is acknowledged only once no member holds a checkpoint with less than the full TTL.
//! Checkpoint commands are proposed one at a time, so that a checkpoint and the command that clears
//! it enter the log in the order in which they were decided.
//!
//! Renewals do not depend on the apply loop; see [`unapplied`].
//!
//! Deadlines use this process's monotonic clock and are never replicated. Other members know only
//! the granted TTL and the last checkpoint, so after a leader change a lease lives for its
//! checkpointed TTL plus one election timeout.

mod timers;
mod unapplied;

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use self::{timers::Timers, unapplied::UnappliedRevokes};
use crate::lease::TTL_DEFERRED;
use orrery_concurrency::watch;
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest},
};
use orrery_raft::{ProposeError, Raft};
use orrery_state_machine::baseline_command;
use orrery_tables::{
    lease::{self, Cadence, ExpiryQueue, Lease},
    membership::Members,
    migration::Connections,
};
use orrery_telemetry::METRICS;
use orrery_types::LeaseId;

/// Maximum interval between checks for expired leases; below the minimum lease TTL.
const LEASE_TICK: Duration = Duration::from_millis(100);

/// Interval between checks while this member tracks no lease; also below the minimum lease TTL.
const IDLE_TICK: Duration = Duration::from_millis(500);

/// Minimum interval between checks, so that leases expiring together are revoked in one batch.
const LEASE_TICK_MIN: Duration = Duration::from_millis(5);

/// Maximum leases revoked per batch. The rest follow on the next tick.
const REVOKE_MAX: usize = 1000;

/// Interval between checks for due checkpoints, unless a renewal requests one sooner.
const CHECKPOINT_POLL: Duration = Duration::from_millis(100);

/// Tracks the remaining TTL of leases while this member is the leader. Cheap to clone.
#[derive(Clone)]
pub struct Lessor {
    raft: Raft,
    members: watch::Receiver<Arc<Members>>,
    connections: watch::Receiver<Arc<Connections>>,
    timers: Arc<Mutex<Option<Timers>>>,
    /// Wakes the checkpoint loop when a renewal is waiting for it.
    wake: Arc<Notify>,
    /// Signalled after each checkpoint attempt, successful or not.
    done: watch::Sender<()>,
    unapplied: Arc<tokio::sync::Mutex<UnappliedRevokes>>,
}

impl Lessor {
    pub fn new(
        raft: Raft,
        members: watch::Receiver<Arc<Members>>,
        connections: watch::Receiver<Arc<Connections>>,
    ) -> Lessor {
        let timers = Arc::default();
        let wake = Arc::default();
        let done = watch::Sender::default();
        Lessor { raft, members, connections, timers, wake, done, unapplied: Arc::default() }
    }

    /// Applies lease table changes to the timers. Called by the applier in log order.
    pub fn on_apply(&self, changes: &[lease::Change], now: Instant) {
        changes.iter().for_each(record_metrics);
        let mut timers = self.lock();
        let Some(timers) = timers.as_mut() else { return };
        for change in changes {
            match change {
                lease::Change::Granted(lease) => timers.queue.grant(*lease, now.into_std()),
                lease::Change::Revoked(id) => timers.queue.remove(*id),
                lease::Change::Checkpointed(lease) => timers.queue.on_checkpoint(*lease),
            }
        }
    }

    /// Starts timers for all leases from their stored remaining TTL, on becoming leader. The caller
    /// must pause applying, or a concurrent change to the table would be lost.
    pub fn promote(&self, term: u64, leases: Vec<Lease>, now: Instant) {
        let now = now.into_std();
        let mut timers = Timers::new(term, self.raft.timing().election, now);
        timers.queue.promote(&leases, now, timers.extension);
        *self.lock() = Some(timers);
    }

    /// Returns the term of the timers, if any.
    pub fn term(&self) -> Option<u64> {
        self.lock().as_ref().map(|timers| timers.term)
    }

    /// Flags interruptions of leadership and drops the timers of past terms. Runs until Raft stops.
    pub(crate) async fn watch_interruptions(&self) {
        let id = self.raft.id();
        let mut leadership = self.raft.leadership();
        loop {
            if leadership.wait_for(|l| l.leader != Some(id)).await.is_err() {
                return;
            }
            {
                let mut timers = self.lock();
                let term = self.raft.leadership().borrow().term;
                match timers.as_mut() {
                    Some(timers) if timers.term >= term => timers.interrupted = true,
                    Some(_) | None => *timers = None,
                }
            }
            if leadership.wait_for(|l| l.leader == Some(id)).await.is_err() {
                return;
            }
        }
    }

    /// Calls `f` on the timers if this member is the leader in their term. Also returns `None`
    /// until a new leader has applied its predecessors' entries, and while a source cluster owns
    /// the leases.
    fn with_timers<T>(&self, f: impl FnOnce(&mut Timers, std::time::Instant) -> T) -> Option<T> {
        if !self.connections.borrow().standby.stage().accepts_writes() {
            return None;
        }
        let now = Instant::now().into_std();
        let leadership = *self.raft.leadership().borrow();
        let leader_term = (leadership.leader == Some(self.raft.id())).then_some(leadership.term);
        let agreed = self.members.borrow().timing.map(|agreed| agreed.timing.election);
        let mut timers = self.lock();
        let timers = timers.as_mut()?.active(leader_term, now)?;
        // The next leader uses its own election timeout, which may be a shorter one that this
        // member has yet to adopt.
        timers.next_extension = agreed.map_or(timers.extension, |t| t.min(timers.extension));
        Some(f(timers, now))
    }

    /// Renews a lease and returns its TTL, or 0 if it is unknown or expired. Returns `None` if
    /// leadership cannot be confirmed.
    pub async fn renew(&self, id: i64) -> Option<i64> {
        loop {
            let mut done = self.done.subscribe();
            match self.renew_all(&[id]).await?[..] {
                [ttl_secs] if ttl_secs != TTL_DEFERRED => return Some(ttl_secs),
                _ => drop(timeout(CHECKPOINT_POLL, done.changed()).await),
            }
        }
    }

    /// Like `renew` for several leases, but returns [`TTL_DEFERRED`] instead of waiting.
    pub async fn renew_all(&self, ids: &[i64]) -> Option<Vec<i64>> {
        // A deposed leader must not give a lease more time than the new one does.
        let start = Instant::now().into_std();
        let index = self.raft.reads().read_index(None).await.ok()?;
        let applied = self.raft.applied();
        if applied.index() < index {
            // A lease must not expire while its renewal waits.
            self.with_timers(|timers, now| {
                let ids = ids.iter().filter_map(|id| LeaseId::from_wire(*id));
                for id in ids {
                    timers.queue.renew(id, now);
                }
            });
        }
        let unapplied = if applied.wait_unless_stalled(index).await.ok()? {
            None
        } else {
            // Without timers, the index may refer to an uncommitted entry.
            self.with_timers(|_, _| ())?;
            let mut unapplied = self.unapplied.lock().await;
            unapplied.read_to(&self.raft, index).await.ok()?;
            Some(unapplied)
        };
        let ttls: Vec<i64> = self.with_timers(|timers, now| {
            // Any leader elected since the request arrived extends every lease by at least this
            // much.
            let in_time = now.duration_since(start) < timers.next_extension;
            let renew = |id: &i64| match LeaseId::from_wire(*id) {
                Some(id) => timers.handle_renew(id, now, unapplied.as_deref()),
                None => 0,
            };
            in_time.then(|| ids.iter().map(renew).collect())
        })??;
        METRICS.leases.renewed.inc_by(ttls.iter().filter(|ttl| **ttl > 0).count() as u64);
        if ttls.contains(&TTL_DEFERRED) {
            self.wake.notify_one();
        }
        Some(ttls)
    }

    /// Confirms leadership and applies all acknowledged entries, since a follower may have applied
    /// a grant first. Returns `None` on failure.
    async fn catch_up(&self) -> Option<()> {
        let index = self.raft.reads().read_index(None).await.ok()?;
        self.raft.applied().wait(index).await.ok()
    }

    /// Returns the remaining and granted TTL. The outer `None` means that this member is not the
    /// leader.
    pub async fn time_to_live(&self, id: LeaseId) -> Option<Option<(i64, i64)>> {
        self.catch_up().await?;
        self.with_timers(|timers, now| timers.queue.time_to_live(id, now))
    }

    /// Returns all leases in order of expiry, or `None` if this member is not the leader.
    pub async fn by_deadline(&self) -> Option<Vec<LeaseId>> {
        self.catch_up().await?;
        self.with_timers(|timers, _| timers.queue.by_deadline().collect())
    }

    /// Revokes expired leases and returns the time until the next expiry. Returns `None` if there
    /// is none or revoking is not possible now.
    pub(crate) async fn revoke_expired(&self) -> Option<Duration> {
        let due = self.with_timers(|timers, now| {
            let due: Vec<LeaseId> = timers.queue.due(now).take(REVOKE_MAX).collect();
            due.iter().for_each(|id| timers.queue.begin_revoke(*id));
            due
        })?;
        if !due.is_empty() && !self.propose_revocations(&due).await {
            return None;
        }
        self.with_timers(|timers, now| {
            Some(timers.queue.next_deadline()?.saturating_duration_since(now))
        })?
    }

    /// Returns whether all revocations were committed and applied.
    async fn propose_revocations(&self, due: &[LeaseId]) -> bool {
        METRICS.leases.expired.inc_by(due.len() as u64);
        let requests = due.iter().map(|id| LeaseRevokeRequest { id: id.get() });
        let revocations = requests.map(Operation::LeaseRevoke).map(encode);
        // Never forwarded: a member that has lost leadership must not revoke.
        let outcomes = self.raft.proposals().propose(revocations.collect(), Vec::new()).await;
        let rejected = due.iter().zip(&outcomes);
        let rejected = rejected.filter(|(_, res)| **res == Err(ProposeError::NotLeader));
        self.revert(rejected.map(|(id, _)| *id), ExpiryQueue::abort_revoke);
        outcomes.iter().all(Result::is_ok)
    }

    /// Commits one batch of due checkpoints, and returns whether to call again immediately. Must
    /// not run concurrently; see the module documentation.
    pub(crate) async fn checkpoint(&self) -> bool {
        let applied = self.raft.applied().index();
        let batch = self.with_timers(|timers, now| (timers.term, timers.next_batch(now, applied)));
        let Some((term, batch)) = batch.filter(|(_, batch)| !batch.is_empty()) else {
            return false;
        };
        let checkpoint =
            |(id, ttl): &(LeaseId, i64)| LeaseCheckpoint { id: id.get(), remaining_ttl: *ttl };
        let checkpoints = batch.iter().map(checkpoint).collect();
        let command = encode(Operation::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }));
        let committed = self.raft.proposals().commit(term, command).await;
        match committed {
            Ok(index) => {
                // Commit suffices: the next leader applies the entry before it starts its timers.
                if let Some(timers) = self.lock().as_mut().filter(|timers| timers.term == term) {
                    timers.last_checkpoint = index;
                    let full = batch.iter().filter(|(_, ttl)| *ttl == 0);
                    full.for_each(|(id, _)| timers.queue.clear_checkpoint(*id));
                }
                let _ = self.raft.applied().wait_unless_stalled(index).await;
            }
            Err(ProposeError::NotLeader) => {
                let checkpoints = batch.iter().filter(|(_, ttl)| *ttl > 0);
                self.revert(checkpoints.map(|(id, _)| *id), ExpiryQueue::abort_checkpoint);
            }
            Err(ProposeError::Unknown | ProposeError::Restarted) => {}
        }
        self.done.send_replace(());
        committed.is_ok()
    }

    /// Waits until a checkpoint may be due.
    pub(crate) async fn wait_checkpoint_due(&self) {
        let _ =
            tokio::time::timeout_at(self.next_tick(CHECKPOINT_POLL), self.wake.notified()).await;
    }

    /// Returns the time of the next periodic check, which is `interval` apart if there are leases.
    fn next_tick(&self, interval: Duration) -> Instant {
        let has_leases = self.lock().as_ref().is_some_and(|t| t.queue.next_deadline().is_some());
        self.raft.ticks().after(Instant::now(), if has_leases { interval } else { IDLE_TICK })
    }

    /// Checkpoints all leases that are not being renewed, before this member gives up leadership.
    /// Returns when done or no longer possible.
    pub async fn final_checkpoint(&self) {
        let mut done = self.done.subscribe();
        loop {
            let has_more = self.with_timers(|timers, now| {
                timers.cadence = Cadence::Final;
                timers.queue.checkpoints_pending(now, Cadence::Final, timers.next_extension)
            });
            if has_more != Some(true) {
                return;
            }
            self.wake.notify_one();
            let _ = timeout(CHECKPOINT_POLL, done.changed()).await;
        }
    }

    /// Reverts the pending state of leases whose commands were not appended to any log.
    fn revert(&self, ids: impl Iterator<Item = LeaseId>, undo: fn(&mut ExpiryQueue, LeaseId)) {
        if let Some(timers) = self.lock().as_mut() {
            ids.for_each(|id| undo(&mut timers.queue, id));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Timers>> {
        self.timers.lock().expect("lock is not poisoned")
    }
}

fn record_metrics(change: &lease::Change) {
    match change {
        lease::Change::Granted(lease) => {
            METRICS.leases.granted.inc();
            #[expect(clippy::cast_precision_loss, reason = "at most 9,000,000,000")]
            METRICS.leases.ttl.add(lease.ttl_secs as f64);
        }
        lease::Change::Revoked(_) => {
            METRICS.leases.revoked.inc();
        }
        lease::Change::Checkpointed(_) => {}
    }
}

/// Encodes an internal command, which has no caller waiting for a reply.
fn encode(operation: Operation) -> Bytes {
    baseline_command(operation).encode_to_vec().into()
}

/// Revokes expired leases and checkpoints the rest while this member is the leader.
pub async fn run(lessor: Lessor, raft: Raft) {
    let revoke_loop = async {
        while !raft.is_stopped() {
            let next = lessor.revoke_expired().await.unwrap_or(IDLE_TICK);
            if !next.is_zero() {
                let expiry = Instant::now() + next.clamp(LEASE_TICK_MIN, IDLE_TICK);
                tokio::time::sleep_until(expiry.min(lessor.next_tick(LEASE_TICK))).await;
            }
        }
    };
    let checkpoint_loop = async {
        while !raft.is_stopped() {
            if !lessor.checkpoint().await {
                lessor.wait_checkpoint_due().await;
            }
        }
    };
    // Run concurrently, because a proposal blocks for as long as there is no quorum.
    tokio::join!(revoke_loop, checkpoint_loop, lessor.watch_interruptions());
}
