//! Derives the health state from samples and reports. It has no clock and does no I/O.

mod exchange;
mod succession;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use self::succession::{Eligibility, StepDown};
use super::{
    limits::{Limits, PEER_DELAY_FACTOR, STALL_FATAL, STALL_REPORTED},
    peer::{Contact, Peer},
    timers::{Lag, RecentMax, Timer},
};
use orrery_proto::health::{Condition, HealthReport, MemberHealthState};
use orrery_raft::{Leadership, LinkProgress, Progress};
use orrery_types::{MemberId, Timing};

/// A member's health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealthState {
    pub condition: Condition,
    pub service: Service,
    /// The leader responds or, on the leader, a quorum does. Leases can then be renewed.
    pub has_leader: bool,
    /// The member applies its leader's entries soon enough for requests to complete, though slowly.
    pub is_progressing: bool,
    /// The log has been stalled for so long, while the peers' logs work, that a restart is advised.
    pub needs_restart: bool,
}

/// What a member should do with requests that need the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Service {
    Serve,
    /// They cannot complete now. A write should wait, because once it is proposed it cannot be sent
    /// elsewhere.
    #[default]
    Hold,
    /// They cannot complete here, and another member is likely to do better.
    Redirect,
}

/// The local inputs at one time.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) progress: Progress,
    pub(super) links: BTreeMap<MemberId, LinkProgress>,
    pub(super) witnesses: BTreeSet<MemberId>,
    pub(super) timing: Timing,
    pub(super) oldest_proposal: Option<u64>,
    pub(super) may_lead: bool,
    pub(super) has_caught_up: bool,
}

/// Each timer runs while its symptom lasts.
#[derive(Debug, Default)]
struct Timers {
    /// The same log write is pending.
    log: Timer,
    /// The log has uncommitted entries, and none is committed.
    quorum: Timer,
    /// Entries could be applied, and none is.
    apply: Timer,
    /// The cluster has committed more, and nothing is applied.
    commit: Timer,
    /// A peer has applied more, and nothing is applied.
    trailing: Timer,
    /// The same proposal is the oldest.
    proposal: Timer,
    leaderless: Timer,
    /// Leaderless for a reason other than an election.
    isolated: Timer,
    /// There is a leader, and this process has not caught up with it yet.
    starting: Timer,
    /// Nothing keeps requests from completing.
    serving: Timer,
    /// There is a leader, and the lag is within its limit.
    steady: Timer,
    /// No log write is slow.
    log_works: Timer,
    /// Nothing is applied.
    idle: Timer,
    /// The condition is the same.
    condition: Timer,
    unhealthy: Timer,
}

pub(super) struct Tracker {
    id: MemberId,
    run: u64,
    sequence: u64,
    /// The time for which the monitor has run.
    now: Duration,
    limits: Limits,
    progress: Progress,
    may_lead: bool,
    peers: BTreeMap<MemberId, Peer>,
    timers: Timers,
    lag: Lag,
    slowest_log: RecentMax,
    slowest_apply: RecentMax,
    longest_pause: RecentMax,
    /// This process has caught up once.
    has_started: bool,
    /// The log is much slower than the peers' logs.
    is_log_outlier: bool,
    is_checking: bool,
    state: HealthState,
}

impl Tracker {
    pub(super) fn new(id: MemberId, run: u64, timing: Timing) -> Tracker {
        Tracker {
            id,
            run,
            sequence: 0,
            now: Duration::ZERO,
            limits: Limits::new(timing),
            progress: Progress::default(),
            may_lead: false,
            peers: BTreeMap::new(),
            timers: Timers::default(),
            lag: Lag::default(),
            slowest_log: RecentMax::default(),
            slowest_apply: RecentMax::default(),
            longest_pause: RecentMax::default(),
            has_started: false,
            is_log_outlier: false,
            is_checking: true,
            state: HealthState::default(),
        }
    }

    /// Advances the time. `late` is the time beyond `elapsed` by which this sample is overdue. More
    /// than a timer's usual error means that the process was not scheduled, and does not count.
    pub(super) fn advance(&mut self, elapsed: Duration, late: Duration) {
        self.now += elapsed + late.min(self.limits.tick / 10);
        self.longest_pause.observe(self.now, late);
    }

