//! Corruption detection: scrubbing, digest comparison and etcd's hash checks.

pub(crate) mod consistency_check;
pub(crate) mod corruption;
pub(crate) mod scrub;
