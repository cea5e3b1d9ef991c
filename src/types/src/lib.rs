//! Core domain types: revisions, ids, key ranges and versions.

pub mod shell;

mod key_kind;
mod key_range;
mod level;
mod log_id;
mod request_kind;
mod timing;
mod trace_context;
mod version;

use std::fmt;

pub use key_kind::{KINDS_MAX, REGISTRY, kind_of};
pub use key_range::KeyRange;
pub use level::Level;
pub use log_id::{LogId, Vote};
pub use request_kind::RequestKind;
pub use timing::Timing;
pub use trace_context::TraceContext;
pub use version::Version;

/// A position in the history of the key space. Each applied write transaction increments it, and a
/// forced recovery bumps it.
///
/// As in etcd, revision 1 is the empty store, so the first write creates revision 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(i64);

impl Revision {
    pub const EMPTY_STORE: Revision = Revision(1);

    /// Precedes all writes. etcd accepts a compaction at 0 if the store was never compacted.
    pub const ZERO: Revision = Revision(0);

    /// Returns `None` for zero and negative values, which mean "unset" on the wire.
    pub fn from_wire(raw: i64) -> Option<Revision> {
        (raw > 0).then_some(Revision(raw))
    }

    /// Returns the value used on the wire and on disk.
    pub fn get(self) -> i64 {
        self.0
    }

    pub fn next(self) -> Revision {
        Revision(self.0 + 1)
    }

    /// Returns the preceding revision, or `None` for the first.
    pub fn previous(self) -> Option<Revision> {
        Revision::from_wire(self.0 - 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One change within a revision. A transaction numbers its changes from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubRevision {
    pub main: Revision,
    pub sub: i64,
}

/// A lease id. The wire's 0 for "no lease" is represented as `Option::None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(std::num::NonZeroI64);

impl LeaseId {
    /// Returns `None` for 0. Negative ids are valid, because clients may choose them.
    pub fn from_wire(raw: i64) -> Option<LeaseId> {
        std::num::NonZeroI64::new(raw).map(LeaseId)
    }

    pub fn get(self) -> i64 {
        self.0.get()
    }
}

/// A member id, which is also its Raft node id. Displayed in hex, as in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A cluster id. Displayed in hex, as in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A member's cluster id and member id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub member: MemberId,
}