    pub(super) fn observe(&mut self, sample: Sample) {
        let before = (self.state.condition, self.is_checking, self.reachable());
        self.limits = Limits::new(sample.timing);
        self.progress = sample.progress;
        self.may_lead = sample.may_lead;
        self.peers.retain(|id, _| sample.links.contains_key(id));
        for (id, link) in sample.links {
            let peer = self.peers.entry(id).or_default();
            peer.is_witness = sample.witnesses.contains(&id);
            peer.observe(self.now, link, &self.limits);
        }
        self.timers.proposal.observe(self.now, sample.oldest_proposal);
        self.observe_log();
        self.observe_apply();
        self.observe_leader();
        self.observe_successors();
        self.update_service(sample.has_caught_up);
        self.state.condition = self.condition();
        self.state.needs_restart =
            self.is_log_outlier && self.timers.log.age() >= STALL_FATAL && self.peers_can_commit();
        self.timers.condition.observe(self.now, Some(self.state.condition as u64));
        self.timers.unhealthy.observe_if(self.now, self.state.condition != Condition::Healthy);
        self.is_checking = self.suspects_fault(sample.timing.heartbeat);
        if before != (self.state.condition, self.is_checking, self.reachable()) {
            self.peers.values_mut().for_each(Peer::schedule_exchange);
        }
    }

    fn observe_log(&mut self) {
        self.timers.log.observe(self.now, self.progress.log_batch);
        let age = self.timers.log.age();
        self.slowest_log.observe(self.now, age);
        // A witness or learner often has other storage, and cannot replace this member.
        let voters = self.progress.voters.iter().filter_map(|id| self.peers.get(id));
        let reports = voters.filter(|peer| !peer.is_witness).flat_map(|peer| &peer.report);
        let allowance = allowance(reports.map(|report| report.slowest_log_ms));
        let exceeds = |limit| allowance.is_some_and(|allowance| age >= limit + allowance);
        // The next slow write is noticed before the last one is forgiven.
        self.timers.log_works.observe_if(self.now, !exceeds(self.limits.recovered / 2));
        if exceeds(self.limits.stall) {
            self.is_log_outlier = true;
        } else if self.timers.log_works.age()
            >= self.limits.recovered + allowance.unwrap_or_default()
        {
            self.is_log_outlier = false;
        }
    }

    fn observe_apply(&mut self) {
        let Progress { applied, can_apply, committed, last_index, .. } = self.progress;
        let peer_applied = self.data_reports().map(|report| report.applied).max().unwrap_or(0);
        self.timers.quorum.observe(self.now, (last_index > committed).then_some(committed));
        self.timers.apply.observe(self.now, can_apply.then_some(applied));
        self.timers.commit.observe(self.now, (committed > applied).then_some(applied));
        self.timers.trailing.observe(self.now, (peer_applied > applied).then_some(applied));
        self.timers.idle.observe(self.now, Some(applied));
        self.slowest_apply.observe(self.now, self.timers.apply.age());
        self.lag.observe(self.now, applied, peer_applied);
    }

    fn observe_leader(&mut self) {
        let Leadership { leader, term } = self.progress.leadership;
        let is_prompt = |peer: &Peer| peer.contact == Contact::Prompt;
        let reaches_quorum = self.is_quorum(|id| self.peers.get(&id).is_none_or(is_prompt));
        let followed_term = self.reports().filter(|r| r.has_leader).map(|r| r.term).max();
        let has_leader = match leader {
            None => false,
            // openraft's state is outdated, for example because its core waits for the disk.
            Some(_) if followed_term > Some(term) => false,
            Some(leader) if leader == self.id => reaches_quorum,
            Some(leader) => self.peers.get(&leader).is_some_and(is_prompt),
        };
        let mut prompt_reports =
            self.peers.values().filter(|peer| is_prompt(peer)).flat_map(|peer| &peer.report);
        let is_election = reaches_quorum && !prompt_reports.any(|report| report.has_leader);
        self.state.has_leader = has_leader;
        self.timers.leaderless.observe_if(self.now, !has_leader);
        self.timers.isolated.observe_if(self.now, !has_leader && !is_election);
    }

