//! etcd's on-disk formats: exports the state as an etcd snapshot, and imports snapshots and data
//! directories.
//!
//! A snapshot is a bbolt file with etcd's buckets, so `etcdutl` and etcd can read it. Each bucket
//! has one writer (`save.rs`) and one reader (`load.rs`):
//!
//! | bucket | table |
//! | --- | --- |
//! | `key` | revisions; the version index is derived from them |
//! | `lease` | leases; attachments are derived from the keys |
//! | `alarm` | alarms; a restore reports and drops them |
//! | `auth`, `authUsers`, `authRoles` | meta (auth), users, roles |
//! | `members`, `members_removed` | members, removed members; not restored: the cluster is new |
//! | `cluster` | not restored, for the same reason |
//! | `meta` | compact revision and term; the rest is Raft state and not restored |
//!
//! An etcd data directory holds such a file and a WAL (`wal.rs`) with later entries, which are
//! replayed as commands (`replay.rs`). An adoption also imports the members (`membership.rs`).
//!
//! A snapshot is written completely before it is streamed, because the first message carries its
//! size and its first pages are known last. A restored state is at log index 1 of term 0. No log
//! holds that entry, so a member that joins later receives a snapshot.

pub mod bbolt;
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
pub mod wal;

#[cfg(test)]
mod tests;

use std::{
    fs::Permissions,
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use tempfile::TempDir;

use orrery_tables::mvcc;

pub use data_dir::{EtcdDataDir, find};
pub use digest::state_digest;
pub use finalize::{Bump, ClusterSpec, Origin, RestoreResult, reset_cluster};
pub use inspect::{Status, hash_kv, status};
pub use load::{Source, restore};
pub use membership::Membership;
pub use save::{save, save_portable};
pub use source_snapshot::{Overlap, SourceSnapshot};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Database(#[from] bbolt::Error),
    #[error("{0}")]
    Storage(#[from] orrery_storage::Error),
    #[error("{0}")]
    Mvcc(#[from] mvcc::Error),
    #[error("bucket {bucket}: {reason}")]
    Row { bucket: &'static str, reason: String },
    #[error("{path}: {error}", path = .path.display())]
    File { path: PathBuf, error: io::Error },
    /// Another process has the file open for writing.
    #[error("{path} is in use by another process; stop etcd first", path = .0.display())]
    InUse(PathBuf),
    #[error("WAL file {path} is corrupt at offset {offset}: {reason}", path = .path.display())]
    Log { path: PathBuf, offset: u64, reason: String },
    #[error("the WAL in {path} {reason}", path = .path.display())]
    Gap { path: PathBuf, reason: String },
    #[error("cannot import WAL entry {index}: {reason}")]
    Entry { index: u64, reason: String },
    /// etcd's member list disagrees with its Raft configuration.
    #[error(
        "member {member:x} {reason}; start etcd again, and remove that member with `etcdctl member \
         remove` first"
    )]
    Member { member: u64, reason: &'static str },
}

/// Creates a directory for a temporary store under `parent`. Only its owner can access it, and it
/// is removed on drop.
pub fn scratch_dir(parent: &Path) -> io::Result<TempDir> {
    let private = Permissions::from_mode(0o700);
    tempfile::Builder::new().prefix("orrery-scratch-").permissions(private).tempdir_in(parent)
}

/// etcd's bucket and key names.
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
