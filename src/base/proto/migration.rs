//! Helpers on the migration messages.

use std::fmt;

use super::command::{Source, Stage};

impl Stage {
    /// Returns true if this cluster applies client writes locally.
    pub fn accepts_writes(self) -> bool {
        matches!(self, Stage::Watched | Stage::Moved)
    }

    /// Returns true if the source is authoritative and this cluster copies from it.
    pub fn is_following(self) -> bool {
        matches!(self, Stage::Copying | Stage::Following | Stage::Fenced)
    }

    /// Returns the stage to revert to if a cutover or rollback is aborted; `None` if not fenced.
    pub fn unfenced(self) -> Option<Stage> {
        match self {
            Stage::Fenced => Some(Stage::Following),
            Stage::FencedBack => Some(Stage::Moved),
            Stage::Watched | Stage::Copying | Stage::Following | Stage::Moved | Stage::Leaving => {
                None
            }
        }
    }
}

/// Omits the key, the password and the proxy URLs, which may contain passwords.
impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}
