//! Transfers leadership when the health monitor advises it. This needs no local disk I/O.

use std::time::Duration;

use tokio::time::sleep;
use tracing::warn;

use super::Placement;
use orrery_requests::health::StepDown;
use orrery_telemetry::METRICS;

/// The wait after a failed transfer doubles up to this, since each attempt pauses writes.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// Time for this member's own writes to complete before a transfer. A member with a stalled log
/// applies nothing afterwards, so their clients would not learn the outcome.
const DRAIN: Duration = Duration::from_millis(50);

impl Placement {
    /// Follows the health monitor's advice. Runs until it is dropped.
    pub(super) async fn step_down_loop(&self) {
        fail::fail_point!("degraded-leader-stays", |_| ());
        let raft = &self.0.raft;
        let mut advice = self.0.health.step_down();
        let mut retry = Duration::ZERO;
        while advice.wait_for(Option::is_some).await.is_ok() {
            sleep(DRAIN).await;
            let Some(step_down) = advice.borrow().clone() else { continue };
            retry = if self.follow(&step_down).await {
                Duration::ZERO
            } else {
                (retry * 2).max(raft.timing().heartbeat).min(RETRY_MAX)
            };
            sleep(retry).await;
        }
    }

    /// Returns whether this member's term has ended.
    async fn follow(&self, step_down: &StepDown) -> bool {
        let StepDown { reason, successors } = step_down;
        let raft = &self.0.raft;
        let term = raft.leadership().borrow().term;
        let _guard = self.lock_transfers().await;
        if !raft.is_leader() || raft.latest_term() > term {
            return true;
        }
        let best = self.best_successor(|id| successors.contains(&id));
        let Some(to) = best.or(successors.first().copied()) else { return false };
        let members = self.0.members.borrow();
        let cause = format!("{} {reason}", members.name(raft.id()));
        warn!(term, to = members.name(to), cause, "giving up leadership");
        METRICS.health.transfers.inc();
        match raft.transfers().transfer_leader(to, raft.timing().election).await {
            Err(error) if raft.latest_term() == term => {
                warn!(term, %error, "failed to transfer leadership");
                false
            }
            Ok(()) | Err(_) => true,
        }
    }
}
