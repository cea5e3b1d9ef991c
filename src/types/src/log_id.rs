//! Raft log ids and votes, as stored in the log and sent on the wire.

/// Identifies a Raft log entry by term, leader and index.
///
/// Ordered by those fields in turn. For committed entries this is the same as index order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    pub term: u64,
    /// The leader that wrote the entry.
    pub node: u64,
    pub index: u64,
}

/// The leader or candidate that this member supports in the highest term it has seen.
///
/// A granted vote must be durable; otherwise one term could have two leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Vote {
    pub term: u64,
    pub node: u64,
    /// True once a quorum has granted the vote, making `node` the leader.
    pub committed: bool,
}
