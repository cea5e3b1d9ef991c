//! RPCs to other members, in particular the leader.

pub mod leader_client;
pub mod request;
pub mod versions;
