//! Format versions, which gate features across releases.

use std::fmt;

/// A single version number for everything that older releases cannot read: new log commands,
/// changed command semantics and new peer messages.
///
/// A member rejects an unknown format or stops, because skipping a command would make its data
/// diverge. A newer format is therefore used only after every member has persisted that it expects
/// it (`format_upgrade.rs`). `proto/orrery/command.proto` lists what each format adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Format(pub u16);

impl Format {
    /// Supported by every release.
    pub const FIRST: Format = Format(2);

    /// Adds the migration commands.
    pub const MIGRATION: Format = Format(3);

    /// Adds migration of a single key prefix.
    pub const PREFIXES: Format = Format(4);

    /// Adds rate limits.
    pub const RATE_LIMITS: Format = Format(5);

    /// Adds prefix quotas enforced at apply time.
    pub const QUOTAS: Format = Format(6);

    /// Adds the list of wanted members.
    pub const WANTED_MEMBERS: Format = Format(7);

    /// Adds auditing.
    pub const AUDIT: Format = Format(8);

    /// Adds the cluster-wide space quota and compaction retention.
    pub const CAPACITY: Format = Format(9);

    /// Adds the leader lease and commit wait.
    pub const READ_MODES: Format = Format(10);

    /// The newest format of release 0.3.0, the oldest one that may run in a cluster with this one.
    pub const PREVIOUS_RELEASE: Format = Format::READ_MODES;

    /// The newest format that this release supports.
    pub const NEWEST: Format = Format(include!(concat!(env!("OUT_DIR"), "/newest_format")));

    /// Converts a wire value. Releases that predate the field send 0, which maps to `FIRST`.
    pub fn from_wire(format: u32) -> Format {
        Format(u16::try_from(format).unwrap_or(u16::MAX)).max(Format::FIRST)
    }

    pub fn to_wire(self) -> u32 {
        u32::from(self.0)
    }

    /// Returns what an operator must know about a change that activates this format.
    pub fn notice(self) -> String {
        format!(
            "this change activates command format {self} for good; releases without it can no longer open the data"
        )
    }
}

impl Default for Format {
    fn default() -> Format {
        Format::FIRST
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
