//! Raft snapshots in transit between members.

pub(crate) mod outgoing;
pub(crate) mod receiver;
