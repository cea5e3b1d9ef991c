//! The etcd version that this server reports.
//!
//! Clients gate features on it: kube-apiserver requests watch progress only if `Status.version` is
//! recent enough.

/// The server implements the etcd 3.7 API.
pub const SERVER: &str = "3.7.0";
