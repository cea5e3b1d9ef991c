//! A backup in an object store: what it consists of, and how a state comes out of it.
//!
//! ```text
//! CLUSTER/LINE/history/NAME         the identity of the history that the line belongs to
//!              log/FOLDER/PIECE     consecutive committed entries, with their leaders' stamps
//!              checkpoints/NAME     names the parts of the state at one entry
//!              parts/NAME/NUMBER
//!              trials/NAME          a trial restore has reached this state
//! ```
//!
//! A *line* is a part of a history without a gap. A leader continues its history's newest line if
//! its log has that line's last entry, or else begins one. Each object is written once, under a
//! name with its writer's term and a random number (`name.rs`). Pieces of two leaders may overlap;
//! they agree, since they hold only what is committed.

mod access;
mod client;
mod credentials_file;
mod encryption;
mod entries;
mod history;
mod inventory;
mod name;
mod plan;
mod prune;
mod replay;
mod replay_range;
mod store;
mod time_lookup;
mod timeline;

#[cfg(test)]
mod tests;

pub use access::{Access, Variables};
pub use entries::{advance, for_backup};
pub use history::{Choice, History};
pub use inventory::Span;
pub use name::Name;
pub use plan::Plan;
pub use prune::Retention;
pub use replay::Restoration;
pub use replay_range::{Goal, Stretch};
pub use store::Target;
pub use timeline::{End, Line, PIECES_UNDER_WAY};

use crate::{
    mvcc::Head,
    storage::{self, Snapshot},
};
use base::proto::{care::Mark, mark::now_ms};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Flags, or a file that they name.
    #[error("{0}")]
    Setting(String),
    /// It may work again later.
    #[error("{0}")]
    Unreachable(String),
    #[error("{0} is missing")]
    Missing(String),
    #[error("{0} is damaged")]
    Damaged(String),
    #[error("{0} was encrypted with another key than that of --backup-key-file")]
    OtherKey(String),
    #[error("{0} was written by a newer release")]
    Newer(String),
    /// The backup does not have what is asked for.
    #[error("{0}")]
    Lacks(String),
    #[error("{0}")]
    Storage(#[from] storage::Error),
}

impl Error {
    /// Whether one object is of no use, whereas others may be.
    pub fn is_loss(&self) -> bool {
        matches!(self, Error::Missing(_) | Error::Damaged(_))
    }
}

/// A mark for a state that a store has now; `None` before the first entry.
pub fn mark(snapshot: &Snapshot) -> Result<Option<Mark>, storage::Error> {
    let (revision, unix_ms) = (Head::read(snapshot)?.revision.get(), now_ms());
    Ok(snapshot.position()?.applied.map(|id| Mark { revision, unix_ms, ..Mark::of(id) }))
}
