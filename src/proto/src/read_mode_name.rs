//! The names of the read modes in commands, logs and the manual.

use std::str::FromStr;

use super::read_mode::ReadMode;

impl ReadMode {
    pub const ALL: [ReadMode; 3] = [Self::ReadIndex, Self::LeaderLease, Self::CommitWait];

    /// Returns the name that `orrery read-mode set` takes.
    pub fn name(self) -> &'static str {
        match self {
            Self::ReadIndex => "read-index",
            Self::LeaderLease => "leader-lease",
            Self::CommitWait => "commit-wait",
        }
    }
}

impl FromStr for ReadMode {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<ReadMode, Self::Err> {
        let mode = Self::ALL.into_iter().find(|mode| mode.name() == name);
        mode.ok_or("expected read-index, leader-lease or commit-wait")
    }
}
