//! Election policy: leader placement, election timeout tuning and the duties of a witness.

pub(crate) mod placement;
pub(crate) mod timing;
pub(crate) mod witness;
