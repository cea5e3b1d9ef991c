//! What members of different releases can send each other, and leave on their disks.

use std::fmt;

/// One number for all that a newer release adds and an older one could not read: commands in the
/// log, or a new meaning of an old one, and messages between members.
///
/// A member that meets an unknown format refuses it or stops: skipping a command would make its
/// data differ from the others'. So nothing of a newer format is written before every member has
/// noted durably that it may come (`node/leader/formats.rs`). `proto/orrery/command.proto` lists
/// what each adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Format(pub u16);

impl Format {
    /// What every release knows.
    pub const FIRST: Format = Format(2);

    /// That of the commands about connected clusters.
    pub const CONNECTS: Format = Format(3);

    /// That of a standby for the keys with a prefix.
    pub const PREFIXES: Format = Format(4);

    /// That of budgets of request units.
    pub const BUDGETS: Format = Format(5);

    /// That of storage limits that are enforced when a command is applied.
    pub const LIMITS: Format = Format(6);

    /// What this release knows.
    pub const NEWEST: Format = Format(include!(concat!(env!("OUT_DIR"), "/newest_format")));

    /// From a message, in which releases before this number was sent have none.
    pub fn from_wire(format: u32) -> Format {
        Format(u16::try_from(format).unwrap_or(u16::MAX)).max(Format::FIRST)
    }

    pub fn to_wire(self) -> u32 {
        u32::from(self.0)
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
