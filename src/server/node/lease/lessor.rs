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

use self::{timers::Timers, unapplied::Unapplied};
use crate::{
    lease::{self, ExpiryQueue, Lease, Pace},
    membership::Members,
    migration::Connections,
    node::lease::NOT_YET,
    raft::{ProposeError, Raft},
    state_machine::known_to_every_release,
};
use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest},
    },
    sync::watch,
    telemetry::METERS,
    types::LeaseId,
};

/// Maximum leases revoked per batch. The rest follow on the next tick.
const REVOKE_MAX: usize = 1000;

/// Interval between checks for due checkpoints, unless a renewal requests one sooner.
const TELLING_TURN: Duration = Duration::from_millis(100);

/// Tracks the remaining TTL of leases while this member is the leader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LeaseKeeper {
    raft: Raft,
    members: watch::Receiver<Arc<Members>>,
    connections: watch::Receiver<Arc<Connections>>,
    timers: Arc<Mutex<Option<Timers>>>,
    /// Wakes the checkpoint loop when a renewal is waiting for it.
    asked: Arc<Notify>,
    /// Signalled after each checkpoint attempt, successful or not.
    told: watch::Sender<()>,
    unapplied: Arc<tokio::sync::Mutex<Unapplied>>,
}

impl LeaseKeeper {
    pub(crate) fn new(
        raft: Raft,
        members: watch::Receiver<Arc<Members>>,
        connections: watch::Receiver<Arc<Connections>>,
    ) -> LeaseKeeper {
        let (timers, asked, told) = (Arc::default(), Arc::default(), watch::Sender::default());
        LeaseKeeper { raft, members, connections, timers, asked, told, unapplied: Arc::default() }
    }

    /// Applies lease table changes to the timers. Called by the apply thread in log order.
    pub(crate) fn applied(&self, changes: &[lease::Change], now: Instant) {
        changes.iter().for_each(count);
        let mut timers = self.lock();
        let Some(timers) = timers.as_mut() else { return };
        for change in changes {
            match change {
                lease::Change::Granted(lease) => timers.queue.grant(*lease, now.into_std()),
                lease::Change::Revoked(id) => timers.queue.forget(*id),
                lease::Change::Checkpointed(lease) => timers.queue.checkpointed(*lease),
            }
        }
    }

    /// Starts timers for all leases from their stored remaining TTL, on becoming leader. The caller
    /// must pause applying, or a concurrent change to the table would be lost.
    pub(crate) fn take_over(&self, term: u64, leases: Vec<Lease>, now: Instant) {
        let now = now.into_std();
        let mut timers = Timers::new(term, self.raft.timing().election, now);
        timers.queue.promote(&leases, now, timers.extension);
        *self.lock() = Some(timers);
    }

    /// Returns the term of the timers, if any.
    pub(crate) fn term(&self) -> Option<u64> {
        self.lock().as_ref().map(|timers| timers.term)
    }

