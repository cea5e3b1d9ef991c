//! Member 1, by default a follower of 2, in situations that the simulation rarely produces.

use super::*;

const TICK: Duration = Duration::from_millis(50);

/// A follower whose peers respond at every tick, if they have a report.
struct Follower {
    tracker: Tracker,
    sample: Sample,
    reports: BTreeMap<u64, HealthReport>,
}

impl Follower {
    fn new() -> Follower {
        let timing = Timing { heartbeat: TICK * 2, election: TICK * 20 };
        let link = LinkProgress { is_connected: true, ..LinkProgress::default() };
        let sample = Sample {
            progress: Progress {
                leadership: Leadership { leader: Some(MemberId(2)), term: 1 },
                voters: [1, 2, 3].map(MemberId).into(),
                ..Progress::default()
            },
            links: [2, 3].map(|id| (MemberId(id), link)).into(),
            witnesses: BTreeSet::new(),
            timing,
            oldest_proposal: None,
            may_lead: true,
            has_caught_up: true,
        };
        let report = || HealthReport { term: 1, has_leader: true, ..HealthReport::default() };
        let reports = [2, 3].map(|id| (id, report())).into();
        Follower { tracker: Tracker::new(MemberId(1), 1, timing), sample, reports }
    }

    /// Runs for `ms`, during which every member applies one entry per tick.
    fn run(&mut self, ms: u64) -> HealthState {
        for _ in 0..ms / millis(TICK) {
            self.sample.progress.applied += 1;
            for (id, report) in &mut self.reports {
                report.applied += 1;
                self.tracker.receive(MemberId(*id), report.clone());
            }
            self.tracker.advance(TICK, Duration::ZERO);
            self.tracker.observe(self.sample.clone());
        }
        self.tracker.state()
    }

    fn report(&mut self, id: u64) -> &mut HealthReport {
        self.reports.get_mut(&id).unwrap()
    }

    fn link(&mut self, id: u64) -> &mut LinkProgress {
        self.sample.links.get_mut(&MemberId(id)).unwrap()
    }
}

#[test]
fn restarted_member_becomes_healthy_if_its_lag_stays_within_the_limit() {
    for (lag_ms, expected) in [(1500, Condition::Healthy), (3500, Condition::Starting)] {
        let mut follower = Follower::new();
        follower.report(2).applied = lag_ms / millis(TICK);
        follower.sample.has_caught_up = false;
        follower.run(4000);
        follower.sample.has_caught_up = true;
        assert_eq!(follower.run(1000).condition, Condition::Starting);
        assert_eq!(follower.run(10_000).condition, expected);
    }
}

#[test]
fn distant_peer_has_time_to_miss_the_leader() {
    let mut follower = Follower::new();
    follower.link(3).round_trip = Duration::from_millis(200);
    follower.run(1000);
    follower.reports.remove(&2);
    follower.link(2).is_connected = false;
    assert_eq!(follower.run(700).service, Service::Hold);
    assert_eq!(follower.run(700).service, Service::Redirect);
}

#[test]
fn log_is_not_compared_with_that_of_a_witness() {
    for (witness, expected) in [(Some(3), Condition::Healthy), (None, Condition::LogStalled)] {
        let mut follower = Follower::new();
        follower.sample.witnesses.extend(witness.map(MemberId));
        follower.report(2).slowest_log_ms = 1500;
        follower.sample.progress.log_batch = Some(1);
        assert_eq!(follower.run(1500).condition, expected);
    }
}

#[test]
fn restart_is_advised_only_if_the_peers_can_commit() {
    let mut follower = Follower::new();
    follower.sample.progress.log_batch = Some(1);
    assert!(follower.run(21_000).needs_restart);
    follower.report(2).log_stall_ms = 21_000;
    assert!(!follower.run(50).needs_restart);
}

/// Returns the successors of member 1 as a leader that has lost 3, and keeps losing 2.
fn successors_of_flapping_leader(condition_of_2: Condition) -> Vec<MemberId> {
    let mut leader = Follower::new();
    leader.sample.progress.leadership.leader = Some(MemberId(1));
    let report = leader.report(2);
    (report.reachable, report.may_lead) = (vec![1, 3], true);
    report.set_condition(condition_of_2);
    leader.run(1000);
    leader.reports.remove(&3);
    leader.link(3).is_connected = false;
    for _ in 0..2 {
        leader.link(2).is_connected = false;
        leader.run(600);
        leader.link(2).is_connected = true;
        leader.run(400);
    }
    leader.tracker.step_down().map_or_else(Vec::new, |advice| advice.successors)
}

#[test]
fn flapping_leader_steps_down_for_a_peer_that_its_own_links_degrade() {
    use Condition::{ApplyStalled, Behind, Healthy, Isolated, LogStalled, NoLeader, Starting};
    for condition in [Healthy, Isolated, Behind, NoLeader] {
        assert_eq!(successors_of_flapping_leader(condition), [MemberId(2)], "{condition:?}");
    }
    for condition in [Starting, ApplyStalled, LogStalled] {
        assert_eq!(successors_of_flapping_leader(condition), [], "{condition:?}");
    }
}
