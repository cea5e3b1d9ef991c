//! RPCs to other members, in particular the leader.

pub(crate) mod leader_client;
pub(crate) mod request;
pub(crate) mod versions;