    fn update_service(&mut self, has_caught_up: bool) {
        let Limits { tick, degraded, recovered, stall, .. } = self.limits;
        let was_redirecting = self.state.service == Service::Redirect;
        let allowance = self.apply_allowance();
        let trailing = self.timers.trailing.age().saturating_sub(allowance);
        let lag = self.lag.get().saturating_sub(allowance);
        let is_blocked = !self.state.has_leader || trailing >= tick / 2;
        self.timers.steady.observe_if(self.now, self.state.has_leader && lag < self.limits.lag);
        let is_near = lag < stall || self.timers.steady.age() >= self.limits.steady;
        let has_just_started = !self.has_started && has_caught_up && !is_blocked && is_near;
        self.has_started |= has_just_started;
        self.timers.starting.observe_if(self.now, !self.has_started && self.state.has_leader);
        let must_redirect = self.timers.isolated.age() >= degraded + self.isolation_allowance()
            || self.timers.starting.age() >= degraded + allowance
            || trailing >= degraded
            || lag >= self.limits.lag
            || (was_redirecting && !is_near)
            // A stalled log alone fails no request, but this member is about to vote for its
            // successor, and that blocks openraft's core.
            || (self.is_log_outlier && self.stall_step_down().is_some());
        // After a restart, the lag is known only once it has been observed for that long.
        let is_lag_known = self.has_started || self.timers.starting.age() >= self.limits.steady;
        self.state.is_progressing =
            self.state.has_leader && trailing < stall && is_lag_known && lag < self.limits.lag * 2;
        let is_serving = self.has_started && !is_blocked && !must_redirect;
        self.timers.serving.observe_if(self.now, is_serving);
        let has_recovered = has_just_started || self.timers.serving.age() >= recovered;
        self.state.service = if must_redirect || (was_redirecting && !has_recovered) {
            Service::Redirect
        } else if is_serving && self.timers.trailing.age() < tick / 2 + self.delivery_time() {
            Service::Serve
        } else {
            Service::Hold
        };
    }

    /// Names the most specific cause of the state.
    fn condition(&self) -> Condition {
        let Timers { log, apply, leaderless, isolated, .. } = &self.timers;
        let is_redirecting = self.state.service == Service::Redirect;
        // A member that catches up applies large batches, each of which takes long.
        let is_catching_up =
            matches!(self.state.condition, Condition::Starting | Condition::Behind);
        let apply_limit =
            if is_redirecting && !is_catching_up { self.limits.degraded } else { STALL_REPORTED };
        // A member that waits for its vote to be saved loses its leader although its links work.
        let waits_for_vote = is_redirecting
            && self.reaches_quorum()
            && log.age().min(isolated.age()) >= self.limits.degraded;
        if self.is_log_outlier || waits_for_vote || log.age() >= STALL_REPORTED {
            Condition::LogStalled
        } else if apply.age() >= apply_limit {
            Condition::ApplyStalled
        } else if !self.has_started {
            Condition::Starting
        } else if is_redirecting && isolated.age() >= self.limits.degraded {
            Condition::Isolated
        } else if leaderless.age() >= self.limits.stall && self.progress.leadership.leader.is_none()
        {
            Condition::NoLeader
        } else if !is_redirecting {
            Condition::Healthy
        } else if self.state.condition == Condition::Healthy || self.lag.get() >= self.limits.stall
        {
            Condition::Behind
        } else {
            // The member is recovering.
            self.state.condition
        }
    }

    /// Returns whether anything takes long enough to compare this member with its peers.
    fn suspects_fault(&self, heartbeat: Duration) -> bool {
        let Timers { log, commit, proposal, .. } = &self.timers;
        let usual = self.limits.tick * 3 / 4 + self.round_trip() * 2;
        self.state.service != Service::Serve
            || self.state.condition != Condition::Healthy
            || commit.age().max(proposal.age()).max(self.lag.get()) >= usual
            || log.age() >= self.limits.recovered
            || self.progress.silence >= heartbeat + usual
            || self.has_better_connected_peer()
    }

    /// Returns the time that it takes to tell isolation from an election. A distant peer needs two
    /// round trips to miss the leader, and one to report that.
    fn isolation_allowance(&self) -> Duration {
        let is_following = |peer: &&Peer| {
            peer.contact == Contact::Prompt && peer.report.as_ref().is_some_and(|r| r.has_leader)
        };
        let nearest = self.peers.values().filter(is_following).map(|p| p.link.round_trip).min();
        self.round_trip().max(nearest.unwrap_or_default() * 3)
    }

    /// Returns whether the peers with working logs are a quorum without this member.
    fn peers_can_commit(&self) -> bool {
        let works = |report: &HealthReport| {
            report.condition() != Condition::LogStalled
                && report.log_stall_ms < millis(self.limits.stall)
        };
        self.is_quorum(|id| self.peers.get(&id).and_then(|p| p.report.as_ref()).is_some_and(works))
    }

