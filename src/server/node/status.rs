//! What a member knows of itself, for Status, health and metrics.

use std::sync::Arc;

use crate::{
    alarm::Alarms,
    membership::{Labels, Members, Role, Versions},
    node::Options,
    raft::{Leadership, Raft, Terms},
    storage::{Sizes, Storage},
};
use base::{
    sync::watch,
    types::{ClusterId, Identity, MemberId, Timing},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// `None` while leaderless; a leader without a quorum for one election timeout counts as none.
    pub leader: Option<MemberId>,
    pub term: u64,
    /// Index of the newest committed entry that this member knows of.
    pub committed_index: u64,
    pub applied_index: u64,
    pub is_learner: bool,
    pub sizes: Sizes,
    /// `quota-backend-bytes` in force.
    pub quota_bytes: i64,
    pub versions: Versions,
    pub alarms: Arc<Alarms>,
}

/// What a member serves to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serves {
    Everybody,
    /// It is to become a voter, and serves what etcd's learners serve.
    AsLearner,
    /// A witness, which reports on the cluster and does nothing else.
    Nobody,
    /// A majority has other keys, so it serves neither keys nor leases until it is replaced.
    Diverged,
}

/// Tells the status of a running member. Clones share it.
#[derive(Clone)]
pub struct StatusHandle {
    raft: Raft,
    storage: Storage,
    identity: Identity,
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
        (members, alarms): (watch::Receiver<Arc<Members>>, watch::Receiver<Arc<Alarms>>),
    ) -> StatusHandle {
        let (identity, role) = (options.identity, options.labels.role());
        let quota_bytes = options.settings.quota_backend_bytes;
        StatusHandle { raft, storage, identity, role, members, alarms, quota_bytes }
    }

    pub fn now(&self) -> Status {
        let Leadership { leader, term } = *self.raft.leadership().borrow();
        Status {
            leader,
            term: self.terms().at_least(term),
            committed_index: self.raft.committed_index(),
            applied_index: self.raft.applied().index(),
            is_learner: self.is_learner(),
            sizes: self.storage.sizes(),
            quota_bytes: self.quota_bytes,
            versions: self.versions(),
            alarms: self.alarms(),
        }
    }

    /// Views of the store that are open now.
    pub fn open_views(&self) -> u64 {
        self.storage.open_snapshots()
    }

    /// Which history of the cluster this is: revisions of another one mean nothing here.
    pub fn epoch(&self) -> u64 {
        self.members.borrow().epoch()
    }

    /// Whether the cluster had this id in an earlier epoch.
    pub fn was(&self, cluster: ClusterId) -> bool {
        self.members.borrow().former.contains(&cluster)
    }

    /// What the members have agreed on, as far as this one has applied it.
    pub fn versions(&self) -> Versions {
        self.members.borrow().versions
    }

    /// A member's region, zone and role, as far as this one has applied them.
    pub fn labels(&self, of: MemberId) -> Labels {
        self.members.borrow().labels(of).clone()
    }

    /// The alarms that are active as far as this member knows.
    pub fn alarms(&self) -> Arc<Alarms> {
        self.alarms.borrow().clone()
    }

    /// The terms of the applied state, for headers.
    pub fn terms(&self) -> &Terms {
        self.raft.applied().terms()
    }

    /// Raft's current term, which may be ahead of the applied state.
    pub fn term(&self) -> u64 {
        self.raft.leadership().borrow().term
    }

    /// Judged by the list: a voter that was added serves clients while Raft still waits for it to
    /// catch up. Asked for every call, so cheap.
    pub fn serves(&self) -> Serves {
        match self.role {
            Role::Voter if self.is_learner() => Serves::AsLearner,
            Role::Voter | Role::Read => Serves::Everybody,
            Role::Witness => Serves::Nobody,
        }
    }

    fn is_learner(&self) -> bool {
        let members = self.members.borrow();
        members.get(self.identity.member).is_some_and(|row| row.member.is_learner)
    }

    /// The timing of elections that this member uses.
    pub fn timing(&self) -> Timing {
        self.raft.timing()
    }

    /// The leader, by the same rule as [`Status::leader`]; changes are announced.
    pub fn leader(&self) -> watch::Receiver<Option<MemberId>> {
        self.raft.leader()
    }
}
