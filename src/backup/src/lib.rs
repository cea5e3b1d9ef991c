//! Continuous backup in an object store: layout and restore.
//!
//! ```text
//! CLUSTER/TIMELINE/history/NAME       identity of the history that the timeline belongs to
//!                  log/DIR/CHUNK      consecutive committed entries, with leader timestamps
//!                  checkpoints/NAME   manifest of the full state at one entry
//!                  parts/NAME/NUMBER  checkpoint data
//!                  trials/NAME        a restore test reached this state
//! ```
//!
//! A *timeline* is a gapless part of a history. A leader continues the latest timeline of its
//! history if its log contains that timeline's last entry, and otherwise starts a new one. Objects
//! are written once, under a name that includes the writer's term and a random number (`name.rs`).
//! Log chunks from different leaders may overlap, but never conflict, because they contain only
//! committed entries.
//!
//! A listed directory proves no objects: file systems and hierarchical namespaces keep empty ones.

mod access;
mod client;
mod credentials_file;
mod deadline;
pub mod encryption;
mod entries;
mod error_text;
mod history;
mod inventory;
mod lineage;
mod name;
mod plan;
mod prune;
mod replay;
mod replay_range;
mod runtime;
mod store;
mod time_lookup;
mod timeline;

#[cfg(test)]
mod tests;

pub use access::{CloudEnv, StoreConfig};
pub use entries::{advance, for_backup, timestamp};
pub use history::{History, HistoryFilter};
pub use inventory::RestorableRange;
pub use name::ObjectName;
pub use plan::RestorePlan;
pub use prune::Retention;
pub use replay::Restore;
pub use replay_range::{ReplayRange, RestoreTarget};
pub use store::BackupStore;
pub use timeline::{BackupTimeline, INFLIGHT_CHUNKS_MAX, TimelineEnd};

use orrery_proto::{care::Mark, mark::now_ms};
use orrery_storage::Snapshot;
use orrery_tables::mvcc::Head;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A flag, or a file that it names, is invalid.
    #[error("{0}")]
    Config(String),
    /// The store is unavailable; a retry may succeed.
    #[error("{0}")]
    Unreachable(String),
    #[error("{0} is missing")]
    Missing(String),
    #[error("{0} is corrupt")]
    Corrupt(String),
    #[error(
        "{0} was encrypted with another key than the one in --backup-key-file; after a rotation, add it with --backup-other-key-files; if it is lost, back up to a new path"
    )]
    WrongKey(String),
    #[error("{0} was written by a newer release")]
    NewerFormat(String),
    /// The backup does not contain the requested data.
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Storage(#[from] orrery_storage::Error),
}

impl Error {
    /// Returns whether the error affects only one object, so that others may still be usable.
    pub fn is_object_lost(&self) -> bool {
        matches!(self, Error::Missing(_) | Error::Corrupt(_))
    }
}

/// Returns a mark for `snapshot` at the current time, or `None` if no entry has been applied.
pub fn mark(snapshot: &Snapshot) -> Result<Option<Mark>, orrery_storage::Error> {
    let (revision, unix_ms) = (Head::read(snapshot)?.revision.get(), now_ms());
    Ok(snapshot.position()?.applied.map(|id| Mark { revision, unix_ms, ..Mark::from_id(id) }))
}
