//! Helpers on the migration messages.

use std::fmt;

use super::command::{Source, Stage};

impl Stage {
    /// Returns false if there is no source, or it is only monitored.
    #[inline]
    pub fn is_migrating(self) -> bool {
        self != Self::Watched
    }

    /// Returns true if this cluster applies client writes locally.
    pub fn accepts_writes(self) -> bool {
        matches!(self, Self::Watched | Self::Moved)
    }

    /// Returns true if the source is authoritative and this cluster copies from it.
    pub fn is_following(self) -> bool {
        matches!(self, Self::Copying | Self::Following | Self::Fenced)
    }

    /// Returns the stage to revert to if a cutover or rollback is aborted; `None` if not fenced.
    pub fn unfenced(self) -> Option<Stage> {
        match self {
            Self::Fenced => Some(Self::Following),
            Self::FencedBack => Some(Self::Moved),
            Self::Watched | Self::Copying | Self::Following | Self::Moved | Self::Leaving => None,
        }
    }
}

/// Omits the key, the password and the proxy URLs, which may contain passwords.
impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}
