//! Import and export: the whole state as an etcd file, and etcd's files and logs as a state.
//!
//! A saved file is a bbolt file with etcd's buckets, so `etcdutl` and etcd itself can read it. Each
//! bucket is written by one function (`save.rs`) and read by one (`load.rs`):
//!
//! | bucket | table |
//! | --- | --- |
//! | `key` | revisions; versions follow from them |
//! | `lease` | leases; which keys are attached follows from the keys |
//! | `alarm` | alarms; a restore reports and drops them |
//! | `auth`, `authUsers`, `authRoles` | meta (auth), users, roles |
//! | `members`, `members_removed` | members, removed members; not read: a new cluster begins |
//! | `cluster` | not read, for the same reason |
//! | `meta` | the floor and the term; the rest is about Raft and not read |
//!
//! What etcd leaves behind in a data directory is such a file and a log (`wal.rs`) that continues
//! where the file ends; its entries become commands (`replay.rs`). An adoption also takes over the
//! members (`membership.rs`).
//!
//! A saved file is complete before it is sent: its size is in the first message, and its first
//! pages are known last. A restored state is at log entry 1 of term 0, which no log holds, so a
//! member that joins later is sent the state, not the log.

mod data_dir;
mod digest;
mod finalize;
mod inspect;
mod load;
mod membership;
mod raft_snapshot;
mod replay;
mod save;
mod source_snapshot;
mod wal;

#[cfg(test)]
mod tests;

use std::{
    fs::Permissions,
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use tempfile::TempDir;

use crate::{mvcc, storage};
use base::bbolt;

pub use data_dir::{LeftBehind, find};
pub use digest::state_digest;
pub use finalize::{Bump, Origin, Restored, Settled, rehouse};
pub use inspect::{Status, hash_kv, status};
pub use load::{Source, restore};
pub use membership::Membership;
pub use save::{save, save_for_any};
pub use source_snapshot::{Overlap, Received};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Database(#[from] bbolt::Error),
    #[error("{0}")]
    Storage(#[from] storage::Error),
    #[error("{0}")]
    Mvcc(#[from] mvcc::Error),
    #[error("bucket {bucket}: {what}")]
    Row { bucket: &'static str, what: String },
    #[error("{path}: {error}", path = .path.display())]
    File { path: PathBuf, error: io::Error },
    /// Another process has the file open for writing.
    #[error("{path} is in use by another process; stop etcd first", path = .0.display())]
    InUse(PathBuf),
    #[error("log file {path} is damaged at offset {offset}: {what}", path = .path.display())]
    Log { path: PathBuf, offset: u64, what: String },
    #[error("the log in {path} {what}", path = .path.display())]
    Gap { path: PathBuf, what: String },
    #[error("entry {index} of the log cannot be taken over: {what}")]
    Entry { index: u64, what: String },
    /// etcd's list of members is not what its Raft goes by.
    #[error(
        "member {member:x} {what}; start etcd again, and remove that member with `etcdctl member \
         remove` first"
    )]
    Member { member: u64, what: &'static str },
}

/// A directory below `parent` for a temporary store. Only its owner can enter it, and it is removed
/// when dropped.
pub fn scratch_dir(parent: &Path) -> io::Result<TempDir> {
    let private = Permissions::from_mode(0o700);
    tempfile::Builder::new().prefix("orrery-scratch-").permissions(private).tempdir_in(parent)
}

/// Names of buckets, and of keys in them.
mod names {
    pub(super) const ALARM: &str = "alarm";
    pub(super) const AUTH: &str = "auth";
    pub(super) const AUTH_ROLES: &str = "authRoles";
    pub(super) const AUTH_USERS: &str = "authUsers";
    pub(super) const CLUSTER: &str = "cluster";
    pub(super) const KEY: &str = "key";
    pub(super) const LEASE: &str = "lease";
    pub(super) const MEMBERS: &str = "members";
    pub(super) const MEMBERS_REMOVED: &str = "members_removed";
    pub(super) const META: &str = "meta";

    pub(super) const AUTH_ENABLED: &str = "authEnabled";
    pub(super) const AUTH_REVISION: &str = "authRevision";
    pub(super) const CLUSTER_VERSION: &str = "clusterVersion";
    pub(super) const CONF_STATE: &str = "confState";
    pub(super) const CONSISTENT_INDEX: &str = "consistent_index";
    pub(super) const FINISHED_COMPACTION: &str = "finishedCompactRev";
    pub(super) const SCHEDULED_COMPACTION: &str = "scheduledCompactRev";
    pub(super) const STORAGE_VERSION: &str = "storageVersion";
    pub(super) const TERM: &str = "term";
}
