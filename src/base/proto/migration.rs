//! What the messages about connected clusters mean.

use std::fmt;

use super::command::{Source, Stage};

impl Stage {
    /// Whether this cluster applies the writes of its clients itself.
    pub fn takes_writes(self) -> bool {
        matches!(self, Stage::Watched | Stage::Moved)
    }

    /// Whether the source has the newest revision, and this cluster copies from it.
    pub fn follows(self) -> bool {
        matches!(self, Stage::Copying | Stage::Following | Stage::Fenced)
    }

    /// The stage to return to if a switch is given up; `None` if none is under way.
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

/// Without the key, the password, and the proxies, whose URLs may hold passwords.
impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}
