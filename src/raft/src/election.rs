//! Leader election: candidacy, failure detection and the fast election.

pub(crate) mod campaign;
pub(crate) mod failure_detector;
pub(crate) mod fast_election;
mod reelection;
pub(crate) mod suspicion;