    /// Returns by how much this member may apply later than its peers, apart from the limits.
    fn apply_allowance(&self) -> Duration {
        // A stalled log shows that the delay is not due to load.
        if self.is_log_outlier {
            return self.delivery_time();
        }
        let ahead = self.data_reports().filter(|report| report.applied > self.progress.applied);
        let slowest = allowance(ahead.map(|report| report.slowest_apply_ms));
        slowest.unwrap_or_default() + self.delivery_time()
    }

    /// Returns how much later than a peer this member may learn of a commit.
    fn delivery_time(&self) -> Duration {
        // A leader that is short of CPU time sends entries in bursts.
        let leader = self.progress.leadership.leader.and_then(|id| self.peers.get(&id));
        self.round_trip() + leader.map_or(Duration::ZERO, |leader| leader.pause(&self.limits))
    }

    /// Returns the round-trip time to the leader or, on the leader and without one, to the nearest
    /// quorum.
    fn round_trip(&self) -> Duration {
        let to = |id: &MemberId| self.peers.get(id).map(|peer| peer.link.round_trip);
        self.progress.leadership.leader.as_ref().and_then(to).unwrap_or_else(|| {
            let voters = self.progress.voters.iter();
            let mut times: Vec<Duration> = voters.map(|id| to(id).unwrap_or_default()).collect();
            times.sort_unstable();
            times.get(times.len() / 2).copied().unwrap_or_default()
        })
    }

    fn is_quorum(&self, includes: impl Fn(MemberId) -> bool) -> bool {
        let voters = &self.progress.voters;
        voters.iter().filter(|id| includes(**id)).count() * 2 > voters.len()
    }

    fn reports(&self) -> impl Iterator<Item = &HealthReport> {
        self.peers.values().flat_map(|peer| &peer.report)
    }

    /// Leaves out witnesses, which apply far faster because they store no keys.
    fn data_reports(&self) -> impl Iterator<Item = &HealthReport> {
        self.peers.values().filter(|peer| !peer.is_witness).flat_map(|peer| &peer.report)
    }

    fn reachable(&self) -> Vec<u64> {
        let peers = self.peers.iter().filter(|(_, peer)| peer.contact != Contact::Lost);
        peers.map(|(id, _)| id.0).collect()
    }

    fn is_anyone_checking(&self) -> bool {
        self.is_checking || self.reports().any(|report| report.is_checking)
    }

    /// Returns the time until the next sample.
    pub(super) fn interval(&self) -> Duration {
        let Timers { idle, proposal, commit, .. } = &self.timers;
        let is_active =
            idle.age() < self.limits.stall || proposal.is_running() || commit.is_running();
        if is_active || self.is_anyone_checking() {
            self.limits.tick
        } else {
            self.limits.idle_tick
        }
    }

    pub(super) fn state(&self) -> HealthState {
        self.state
    }

    pub(super) fn summary(&self) -> MemberHealthState {
        let stall = match self.state.condition {
            Condition::LogStalled => self.log_stall(),
            Condition::ApplyStalled => self.apply_stall(),
            _ => Duration::ZERO,
        };
        let age_ms = millis(stall.max(self.timers.condition.age()));
        MemberHealthState { condition: self.state.condition.into(), age_ms }
    }

    /// Returns whether entries have waited unusually long for a quorum.
    pub(super) fn is_commit_blocked(&self) -> bool {
        self.timers.quorum.age() >= self.limits.recovered
    }

    /// Returns for how long the pending log write has made no progress.
    pub(super) fn log_stall(&self) -> Duration {
        self.timers.log.age()
    }

    /// Returns for how long committed entries have waited without any being applied.
    pub(super) fn apply_stall(&self) -> Duration {
        self.timers.apply.age()
    }

    pub(super) fn leadership(&self) -> Leadership {
        self.progress.leadership
    }

    pub(super) fn peers(&self) -> &BTreeMap<MemberId, Peer> {
        &self.peers
    }

    /// Returns whether contact with a quorum, including this member, is not lost.
    pub(super) fn reaches_quorum(&self) -> bool {
        self.is_quorum(|id| self.peers.get(&id).is_none_or(|peer| peer.contact != Contact::Lost))
    }
}

/// Returns the extension of a limit, given the peers' delays in ms; `None` without any to compare.
fn allowance(delays_ms: impl Iterator<Item = u64>) -> Option<Duration> {
    delays_ms.min().map(|fastest| Duration::from_millis(fastest) * PEER_DELAY_FACTOR)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
