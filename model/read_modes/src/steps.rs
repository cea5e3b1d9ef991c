//! The transitions of the model.

use crate::{
    Rule, Scope,
    state::{BOUND, MEMBERS, Payload, Role, State, TIMESTAMPS_MAX},
};

/// The length of a promise, of the delay of a closed timestamp, and of the wait at startup.
const PERIOD: u8 = 1;

/// One transition. The first number is the member that acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Tick,
    /// A tick during which this member's monotonic clock stands still.
    Suspend(usize),
    Restart(usize),
    Campaign(usize),
    Vote(usize, usize),
    Reply(usize, usize),
    Win(usize),
    Replicate(usize, usize),
    Commit(usize),
    Apply(usize),
    /// Begins to add or remove the second member.
    EnterJoint(usize, usize),
    LeaveJoint(usize),
    /// Obtains a promise from the second member.
    Renew(usize, usize),
    BeginTransfer(usize),
    ReceiveTransfer(usize),
    /// With this error of the leader's time.
    CloseTimestamp(usize, i8),
}

impl Step {
    /// Lists all steps, whether or not they are possible.
    pub(crate) fn list(scope: &Scope, steps: &mut Vec<Step>) {
        use Step as S;
        steps.push(S::Tick);
        for id in 0..MEMBERS {
            let own = [S::Restart, S::Campaign, S::Win, S::Commit, S::Apply, S::LeaveJoint];
            steps.extend(own.map(|step| step(id)));
            steps.extend((0..MEMBERS).map(|other| S::EnterJoint(id, other)));
            let errors = scope.errors(Rule::StampUsesEarliest, -BOUND);
            steps.extend(errors.map(|error| S::CloseTimestamp(id, error)));
            for other in (0..MEMBERS).filter(|other| *other != id) {
                steps.extend([S::Vote, S::Reply, S::Replicate].map(|step| step(id, other)));
                steps.extend(scope.has_leases.then_some(S::Renew(id, other)));
            }
            if scope.has_leases {
                steps.extend([S::Suspend(id), S::BeginTransfer(id), S::ReceiveTransfer(id)]);
            }
        }
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

impl State {
    /// Takes a step, or returns `None` if it is not possible.
    pub(crate) fn take(&mut self, step: Step, scope: &Scope) -> Option<()> {
        match step {
            Step::Tick => self.tick(),
            Step::Suspend(id) => self.suspend(id, scope),
            Step::Restart(id) => self.restart(id, scope),
            Step::Campaign(id) => self.campaign(id, scope)?,
            Step::Vote(id, candidate) => self.vote(id, candidate)?,
            Step::Reply(id, candidate) => self.reply(id, candidate, scope)?,
            Step::Win(id) => self.win(id, scope)?,
            Step::Replicate(id, follower) => self.replicate(id, follower)?,
            Step::Commit(id) => self.commit(id)?,
            Step::Apply(id) => self.apply(id, scope)?,
            Step::EnterJoint(id, other) => {
                let [old, new] = self.members[id].voters();
                require(old == new && old != 1 << other && self.changes < scope.changes)?;
                self.changes += 1;
                self.reconfigure(id, Payload::Voters([old, old ^ 1 << other]))?;
            }
            Step::LeaveJoint(id) => {
                let [old, new] = self.members[id].voters();
                require(old != new)?;
                self.reconfigure(id, Payload::Voters([new; 2]))?;
            }
            Step::Renew(id, voter) => self.renew(id, voter, scope)?,
            Step::BeginTransfer(id) => {
                require(self.members[id].is_leader())?;
                self.released |= 1 << self.members[id].vote;
            }
            Step::ReceiveTransfer(id) => {
                // From the leader that has the promise, or a later one.
                require(self.released >> self.members[id].promise.1 != 0)?;
                self.members[id].promise = (0, 0);
            }
            Step::CloseTimestamp(id, error) => {
                require(self.members[id].is_leader())?;
                let unused = &self.timestamps[..scope.closed_timestamps];
                let number = unused.iter().position(Option::is_none)?;
                self.timestamps[number] = Some((PERIOD.cast_signed() + error).max(-BOUND));
                self.members[id].append(Payload::ClosedTimestamp(number.try_into().ok()?));
                self.members[id].delays[number] = PERIOD;
            }
        }
        Some(())
    }

    fn tick(&mut self) {
        let count_down = |time: &mut u8| *time = time.saturating_sub(1);
        for member in &mut self.members {
            [&mut member.promise.0, &mut member.starting].into_iter().for_each(count_down);
            member.delays.iter_mut().for_each(count_down);
            if let Role::Leader { lease } = &mut member.role {
                lease.iter_mut().for_each(count_down);
            }
            if member.promise.0 == 0 {
                member.promise.1 = 0;
            }
        }
        // No clock can tell earlier times apart in a way that matters.
        self.timestamps.iter_mut().flatten().for_each(|time| *time = (*time - 1).max(-BOUND));
    }

    fn suspend(&mut self, id: usize, scope: &Scope) {
        let mut member = self.members[id];
        self.tick();
        if member.is_leader() && scope.has(Rule::JumpIsDetected) {
            member.role = Role::Leader { lease: [0; MEMBERS] };
        }
        self.members[id] = member;
    }

    fn restart(&mut self, id: usize, scope: &Scope) {
        let member = &mut self.members[id];
        member.role = Role::Follower;
        let promise = std::mem::take(&mut member.promise);
        let delays = std::mem::take(&mut member.delays);
        // With nothing to forget, waiting is the same as taking no step.
        if (promise.0 > 0 || delays != [0; TIMESTAMPS_MAX]) && scope.has(Rule::StartWaits) {
            member.starting = PERIOD;
        }
    }

    fn campaign(&mut self, id: usize, scope: &Scope) -> Option<()> {
        let member = &mut self.members[id];
        let is_voter = member.voters().iter().any(|set| set & 1 << id != 0);
        require(is_voter && member.starting == 0 && self.elections < scope.elections)?;
        self.elections += 1;
        (member.vote, member.role) = (self.elections, Role::Candidate(1 << id));
        Some(())
    }

    fn vote(&mut self, id: usize, candidate: usize) -> Option<()> {
        let candidate = self.members[candidate];
        let voter = &mut self.members[id];
        require(matches!(candidate.role, Role::Candidate(_)) && voter.starting == 0)?;
        require(voter.vote < candidate.vote && voter.last_id() <= candidate.last_id())?;
        (voter.vote, voter.role) = (candidate.vote, Role::Replying);
        Some(())
    }

    fn reply(&mut self, id: usize, candidate: usize, scope: &Scope) -> Option<()> {
        let [voter, candidate] = self.members.get_disjoint_mut([id, candidate]).ok()?;
        let Role::Candidate(votes) = &mut candidate.role else { return None };
        require(voter.role == Role::Replying && voter.vote == candidate.vote)?;
        require(voter.promise.0 == 0 || !scope.has(Rule::VoterWaits))?;
        voter.role = Role::Follower;
        *votes |= 1 << id;
        Some(())
    }

    fn win(&mut self, id: usize, scope: &Scope) -> Option<()> {
        let member = &mut self.members[id];
        let Role::Candidate(votes) = member.role else { return None };
        require(member.is_quorum(|voter| votes & 1 << voter != 0))?;
        // A candidate waits by holding back replies, and a sole voter needs none.
        require(votes == 1 << id || member.promise.0 == 0 || !scope.has(Rule::CandidateWaits))?;
        member.role = Role::Leader { lease: [0; MEMBERS] };
        member.append(Payload::Write);
        Some(())
    }

    fn replicate(&mut self, id: usize, follower: usize) -> Option<()> {
        let [leader, follower] = self.members.get_disjoint_mut([id, follower]).ok()?;
        require(leader.is_leader() && follower.vote <= leader.vote && follower.starting == 0)?;
        for entry in leader.log() {
            if let Payload::ClosedTimestamp(number) = entry.payload
                && !follower.log().contains(entry)
            {
                follower.delays[usize::from(number)] = PERIOD;
            }
        }
        (follower.vote, follower.role) = (leader.vote, Role::Follower);
        (follower.entries, follower.length) = (leader.entries, leader.length);
        follower.committed = follower.committed.max(leader.committed);
        Some(())
    }

    fn commit(&mut self, id: usize) -> Option<()> {
        let leader = self.members[id];
        require(leader.is_leader())?;
        self.members[id].committed = (leader.committed..=leader.length).rfind(|length| {
            let prefix = &leader.entries[..usize::from(*length)];
            prefix.last().is_some_and(|entry| entry.vote == leader.vote)
                && leader.is_quorum(|voter| self.members[voter].log().starts_with(prefix))
        })?;
        Some(())
    }

    fn apply(&mut self, id: usize, scope: &Scope) -> Option<()> {
        let member = &self.members[id];
        require(scope.witnesses & 1 << id == 0)?;
        require(member.starting == 0 && member.committed > self.visible)?;
        if let Payload::ClosedTimestamp(number) = member.entries[usize::from(self.visible)].payload
        {
            let timestamp = self.timestamps[usize::from(number)]?;
            let is_past = scope.errors(Rule::ApplyUsesEarliest, -BOUND).any(|now| timestamp <= now);
            let has_waited = member.delays[usize::from(number)] == 0;
            require(is_past || has_waited || !scope.has(Rule::FallbackWaits))?;
        }
        self.visible += 1;
        Some(())
    }

    fn reconfigure(&mut self, id: usize, voters: Payload) -> Option<()> {
        let leader = &mut self.members[id];
        let mut uncommitted = leader.log()[usize::from(leader.committed)..].iter();
        let is_settled = uncommitted.all(|e| matches!(e.payload, Payload::ClosedTimestamp(_)));
        require(leader.is_leader() && is_settled)?;
        leader.append(voters);
        Some(())
    }

    fn renew(&mut self, id: usize, voter_id: usize, scope: &Scope) -> Option<()> {
        let [leader, voter] = self.members.get_disjoint_mut([id, voter_id]).ok()?;
        let Role::Leader { lease } = &mut leader.role else { return None };
        require(voter.starting == 0)?;
        require(voter.vote == leader.vote || !scope.has(Rule::PromiseNeedsVote))?;
        voter.promise = (PERIOD, leader.vote);
        lease[voter_id] = PERIOD + u8::from(!scope.has(Rule::DriftMargin));
        Some(())
    }
}
