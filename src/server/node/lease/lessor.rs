//! The leader's part of leases: how much time each has left, revoking what has run out, and writing
//! the remaining time into the log so that it outlives the leader.
//!
//! A renewal is answered only once no member believes that less than the full time is left. What
//! members believe changes by one command at a time, so that a checkpoint and the command that
//! takes it back stand in the log in the order in which they were decided.
//!
//! Renewals do not depend on applying: see [`unapplied`].
//!
//! Deadlines are in this process's monotonic time and never leave it. Other members know the
//! granted time and the last checkpoint, so after a change of leader a lease lives as long as its
//! last checkpoint said, and one election timeout longer.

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

/// Leases revoked with one batch of proposals; the rest follows at the next turn.
const REVOKE_MAX: usize = 1000;

/// How often to check whether there is something to tell when no renewal asks for it.
const TELLING_TURN: Duration = Duration::from_millis(100);

/// Knows the time that leases have left while this member leads. Clones share it.
#[derive(Clone)]
pub(crate) struct LeaseKeeper {
    raft: Raft,
    members: watch::Receiver<Arc<Members>>,
    connections: watch::Receiver<Arc<Connections>>,
    timers: Arc<Mutex<Option<Timers>>>,
    /// A renewal waits for other members to be told.
    asked: Arc<Notify>,
    /// Changes each time that they have been told, or can't be.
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

    /// Told by the apply thread what happened to the lease table, in order.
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

    /// This member leads: takes over all leases of the table, each with what its row says is left.
    /// The caller holds back applying meanwhile, or a change between table and timers would be
    /// lost.
    pub(crate) fn take_over(&self, term: u64, leases: Vec<Lease>, now: Instant) {
        let now = now.into_std();
        let mut timers = Timers::new(term, self.raft.timing().election, now);
        timers.queue.promote(&leases, now, timers.extension);
        *self.lock() = Some(timers);
    }

    /// The term of the timers, if this member has any.
    pub(crate) fn term(&self) -> Option<u64> {
        self.lock().as_ref().map(|timers| timers.term)
    }

    /// Notes when this member can't lead for a while, until Raft has ended. Timers of a term that
    /// is over are dropped.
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

    /// Looks at the timers, if this member leads by them. Also `None` while a new leader has not
    /// yet applied what its predecessors committed, and while a source keeps the time of leases.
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
        // The next leader goes by its own timing, which may be the shorter one that this member is
        // about to adopt.
        timers.next_extension = agreed.map_or(timers.extension, |it| it.min(timers.extension));
        Some(look(timers, now))
    }

    /// The granted seconds, 0 when there is no such lease or it has run out; `None` when this
    /// member can't prove that it leads.
    pub(crate) async fn renew(&self, id: i64) -> Option<i64> {
        loop {
            let mut told = self.told.subscribe();
            match self.renew_all(&[id]).await?[..] {
                [ttl_secs] if ttl_secs != NOT_YET => return Some(ttl_secs),
                _ => drop(timeout(TELLING_TURN, told.changed()).await),
            }
        }
    }

    /// The same for each of these, and [`NOT_YET`] for those that would have to wait.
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
                // Without timers the index may be that of an entry that is not committed yet.
                self.timers(|_, _| ())?;
                let mut unapplied = self.unapplied.lock().await;
                unapplied.read_to(&self.raft, index).await.ok()?;
                Some(unapplied)
            }
        };
        let ttls: Vec<i64> = self.timers(|timers, now| {
            // A member that has taken over since this one was asked gives every lease this much
            // more time.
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

    /// Proves that this member leads and applies all that was acknowledged before: a follower may
    /// have applied the grant of a lease earlier. `None` when it can't.
    async fn catch_up(&self) -> Option<()> {
        let index = self.raft.read_index(None).await.ok()?;
        self.raft.applied().wait(index).await.ok()
    }

    /// Remaining and granted seconds. Outer `None`: this member does not lead.
    pub(crate) async fn time_to_live(&self, id: LeaseId) -> Option<Option<(i64, i64)>> {
        self.catch_up().await?;
        self.timers(|timers, now| timers.queue.time_to_live(id, now))
    }

    /// All leases, the next to run out first. `None`: this member does not lead.
    pub(crate) async fn by_deadline(&self) -> Option<Vec<LeaseId>> {
        self.catch_up().await?;
        self.timers(|timers, _| timers.queue.by_deadline().collect())
    }

    /// Revokes expired leases. Returns the time until the next one ends; `None` if there is none,
    /// or they can't be revoked now.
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

    /// Whether all have been committed and applied.
    async fn propose_revocations(&self, due: &[LeaseId]) -> bool {
        METERS.leases.expired.inc_by(due.len() as u64);
        let revocations = due
            .iter()
            .map(|id| encode(Operation::LeaseRevoke(LeaseRevokeRequest { id: id.get() })));
        // Proposed here and not forwarded: a member that has lost leadership must not revoke.
        let fates = self.raft.propose(revocations.collect(), Vec::new()).await;
        let refused = due.iter().zip(&fates);
        let refused = refused.filter(|(_, fate)| **fate == Err(ProposeError::NotLeader));
        self.take_back(refused.map(|(id, _)| *id), ExpiryQueue::spared);
        fates.iter().all(Result::is_ok)
    }

    /// Tells other members how much is left of leases, as far as they should know. True asks for
    /// another turn at once. One call at a time: see the module.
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
                // The next leader applies it before it starts its timers.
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

    /// Returns when there may be something to tell.
    pub(crate) async fn until_asked(&self) {
        let _ = timeout(TELLING_TURN, self.asked.notified()).await;
    }

    /// This member is about to give up leadership: has the others told how much is left of leases
    /// that are not being renewed. Returns when they know, or can't be told.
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

    /// Forgets what was noted of leases whose commands are in no log.
    fn take_back(&self, ids: impl Iterator<Item = LeaseId>, forget: fn(&mut ExpiryQueue, LeaseId)) {
        if let Some(timers) = self.lock().as_mut() {
            ids.for_each(|id| forget(&mut timers.queue, id));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Timers>> {
        self.timers.lock().expect("no code panics while it holds this lock")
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

/// A command of this member's own: no caller has asked for it or waits for its reply.
fn encode(operation: Operation) -> Bytes {
    known_to_every_release(operation).encode_to_vec().into()
}
