//! What the leader does by itself. Every member runs it; it acts in the one that leads.

pub(crate) mod placement;
pub(crate) mod timing;
pub(crate) mod witness;