    /// Flags interruptions of leadership and drops the timers of past terms. Runs until Raft stops.
    pub(crate) async fn watch_interruptions(&self) {
        let (id, mut leadership) = (self.raft.id(), self.raft.leadership());
        loop {
            if leadership.wait_for(|now| now.leader != Some(id)).await.is_err() {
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
            if leadership.wait_for(|now| now.leader == Some(id)).await.is_err() {
                return;
            }
        }
    }

    /// Calls `f` on the timers if this member is the leader in their term. Also returns `None`
    /// until a new leader has applied its predecessors' entries, and while a source cluster owns
    /// the leases.
    fn timers<T>(&self, look: impl FnOnce(&mut Timers, std::time::Instant) -> T) -> Option<T> {
        if !self.connections.borrow().standby.stage().takes_writes() {
            return None;
        }
        let now = Instant::now().into_std();
        let leadership = *self.raft.leadership().borrow();
        let leads_in = (leadership.leader == Some(self.raft.id())).then_some(leadership.term);
        let agreed = self.members.borrow().timing.map(|agreed| agreed.timing.election);
        let mut timers = self.lock();
        let timers = timers.as_mut()?.in_force(leads_in, now)?;
        // The next leader uses its own election timeout, which may be a shorter one that this
        // member has yet to adopt.
        timers.next_extension = agreed.map_or(timers.extension, |it| it.min(timers.extension));
        Some(look(timers, now))
    }

    /// Renews a lease and returns its TTL, or 0 if it is unknown or expired. Returns `None` if
    /// leadership cannot be confirmed.
    pub(crate) async fn renew(&self, id: i64) -> Option<i64> {
        loop {
            let mut told = self.told.subscribe();
            match self.renew_all(&[id]).await?[..] {
                [ttl_secs] if ttl_secs != NOT_YET => return Some(ttl_secs),
                _ => drop(timeout(TELLING_TURN, told.changed()).await),
            }
        }
    }

    /// Like `renew` for several leases, but returns [`NOT_YET`] for those that would have to wait.
    pub(crate) async fn renew_all(&self, ids: &[i64]) -> Option<Vec<i64>> {
        // A deposed leader must not give a lease more time than the new one does.
        let asked = Instant::now().into_std();
        let index = self.raft.read_index(None).await.ok()?;
        let applied = self.raft.applied();
        if applied.index() < index {
            // A lease must not expire while its renewal waits.
            self.timers(|timers, now| {
                let ids = ids.iter().filter_map(|id| LeaseId::from_wire(*id));
                for id in ids {
                    timers.queue.renew(id, now);
                }
            });
        }
        let unapplied = match applied.wait_unless_stalled(index).await.ok()? {
            true => None,
            false => {
                // Without timers, the index may refer to an uncommitted entry.
                self.timers(|_, _| ())?;
                let mut unapplied = self.unapplied.lock().await;
                unapplied.read_to(&self.raft, index).await.ok()?;
                Some(unapplied)
            }
        };
        let ttls: Vec<i64> = self.timers(|timers, now| {
            // Any leader elected since the request arrived extends every lease by at least this
            // much.
            let in_time = now.duration_since(asked) < timers.next_extension;
            let renew = |id: &i64| match LeaseId::from_wire(*id) {
                Some(id) => timers.answer(id, now, unapplied.as_deref()),
                None => 0,
            };
            in_time.then(|| ids.iter().map(renew).collect())
        })??;
        METERS.leases.renewed.inc_by(ttls.iter().filter(|ttl| **ttl > 0).count() as u64);
        if ttls.contains(&NOT_YET) {
            self.asked.notify_one();
        }
        Some(ttls)
    }

    /// Confirms leadership and applies all acknowledged entries, since a follower may have applied
    /// a grant first. Returns `None` on failure.
    async fn catch_up(&self) -> Option<()> {
        let index = self.raft.read_index(None).await.ok()?;
        self.raft.applied().wait(index).await.ok()
    }

    /// Returns the remaining and granted TTL. The outer `None` means that this member is not the
    /// leader.
    pub(crate) async fn time_to_live(&self, id: LeaseId) -> Option<Option<(i64, i64)>> {
        self.catch_up().await?;
        self.timers(|timers, now| timers.queue.time_to_live(id, now))
    }

    /// Returns all leases in order of expiry, or `None` if this member is not the leader.
    pub(crate) async fn by_deadline(&self) -> Option<Vec<LeaseId>> {
        self.catch_up().await?;
        self.timers(|timers, _| timers.queue.by_deadline().collect())
    }

    /// Revokes expired leases and returns the time until the next expiry. Returns `None` if there
    /// is none or revoking is not possible now.
    pub(crate) async fn revoke(&self) -> Option<Duration> {
        let due = self.timers(|timers, now| {
            let due: Vec<LeaseId> = timers.queue.due(now).take(REVOKE_MAX).collect();
            due.iter().for_each(|id| timers.queue.revoking(*id));
            due
        })?;
        if !due.is_empty() && !self.propose_revocations(&due).await {
            return None;
        }
        self.timers(|timers, now| {
            Some(timers.queue.next_deadline()?.saturating_duration_since(now))
        })?
    }

    /// Returns whether all revocations were committed and applied.
    async fn propose_revocations(&self, due: &[LeaseId]) -> bool {
        METERS.leases.expired.inc_by(due.len() as u64);
        let revocations = due
            .iter()
            .map(|id| encode(Operation::LeaseRevoke(LeaseRevokeRequest { id: id.get() })));
        // Never forwarded: a member that has lost leadership must not revoke.
        let fates = self.raft.propose(revocations.collect(), Vec::new()).await;
        let refused = due.iter().zip(&fates);
        let refused = refused.filter(|(_, fate)| **fate == Err(ProposeError::NotLeader));
        self.take_back(refused.map(|(id, _)| *id), ExpiryQueue::spared);
        fates.iter().all(Result::is_ok)
    }

    /// Commits one batch of due checkpoints, and returns whether to call again immediately. Must
    /// not run concurrently; see the module documentation.
    pub(crate) async fn tell(&self) -> bool {
        let applied = self.raft.applied().index();
        let news = self.timers(|timers, now| (timers.term, timers.news(now, applied)));
        let Some((term, news)) = news.filter(|(_, news)| !news.is_empty()) else { return false };
        let checkpoint =
            |(id, left): &(LeaseId, i64)| LeaseCheckpoint { id: id.get(), remaining_ttl: *left };
        let checkpoints = news.iter().map(checkpoint).collect();
        let command = encode(Operation::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }));
        let committed = self.raft.commit(term, command).await;
        match committed {
            Ok(index) => {
                // Commit suffices: the next leader applies the entry before it starts its timers.
                if let Some(timers) = self.lock().as_mut().filter(|timers| timers.term == term) {
                    timers.last_checkpoint = index;
                    let full = news.iter().filter(|(_, left)| *left == 0);
                    full.for_each(|(id, _)| timers.queue.full_time_committed(*id));
                }
                let _ = self.raft.applied().wait_unless_stalled(index).await;
            }
            Err(ProposeError::NotLeader) => {
                let checkpoints = news.iter().filter(|(_, left)| *left > 0);
                self.take_back(checkpoints.map(|(id, _)| *id), ExpiryQueue::untold);
            }
            Err(ProposeError::Unknown | ProposeError::Untold) => {}
        }
        self.told.send_replace(());
        committed.is_ok()
    }

    /// Waits until a checkpoint may be due.
    pub(crate) async fn until_asked(&self) {
        let _ = timeout(TELLING_TURN, self.asked.notified()).await;
    }

    /// Checkpoints all leases that are not being renewed, before this member gives up leadership.
    /// Returns when done or no longer possible.
    pub(crate) async fn tell_last(&self) {
        let mut told = self.told.subscribe();
        loop {
            let has_more = self.timers(|timers, now| {
                timers.pace = Pace::Last;
                timers.queue.has_news(now, (Pace::Last, timers.next_extension))
            });
            if has_more != Some(true) {
                return;
            }
            self.asked.notify_one();
            let _ = timeout(TELLING_TURN, told.changed()).await;
        }
    }

    /// Reverts the pending state of leases whose commands were not appended to any log.
    fn take_back(&self, ids: impl Iterator<Item = LeaseId>, forget: fn(&mut ExpiryQueue, LeaseId)) {
        if let Some(timers) = self.lock().as_mut() {
            ids.for_each(|id| forget(&mut timers.queue, id));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Timers>> {
        self.timers.lock().expect("lock is not poisoned")
    }
}

fn count(change: &lease::Change) {
    match change {
        lease::Change::Granted(lease) => {
            METERS.leases.granted.inc();
            #[expect(clippy::cast_precision_loss, reason = "at most 9,000,000,000")]
            METERS.leases.ttl.add(lease.ttl_secs as f64);
        }
        lease::Change::Revoked(_) => {
            METERS.leases.revoked.inc();
        }
        lease::Change::Checkpointed(_) => {}
    }
}

/// Encodes an internal command, which has no caller waiting for a reply.
fn encode(operation: Operation) -> Bytes {
    known_to_every_release(operation).encode_to_vec().into()
}
