//! What the leader does by itself. Every member runs it; it acts in the one that leads.

pub(crate) mod corruption;
pub(crate) mod formats;
pub(crate) mod jobs;
pub(crate) mod keeper;
pub(crate) mod placement;
pub(crate) mod reconcile;
pub(crate) mod timing;
pub(crate) mod turns;
pub(crate) mod versions;
pub(crate) mod ways;
pub(crate) mod witness;
