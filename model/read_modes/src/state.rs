//! The state of the model, and the reads that it allows. Times count down, in ticks of true time.

use crate::{Rule, Scope, Set};

pub(crate) const MEMBERS: usize = 3;
pub(crate) const TIMESTAMPS_MAX: usize = 2;
const ENTRIES_MAX: usize = 8;

/// The error bound of a wall clock.
pub(crate) const BOUND: i8 = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Payload {
    #[default]
    Write,
    /// Two equal sets, except in a joint configuration.
    Voters([Set; 2]),
    /// Refers to [`State::timestamps`].
    ClosedTimestamp(u8),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Entry {
    pub(crate) vote: u8,
    pub(crate) payload: Payload,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    #[default]
    Follower,
    /// Has granted its vote, and not yet replied.
    Replying,
    /// With the votes that it has received.
    Candidate(Set),
    Leader {
        /// For how long it relies on each member's promise.
        lease: [u8; MEMBERS],
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Member {
    /// Stands for a term and a candidate.
    pub(crate) vote: u8,
    pub(crate) role: Role,
    pub(crate) entries: [Entry; ENTRIES_MAX],
    pub(crate) length: u8,
    pub(crate) committed: u8,
    /// The rest of its promise, and the vote to which it was last given.
    pub(crate) promise: (u8, u8),
    /// The rest of the delay of each closed timestamp that this process has received.
    pub(crate) delays: [u8; TIMESTAMPS_MAX],
    /// The rest of the wait at startup.
    pub(crate) starting: u8,
}

/// A state of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub(crate) members: [Member; MEMBERS],
    /// The time until each closed timestamp.
    pub(crate) timestamps: [Option<i8>; TIMESTAMPS_MAX],
    /// The highest index that a member has applied.
    pub(crate) visible: u8,
    /// One bit for each vote whose leader has begun a transfer.
    pub(crate) released: u8,
    pub(crate) elections: u8,
    pub(crate) changes: u8,
}

impl Member {
    pub(crate) fn log(&self) -> &[Entry] {
        &self.entries[..usize::from(self.length)]
    }

    pub(crate) fn append(&mut self, payload: Payload) {
        self.entries[usize::from(self.length)] = Entry { vote: self.vote, payload };
        self.length += 1;
    }

    pub(crate) fn last_id(&self) -> (Option<u8>, u8) {
        (self.log().last().map(|entry| entry.vote), self.length)
    }

    pub(crate) fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    pub(crate) fn voters(&self) -> [Set; 2] {
        let sets = self.log().iter().rev().find_map(|entry| match entry.payload {
            Payload::Voters(sets) => Some(sets),
            Payload::Write | Payload::ClosedTimestamp(_) => None,
        });
        sets.expect("the first entry lists the voters")
    }

    pub(crate) fn is_quorum(&self, includes: impl Fn(usize) -> bool) -> bool {
        let members: Set = (0..MEMBERS).filter(|id| includes(*id)).map(|id| 1 << id).sum();
        self.voters().iter().all(|set| (set & members).count_ones() * 2 > set.count_ones())
    }
}

impl Scope {
    /// Returns the possible errors of a time that is read from a wall clock, after `rule` has
    /// shifted it by `shift`.
    pub(crate) fn errors(&self, rule: Rule, shift: i8) -> impl Iterator<Item = i8> + use<> {
        let most = BOUND + i8::from(!self.has(Rule::JumpIsDetected));
        let shift = if self.has(rule) { shift } else { 0 };
        shift - most..=shift + most
    }
}

impl State {
    pub(crate) fn new(voters: Set) -> State {
        let mut member = Member { committed: 1, ..Member::default() };
        member.append(Payload::Voters([voters; 2]));
        let mut members = [member; MEMBERS];
        members[0].role = Role::Leader { lease: [0; MEMBERS] };
        State { members, visible: 1, ..State::default() }
    }

    /// Returns the lowest read indexes that members could obtain now without a message.
    pub(crate) fn read_indexes(&self, scope: &Scope) -> impl Iterator<Item = (&Member, u8)> {
        self.members.iter().enumerate().flat_map(move |(id, member)| {
            let indexes = [self.lease_index(id, scope), self.closed_index(member, scope)];
            indexes.into_iter().flatten().map(move |index| (member, index))
        })
    }

    fn lease_index(&self, id: usize, scope: &Scope) -> Option<u8> {
        let leader = &self.members[id];
        let Role::Leader { lease } = leader.role else { return None };
        let is_released = self.released & 1 << leader.vote != 0;
        let is_leaving = leader.voters().iter().any(|set| set & 1 << id == 0);
        let has_ended = is_released && scope.has(Rule::ReleaseEndsLease)
            || is_leaving && scope.has(Rule::LeaderIsVoter);
        let has_committed = leader.entries[usize::from(leader.committed) - 1].vote == leader.vote;
        let index = if has_committed { leader.committed } else { leader.length };
        leader.is_quorum(|voter| voter == id || !has_ended && lease[voter] > 0).then_some(index)
    }

    fn closed_index(&self, member: &Member, scope: &Scope) -> Option<u8> {
        let end = if scope.has(Rule::ReadNeedsCommit) { member.committed } else { member.length };
        (0..end).find(|before| match member.entries[usize::from(*before)].payload {
            Payload::ClosedTimestamp(number) => scope
                .errors(Rule::ReadUsesLatest, BOUND)
                .any(|now| self.timestamps[usize::from(number)] > Some(now)),
            Payload::Write | Payload::Voters(_) => false,
        })
    }
}
