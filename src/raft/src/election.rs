//! Leader election: candidacy, failure detection and the fast election.

mod campaign;
mod failure_detector;
mod fast_election;
mod forced_term;
mod liveness;
mod reelection;
mod suspicion;

use std::sync::{Arc, atomic::AtomicBool};

pub use self::failure_detector::DetectionFloor;
use self::{campaign::Candidacy, failure_detector::FailureDetector, suspicion::Suspicions};
use crate::Raft;

/// Decides when this member campaigns.
#[derive(Clone, Copy)]
pub struct Elections<'a> {
    raft: &'a Raft,
    state: &'a ElectionTracker,
}

/// What this member has learnt about the leader and the other candidates.
pub(crate) struct ElectionTracker {
    candidacy: Candidacy,
    detector: FailureDetector,
    suspicions: Suspicions,
}

impl ElectionTracker {
    pub(crate) fn new(may_campaign: Arc<AtomicBool>) -> ElectionTracker {
        ElectionTracker {
            candidacy: Candidacy::new(may_campaign),
            detector: FailureDetector::default(),
            suspicions: Suspicions::default(),
        }
    }
}

impl Raft {
    /// Returns the handle to elections.
    pub fn elections(&self) -> Elections<'_> {
        Elections { raft: self, state: &self.0.elections }
    }
}

/// Spawns the tasks that start elections early, and that keep followers from starting them.
pub(crate) fn spawn_tasks(raft: &Raft) {
    let fast = raft.clone();
    tokio::spawn(async move { fast.elections().run_fast_election().await });
    let again = raft.clone();
    tokio::spawn(async move { again.elections().run_reelection().await });
    let liveness = raft.clone();
    tokio::spawn(async move { liveness.elections().run_liveness().await });
}
