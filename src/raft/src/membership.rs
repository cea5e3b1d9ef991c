//! Raft's configuration: the voters and learners, and changes of them.

use std::{collections::BTreeSet, sync::RwLock};

use openraft::{ChangeMembers, impls::EmptyNode};

use crate::{ChangeError, OpenMetrics, Raft, ReadError, matched};
use orrery_concurrency::watch;
use orrery_types::MemberId;

/// Maximum lag, in entries, at which a learner may become a voter without noticeably delaying
/// commits.
pub const PROMOTE_LAG_MAX: u64 = 1024;

const UNPOISONED: &str = "lock is not poisoned";

/// The members locally known to be witnesses.
#[derive(Default)]
pub(crate) struct Witnesses(RwLock<BTreeSet<MemberId>>);

/// Reads and changes Raft's configuration.
#[derive(Clone, Copy)]
pub struct Configuration<'a> {
    raft: &'a Raft,
    witnesses: &'a Witnesses,
}

impl Raft {
    /// Returns the handle to the voters and learners.
    pub fn membership(&self) -> Configuration<'_> {
        Configuration { raft: self, witnesses: &self.0.witnesses }
    }
}

impl Configuration<'_> {
    /// Bootstraps the Raft group with `members`. Every initial member may call this with the same
    /// list; it is a no-op on a member that already has a log.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub async fn initialize(self, members: &[MemberId]) -> Result<(), ReadError> {
        let members: BTreeSet<u64> = members.iter().map(|id| id.0).collect();
        match self.raft.acquire().await.initialize(members).await {
            Ok(()) => Ok(()),
            Err(error) if error.fatal().is_some() => Err(ReadError::Stopped),
            // Already initialized.
            Err(_) => Ok(()),
        }
    }

    /// Returns the voters of the latest membership, including both halves of a joint configuration.
    pub fn voters(self) -> BTreeSet<MemberId> {
        self.raft
            .with_metrics(|metrics| metrics.membership_config.voter_ids().map(MemberId).collect())
    }

    /// Subscribes to the members whose messages are accepted: those in the last applied membership,
    /// and those in a later one that may not commit.
    pub fn participants(self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.raft.0.participants.clone()
    }

    /// Returns whether `members` form a quorum.
    pub fn is_quorum(self, members: &BTreeSet<MemberId>) -> bool {
        let count = |voters: &BTreeSet<u64>| {
            voters.iter().filter(|voter| members.contains(&MemberId(**voter))).count()
        };
        self.raft.with_metrics(|metrics| {
            let mut sets = metrics.membership_config.membership().get_joint_config().iter();
            sets.all(|voters| count(voters) * 2 > voters.len())
        })
    }

    /// Returns whether the membership is a joint configuration.
    pub fn is_joint(self) -> bool {
        self.raft.with_metrics(|metrics| {
            metrics.membership_config.membership().get_joint_config().len() > 1
        })
    }

    /// Returns whether this member is a voter.
    pub fn is_voter(self) -> bool {
        self.raft.with_metrics(|metrics| {
            metrics.membership_config.voter_ids().any(|id| id == self.raft.0.id.0)
        })
    }

    pub fn learners(self) -> BTreeSet<MemberId> {
        let learners = |metrics: &OpenMetrics| {
            metrics.membership_config.membership().non_write_voter_ids().map(MemberId).collect()
        };
        self.raft.with_metrics(learners)
    }

    /// Returns whether the learner has 90% of the leader's log, as etcd requires for promotion, or
    /// `None` if this member is not the leader.
    pub fn learner_is_ready(self, id: MemberId) -> Option<bool> {
        let (last, matched) =
            self.raft.with_metrics(|metrics| (metrics.last_log_index, matched(metrics)));
        let last = last.unwrap_or(0);
        let matched = matched?.get(&id).copied().flatten();
        Some(matched.is_some_and(|matched| matched.saturating_mul(10) >= last.saturating_mul(9)))
    }

    /// Returns the members that are close enough to the leader's log to vote. Empty if this member
    /// is not the leader.
    pub fn caught_up(self) -> BTreeSet<MemberId> {
        let (last, matched) =
            self.raft.with_metrics(|metrics| (metrics.last_log_index, matched(metrics)));
        let (last, Some(matched)) = (last.unwrap_or(0), matched) else { return BTreeSet::new() };
        let near = |index: &Option<u64>| index.is_some_and(|i| i + PROMOTE_LAG_MAX >= last);
        matched.into_iter().filter(|(_, index)| near(index)).map(|(id, _)| id).collect()
    }

    /// Adds a learner and waits for the change to commit.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or another change is in progress.
    pub async fn add_learner(self, id: MemberId) -> Result<(), ChangeError> {
        let instance = self.raft.acquire().await.release();
        let added = instance.raft.add_learner(id.0, EmptyNode {}, false).await;
        added.map(drop).map_err(|error| ChangeError(error.to_string()))
    }

    /// Promotes a learner and waits for the change to commit.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or another change is in progress.
    pub async fn add_voter(self, id: MemberId) -> Result<(), ChangeError> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id.0]))).await
    }

    /// Removes a member and waits for the change to commit.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or another change is in progress.
    pub async fn remove(self, id: MemberId) -> Result<(), ChangeError> {
        let ids = BTreeSet::from([id.0]);
        if self.voters().contains(&id) {
            self.change(ChangeMembers::RemoveVoters(ids)).await
        } else {
            self.change(ChangeMembers::RemoveNodes(ids)).await
        }
    }

    /// Waits until a non-joint membership in which the voter status of `id` equals `votes` is
    /// applied locally. From then on its quorum applies, whichever member stops. Returns `None` if
    /// Raft stops first.
    ///
    /// A member does not wait to apply its own removal, which the remaining members commit.
    pub async fn wait_voter_status(self, id: MemberId, votes: bool) -> Option<()> {
        self.raft
            .wait_metrics(|metrics| {
                let membership = &metrics.membership_config;
                let applied = metrics.last_applied.as_ref();
                let is_applied =
                    applied >= membership.log_id().as_ref() || (id == self.raft.0.id && !votes);
                let is_joint = membership.membership().get_joint_config().len() > 1;
                let is_voter = membership.voter_ids().any(|voter| voter == id.0);
                (is_applied && !is_joint && is_voter == votes).then_some(())
            })
            .await
    }

    /// Leaves a joint configuration that a previous leader did not complete, and waits for the
    /// change to commit.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or another change is in progress.
    pub async fn leave_joint(self) -> Result<(), ChangeError> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    async fn change(self, change: ChangeMembers<u64, EmptyNode>) -> Result<(), ChangeError> {
        let instance = self.raft.acquire().await.release();
        let changed = instance.raft.change_membership(change, false).await;
        changed.map(drop).map_err(|error| ChangeError(error.to_string()))
    }

    pub fn set_witnesses(self, ids: BTreeSet<MemberId>) {
        *self.witnesses.0.write().expect(UNPOISONED) = ids;
    }

    pub fn is_witness(self, id: MemberId) -> bool {
        self.witnesses.0.read().expect(UNPOISONED).contains(&id)
    }
}
