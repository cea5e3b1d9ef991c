//! The leader's work besides requests: one loop for each kind, one turn at a time.

use std::{sync::Arc, time::Duration};

use tracing::{info, warn};

use crate::{
    membership::Members,
    node::{
        leadership::while_leading,
        lease::lessor::LeaseKeeper,
        membership::reconcile::{self, RaftMembers, Step},
    },
    raft::Raft,
};
use base::{sync::watch, types::MemberId};

/// How often the leader looks for leases when it knows of none that ends sooner. No lease is
/// granted for so short a time.
const LEASE_TURN: Duration = Duration::from_millis(100);

/// Least time between two looks, so that leases that end together are revoked together.
const LEASE_TURN_MIN: Duration = Duration::from_millis(5);

/// How often the leader checks whether Raft's membership differs from the list.
const RECONCILE_TURN: Duration = Duration::from_millis(200);

/// Revokes leases that have run out and checkpoints the others, while this member leads.
pub(crate) async fn keep_leases(keeper: LeaseKeeper, raft: Raft) {
    let revoking = async {
        while !raft.is_stopped() {
            let next = keeper.revoke().await.unwrap_or(LEASE_TURN);
            if !next.is_zero() {
                tokio::time::sleep(next.clamp(LEASE_TURN_MIN, LEASE_TURN)).await;
            }
        }
    };
    let telling = async {
        while !raft.is_stopped() {
            if !keeper.tell().await {
                keeper.until_asked().await;
            }
        }
    };
    // Concurrently, because a proposal waits as long as there is no quorum.
    tokio::join!(revoking, telling, keeper.watch_interruptions());
}

/// Brings Raft's membership in line with the list, while this member leads.
pub(crate) async fn reconcile_members(raft: Raft, members: watch::Receiver<Arc<Members>>) {
    let mut turns = while_leading(&raft);
    while let Some(()) = turns.after(RECONCILE_TURN).await {
        // A witness leads only until another member can, and that one does this.
        if raft.is_witness(raft.id()) {
            continue;
        }
        let learners = raft.learners();
        let connected = |id: &MemberId| raft.connected_for(*id, Duration::ZERO);
        let ready = raft.caught_up().intersection(&learners).copied().filter(connected).collect();
        let (joint, election) = (raft.is_joint(), raft.timing().election);
        let now = RaftMembers { voters: raft.voters(), learners, ready, joint };
        let step = reconcile::next_step(&members.borrow(), &now);
        let done = match step {
            None => continue,
            Some(Step::AddLearner(id)) => raft.add_learner(id).await,
            Some(Step::Promote(id)) => raft.add_voter(id).await,
            // The next leader removes this member, and nothing has to wait for an election.
            Some(Step::Remove(id)) if id == raft.id() && hand_over(&raft, None, election).await => {
                continue;
            }
            Some(Step::Remove(id)) => raft.remove(id).await,
            Some(Step::Finish) => raft.finish_change().await,
        };
        match done {
            Ok(()) => info!(?step, "changed Raft's membership"),
            Err(error) => warn!(?step, %error, "could not change Raft's membership; trying again"),
        }
    }
}

/// Hands leadership over, to `to` if that is given. Whether another member leads now.
pub(crate) async fn hand_over(raft: &Raft, to: Option<MemberId>, election: Duration) -> bool {
    let Some(successor) = to.or_else(|| raft.successor()) else { return false };
    match raft.transfer_leader(successor, election).await {
        Ok(()) => info!(to = %successor, "handed leadership over"),
        Err(error) => {
            warn!(%error, "could not hand leadership over");
            return false;
        }
    }
    true
}
