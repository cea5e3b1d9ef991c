//! Background loops of the leader.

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

/// Maximum interval between checks for expired leases; below the minimum lease TTL.
const LEASE_TURN: Duration = Duration::from_millis(100);

/// Minimum interval between checks, so that leases expiring together are revoked in one batch.
const LEASE_TURN_MIN: Duration = Duration::from_millis(5);

/// Interval between comparisons of the Raft configuration with the membership list.
const RECONCILE_TURN: Duration = Duration::from_millis(200);

/// Revokes expired leases and checkpoints the rest while this member is the leader.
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
    // Run concurrently, because a proposal blocks for as long as there is no quorum.
    tokio::join!(revoking, telling, keeper.watch_interruptions());
}

/// Reconciles the Raft configuration with the membership list while this member is the leader.
pub(crate) async fn reconcile_members(raft: Raft, members: watch::Receiver<Arc<Members>>) {
    let mut turns = while_leading(&raft);
    while let Some(()) = turns.after(RECONCILE_TURN).await {
        // A witness leads only temporarily, and leaves this to its successor.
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
            // Transfer leadership first, so that the removal causes no election timeout.
            Some(Step::Remove(id)) if id == raft.id() && hand_over(&raft, None, election).await => {
                continue;
            }
            Some(Step::Remove(id)) => raft.remove(id).await,
            Some(Step::Finish) => raft.finish_change().await,
        };
        match done {
            Ok(()) => info!(?step, "changed Raft membership"),
            Err(error) => warn!(?step, %error, "failed to change Raft membership; retrying"),
        }
    }
}

/// Transfers leadership to `to`, or else to the best successor. Returns whether it succeeded.
pub(crate) async fn hand_over(raft: &Raft, to: Option<MemberId>, election: Duration) -> bool {
    let Some(successor) = to.or_else(|| raft.successor()) else { return false };
    match raft.transfer_leader(successor, election).await {
        Ok(()) => info!(to = %successor, "transferred leadership"),
        Err(error) => {
            warn!(%error, "failed to transfer leadership");
            return false;
        }
    }
    true
}
