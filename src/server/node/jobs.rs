//! Background loops of the leader.

use std::{sync::Arc, time::Duration};

use tracing::{info, warn};

use crate::{
    membership::Members,
    node::{
        leadership::leader_ticker,
        lease::lessor::Lessor,
        membership::reconcile::{self, RaftMembers, Step},
    },
    raft::Raft,
};
use base::{sync::watch, types::MemberId};

/// Maximum interval between checks for expired leases; below the minimum lease TTL.
const LEASE_TICK: Duration = Duration::from_millis(100);

/// Minimum interval between checks, so that leases expiring together are revoked in one batch.
const LEASE_TICK_MIN: Duration = Duration::from_millis(5);

/// Interval between comparisons of the Raft configuration with the membership list.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);

/// Revokes expired leases and checkpoints the rest while this member is the leader.
pub(crate) async fn run_lessor(lessor: Lessor, raft: Raft) {
    let revoke_loop = async {
        while !raft.is_stopped() {
            let next = lessor.revoke_expired().await.unwrap_or(LEASE_TICK);
            if !next.is_zero() {
                tokio::time::sleep(next.clamp(LEASE_TICK_MIN, LEASE_TICK)).await;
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

/// Reconciles the Raft configuration with the membership list while this member is the leader.
pub(crate) async fn reconcile_members(raft: Raft, members: watch::Receiver<Arc<Members>>) {
    let mut ticker = leader_ticker(&raft);
    while let Some(()) = ticker.after(RECONCILE_INTERVAL).await {
        // A witness leads only temporarily, and leaves this to its successor.
        if raft.is_witness(raft.id()) {
            continue;
        }
        let learners = raft.learners();
        let connected = |id: &MemberId| raft.connected_for(*id, Duration::ZERO);
        let ready = raft.caught_up().intersection(&learners).copied().filter(connected).collect();
        let (joint, election) = (raft.is_joint(), raft.timing().election);
        let current = RaftMembers { voters: raft.voters(), learners, ready, joint };
        let step = reconcile::next_step(&members.borrow(), &current);
        let result = match step {
            None => continue,
            Some(Step::AddLearner(id)) => raft.add_learner(id).await,
            Some(Step::Promote(id)) => raft.add_voter(id).await,
            // Transfer leadership first, so that the removal causes no election timeout.
            Some(Step::Remove(id))
                if id == raft.id() && transfer_leader(&raft, None, election).await =>
            {
                continue;
            }
            Some(Step::Remove(id)) => raft.remove(id).await,
            Some(Step::Finish) => raft.leave_joint().await,
        };
        match result {
            Ok(()) => info!(?step, "changed Raft membership"),
            Err(error) => warn!(?step, %error, "failed to change Raft membership; retrying"),
        }
    }
}

/// Transfers leadership to `to`, or else to the best successor. Returns whether it succeeded.
pub(crate) async fn transfer_leader(raft: &Raft, to: Option<MemberId>, election: Duration) -> bool {
    let Some(successor) = to.or_else(|| raft.transferee()) else { return false };
    match raft.transfer_leader(successor, election).await {
        Ok(()) => info!(to = %successor, "transferred leadership"),
        Err(error) => {
            warn!(%error, "failed to transfer leadership");
            return false;
        }
    }
    true
}
