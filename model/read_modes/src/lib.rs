//! Model checks of the leader lease and of commit wait (`src/raft/src/local_reads.rs`).
//!
//! Three members run Raft with joint consensus. Every entry counts as a write, which is visible
//! once any member has applied it. The property is that no member could start a read that misses a
//! visible write.
//!
//! The model over-approximates where that removes state:
//!
//! - There is no mode. A leader may use either mechanism at any time, and members may act on it or
//!   not, which covers every change of mode and every fallback.
//! - Any voter may campaign at any time, which covers timeouts, fast elections and transfers.
//! - Each reading of a wall clock has any error within the bound. A leader's monotonic clock is as
//!   slow as allowed, and a voter's as fast.
//!
//! Appends and promises arrive at once or never; a delay would only shorten a lease. Votes may
//! be delayed. The numbers of elections, membership changes and closed timestamps are bounded.

mod state;
mod steps;
#[cfg(test)]
mod tests;

use stateright::{Model, Property};

pub use self::{state::State, steps::Step};

/// The name of the safety property.
pub const NO_STALE_READ: &str = "no stale read";

/// A set of members, one bit each.
pub type Set = u8;

/// What one check explores.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// The initial voters. Member 0 leads.
    pub voters: Set,
    /// Voters that may lead and issue read indexes, but expose no write.
    pub witnesses: Set,
    pub has_leases: bool,
    pub closed_timestamps: usize,
    pub elections: u8,
    /// Additions and removals of a voter.
    pub changes: u8,
    /// A rule to leave out, to show that the check depends on it.
    pub without: Option<Rule>,
}

/// The rules that the implementation follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A voter withholds a granted vote until its promise has expired.
    VoterWaits,
    /// So does a candidate, for its own vote.
    CandidateWaits,
    /// A voter promises only to the leader whose vote it holds.
    PromiseNeedsVote,
    /// The leader relies on a promise for less time than it lasts.
    DriftMargin,
    /// A leader that has released the voters for a transfer uses no promise again.
    ReleaseEndsLease,
    /// A leader that is being removed has no lease.
    LeaderIsVoter,
    /// A process waits out what its predecessor may have promised or received.
    StartWaits,
    /// A member does not use a clock that has stepped or was suspended.
    JumpIsDetected,
    /// An entry is applied only when the earliest possible time has reached its timestamp.
    ApplyUsesEarliest,
    /// Without a usable clock, it is applied when its delay has passed since it was received.
    FallbackWaits,
    /// The leader adds the delay to the earliest possible time.
    StampUsesEarliest,
    /// A read needs a timestamp beyond the latest possible time.
    ReadUsesLatest,
    /// A read needs a committed timestamp.
    ReadNeedsCommit,
}

impl Scope {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

impl Model for Scope {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.voters)]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Step>) {
        Step::list(self, actions);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = *state;
        next.take(step, self)?;
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_STALE_READ, |scope, state: &State| {
                state.read_indexes(scope).all(|(_, index)| index >= state.visible)
            }),
            Property::sometimes("a local read under a later leader", |scope, state: &State| {
                state.read_indexes(scope).any(|(member, _)| member.vote > 0)
            }),
        ]
    }
}
