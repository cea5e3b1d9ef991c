//! Asking other members, the leader above all.

pub(crate) mod leader_client;
pub(crate) mod request;
pub(crate) mod versions;
