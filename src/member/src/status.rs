//! Local member status, for the Status RPC, health checks and metrics.

use std::{sync::Arc, time::Duration};

use crate::Options;
use orrery_concurrency::watch;
use orrery_raft::{Leadership, Raft, TermIndex, is_restored};
use orrery_requests::health::HealthMonitor;
use orrery_storage::{Sizes, Storage};
use orrery_tables::{
    alarm::Alarms,
    membership::{Labels, Members, Role, Versions},
};
use orrery_types::{ClusterId, Identity, MemberId, Timing};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// `None` if there is no leader, or the leader has had no quorum for an election timeout.
    pub leader: Option<MemberId>,
    pub term: u64,
    /// The highest commit index known to this member.
    pub committed_index: u64,
    pub applied_index: u64,
    pub is_learner: bool,
    pub sizes: Sizes,
    /// The cluster's quota, or else `--quota-backend-bytes`.
    pub quota_bytes: i64,
    pub versions: Versions,
    pub alarms: Arc<Alarms>,
}

/// The set of client RPCs that a member serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServingMode {
    Full,
    /// A future voter: serves the same RPCs as an etcd learner.
    Learner,
    /// Serves only cluster status.
    Witness,
    /// The local keys differ from the majority's. Serves neither keys nor leases until replaced.
    Diverged,
    /// This process has not caught up with a quorum, so its store may be empty, or older than
    /// before the restart. Serves only diagnosis and recovery.
    Starting,
}

/// Reports the status of a running member. Cheap to clone.
#[derive(Clone)]
pub struct StatusHandle {
    raft: Raft,
    health: HealthMonitor,
    storage: Storage,
    identity: Identity,
    incarnation: u64,
    /// The member started from a restored snapshot.
    is_restored: bool,
    role: Role,
    members: watch::Receiver<Arc<Members>>,
    alarms: watch::Receiver<Arc<Alarms>>,
    quota_bytes: i64,
}

impl StatusHandle {
    pub(crate) fn new(
        options: &Options,
        raft: Raft,
        storage: Storage,
        health: HealthMonitor,
        members: watch::Receiver<Arc<Members>>,
        alarms: watch::Receiver<Arc<Alarms>>,
    ) -> StatusHandle {
        let identity = options.identity;
        let role = options.labels.role();
        let quota_bytes = options.settings.quota_backend_bytes;
        let incarnation = options.incarnation;
        let is_restored = storage.durable().is_some_and(is_restored);
        StatusHandle {
            raft,
            health,
            storage,
            identity,
            incarnation,
            is_restored,
            role,
            members,
            alarms,
            quota_bytes,
        }
    }

    pub fn current(&self) -> Status {
        let Leadership { leader, term } = *self.raft.leadership().borrow();
        Status {
            leader,
            term: self.terms().at_least(term),
            committed_index: self.raft.committed_index(),
            applied_index: self.applied_index(),
            is_learner: self.is_learner(),
            sizes: self.storage.sizes(),
            quota_bytes: self.members.borrow().capacity.effective_quota(self.quota_bytes),
            versions: self.versions(),
            alarms: self.alarms(),
        }
    }

    /// Returns the source of this member's health state.
    pub fn health(&self) -> &HealthMonitor {
        &self.health
    }

    /// Returns the number of open views of the store.
    pub fn open_views(&self) -> u64 {
        self.storage.open_snapshots()
    }

    /// Returns the cluster epoch. Revisions of different epochs are not comparable.
    pub fn epoch(&self) -> u64 {
        self.members.borrow().epoch()
    }

    /// Returns whether the cluster had this id in an earlier epoch.
    pub fn is_former_id(&self, cluster: ClusterId) -> bool {
        self.members.borrow().former_ids.contains(&cluster)
    }

    /// Returns the cluster versions from the locally applied state.
    pub fn versions(&self) -> Versions {
        self.members.borrow().versions
    }

    /// Returns a member's region, zone and role from the locally applied state.
    pub fn labels(&self, member: MemberId) -> Labels {
        self.members.borrow().labels(member).clone()
    }

    /// Returns the peer URLs of all members in the locally applied state.
    pub fn peer_urls(&self) -> Vec<String> {
        self.members.borrow().rows.iter().flat_map(|row| row.member.peer_ur_ls.clone()).collect()
    }

    /// Returns the active alarms from the locally applied state.
    pub fn alarms(&self) -> Arc<Alarms> {
        self.alarms.borrow().clone()
    }

    /// Subscribes to the active alarms.
    pub(crate) fn watch_alarms(&self) -> watch::Receiver<Arc<Alarms>> {
        self.alarms.clone()
    }

    /// Subscribes to the membership and the cluster-wide settings.
    pub(crate) fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.members.clone()
    }

    /// Returns the terms of the applied state, for response headers.
    pub fn terms(&self) -> &TermIndex {
        self.raft.applied().terms()
    }

    /// Returns Raft's current term, which may be ahead of the applied state.
    pub fn term(&self) -> u64 {
        self.raft.leadership().borrow().term
    }

    /// Returns the serving mode according to the membership list, so a new voter serves clients
    /// while it is still catching up in Raft. Called for every RPC, so it must stay cheap.
    pub fn serving_mode(&self) -> ServingMode {
        match self.role {
            Role::Voter if self.is_learner() => ServingMode::Learner,
            Role::Voter | Role::Read => ServingMode::Full,
            Role::Witness => ServingMode::Witness,
        }
    }

    /// Returns whether this process has applied everything that was committed before it started.
    /// Until then, it must serve nothing from its store: a crash can lose the latest commit
    /// position, and even entries that this member had applied.
    pub fn has_caught_up(&self) -> bool {
        fail::fail_point!("serves-before-catch-up", |_| self.has_initial_state());
        self.health.has_caught_up()
    }

    /// Returns the index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.raft.applied().index()
    }

    /// Returns whether this member has the cluster's users and roles: it was restored from a
    /// snapshot, or has applied its first publish command and therefore everything that was
    /// committed before its first start.
    pub fn has_initial_state(&self) -> bool {
        self.is_restored
            || self.members.borrow().was_published(self.identity.member, self.incarnation)
    }

    fn is_learner(&self) -> bool {
        let members = self.members.borrow();
        members.get(self.identity.member).is_some_and(|row| row.member.is_learner)
    }

    /// Returns this member's heartbeat interval and election timeout.
    pub fn timing(&self) -> Timing {
        self.raft.timing()
    }

    /// Returns how long this member has been without a leader.
    pub fn leaderless_for(&self) -> Duration {
        self.raft.leaderless_for()
    }

    /// Subscribes to the current leader, as defined by [`Status::leader`].
    pub fn leader(&self) -> watch::Receiver<Option<MemberId>> {
        self.raft.leader()
    }
}
