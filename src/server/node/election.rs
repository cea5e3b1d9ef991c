//! Background tasks of the leader. They run on every member but act only on the current leader.

pub(crate) mod placement;
pub(crate) mod timing;
pub(crate) mod witness;
