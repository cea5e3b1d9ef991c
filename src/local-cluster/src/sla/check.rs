//! Checks each read against its consistency level, using only client observations.
//!
//! Each key is a single-writer register. The writer writes 1, 2, 3, … and starts a write only after
//! the previous one is acknowledged; after a write with an unknown outcome it abandons the key. The
//! key's history is therefore known except for its last write. The rules are:
//!
//! - *strong*: the counter is at least the highest one acknowledged before the read was sent, and
//!   the revision is at least that of any strong read completed by then, in any region;
//! - *bounded*: the counter is at least the highest one acknowledged by the send time minus the
//!   staleness bound;
//! - *session*: the revision is at least that of the request's session token, and never decreases;
//! - *prefix*: the revision never decreases between a response and a later request to the same
//!   member, unless that member restarts: a killed member resumes slightly behind what it had
//!   served;
//! - *eventual*, and all other levels: the read never returns a value that had not been written
//!   yet.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;

use super::probe::{Op, Outcome, Probe};
use orrery_types::Level;

/// A read that violated its consistency level.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Violation {
    pub(crate) level: Level,
    /// Index into the run's regions.
    pub(crate) region: usize,
    /// When the read was sent, in nanoseconds.
    pub(crate) sent: u64,
    pub(crate) text: String,
}

/// Start and acknowledgement times of a key's writes, in counter order from 1.
#[derive(Clone, Debug, Default)]
struct Register {
    started: Vec<u64>,
    /// The last write may have no acknowledgement.
    acknowledged: Vec<u64>,
}

impl Register {
    /// Returns the highest counter acknowledged before `time`.
    fn acknowledged_before(&self, time: u64) -> u64 {
        self.acknowledged.partition_point(|at| *at < time) as u64
    }

    /// Returns the highest counter whose write had started at `time`.
    fn started_at(&self, time: u64) -> u64 {
        self.started.partition_point(|at| *at <= time) as u64
    }
}

/// All writes of a run.
pub(crate) struct Registers(Vec<Register>);

impl Registers {
    /// Collects the writes from `probes`, which may be in any order.
    pub(crate) fn new(probes: &[Probe], keys: usize) -> Registers {
        let mut writes: Vec<&Probe> =
            probes.iter().filter(|probe| probe.act == Op::Write).collect();
        writes.sort_by_key(|write| (write.key, write.counter));
        let mut registers = vec![Register::default(); keys];
        for write in writes {
            let Some(register) = registers.get_mut(write.key) else { continue };
            register.started.push(write.sent);
            if write.outcome == Outcome::Done {
                register.acknowledged.push(write.ended);
            }
        }
        Registers(registers)
    }

    /// Returns the acknowledgement times of lost writes. `last` holds each key's counter from the
    /// final strong read, or `None` if the key could not be read.
    pub(crate) fn lost(&self, last: &[Option<u64>]) -> Vec<u64> {
        let lost = |(register, counter): (&Register, &Option<u64>)| {
            let counter = counter.map_or(usize::MAX, |counter| counter as usize);
            register.acknowledged.get(counter..).unwrap_or_default().to_vec()
        };
        self.0.iter().zip(last).flat_map(lost).collect()
    }
}

/// Returns all violations, ordered by send time.
pub(crate) fn violations(
    probes: &[Probe],
    registers: &Registers,
    max_staleness: Duration,
) -> Vec<Violation> {
    let mut reads: Vec<(&Probe, Level, u64)> = probes.iter().filter_map(read).collect();
    reads.sort_by_key(|(probe, ..)| probe.sent);
    let mut out: Vec<Violation> = reads
        .iter()
        .filter_map(|(probe, level, counter)| {
            let register = registers.0.get(probe.key)?;
            let text = check_read(probe, *level, *counter, register, max_staleness)?;
            Some(violation(probe, *level, text))
        })
        .collect();
    let failures = Failures::new(probes);
    let mut clients: BTreeMap<_, Vec<&Probe>> = BTreeMap::new();
    for (probe, level, _) in reads {
        let client = match level {
            // Monotonic only per member, because another member may lag.
            Level::Prefix => (level, probe.region, probe.member, failures.before(probe)),
            Level::Session => (level, probe.region, 0, 0),
            // Monotonic across all clients.
            Level::Strong => (level, 0, 0, 0),
            Level::Eventual | Level::Bounded => continue,
        };
        clients.entry(client).or_default().push(probe);
    }
    for ((level, ..), reads) in clients {
        out.extend(regressions(&reads, level));
    }
    out.sort_by_key(|violation| violation.sent);
    out
}

/// Sorted times at which each member failed a local read. These indicate restarts, because a
/// running member serves local reads even when partitioned.
struct Failures(BTreeMap<(usize, usize), Vec<u64>>);

impl Failures {
    fn new(probes: &[Probe]) -> Failures {
        let mut failures: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        let is_local =
            |probe: &Probe| matches!(probe.act, Op::Read(Level::Prefix | Level::Eventual));
        let failed = |probe: &&Probe| probe.outcome == Outcome::Failed && is_local(probe);
        for probe in probes.iter().filter(failed) {
            failures.entry((probe.region, probe.member)).or_default().push(probe.ended);
        }
        failures.values_mut().for_each(|ended| ended.sort_unstable());
        Failures(failures)
    }

    /// Returns how many local reads the probe's member had failed before the probe was sent.
    fn before(&self, probe: &Probe) -> usize {
        let ended = self.0.get(&(probe.region, probe.member));
        ended.map_or(0, |ended| ended.partition_point(|at| *at < probe.sent))
    }
}

/// Returns the level and counter of a successful read.
fn read(probe: &Probe) -> Option<(&Probe, Level, u64)> {
    let Op::Read(level) = probe.act else { return None };
    probe.counter.filter(|_| probe.is_done()).map(|counter| (probe, level, counter))
}

fn violation(probe: &Probe, level: Level, text: String) -> Violation {
    Violation { level, region: probe.region, sent: probe.sent, text }
}

/// Checks one read against its register and describes any violation.
fn check_read(
    probe: &Probe,
    level: Level,
    counter: u64,
    register: &Register,
    max_staleness: Duration,
) -> Option<String> {
    let key = probe.key;
    let started = register.started_at(probe.ended);
    if counter > started {
        return Some(format!("key {key} was {counter}, and only {started} had been written"));
    }
    let min = match level {
        Level::Strong => register.acknowledged_before(probe.sent),
        Level::Bounded => {
            let bound = max_staleness.as_nanos().try_into().unwrap_or(u64::MAX);
            register.acknowledged_before(probe.sent.saturating_sub(bound))
        }
        Level::Session | Level::Prefix | Level::Eventual => 0,
    };
    if counter < min {
        return Some(format!("key {key} was {counter}, and {min} had been acknowledged"));
    }
    match (level, probe.token, probe.revision) {
        (Level::Session, Some(token), Some(revision)) if revision < token => {
            Some(format!("got revision {revision}, requested at least {token}"))
        }
        _ => None,
    }
}

/// Finds reads that returned a lower revision than the client had seen before sending them. `sent`
/// must be in send order.
fn regressions(sent: &[&Probe], level: Level) -> Vec<Violation> {
    let mut out = Vec::new();
    let mut ended = sent.to_vec();
    ended.sort_by_key(|probe| probe.ended);
    let (mut next, mut max) = (0, i64::MIN);
    for probe in sent {
        while let Some(before) = ended.get(next).filter(|before| before.ended < probe.sent) {
            max = max.max(before.revision.unwrap_or(i64::MIN));
            next += 1;
        }
        if let Some(revision) = probe.revision.filter(|revision| *revision < max) {
            let text = format!("got revision {revision} after {max}");
            out.push(violation(probe, level, text));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn probe(act: Op, sent: u64, counter: u64) -> Probe {
        Probe {
            region: 0,
            member: 0,
            act,
            key: 0,
            due: sent,
            sent,
            ended: sent + 10,
            outcome: Outcome::Done,
            counter: Some(counter),
            revision: Some(1),
            token: None,
            error: None,
        }
    }

    fn read_at(level: Level, sent: u64, counter: u64) -> Probe {
        probe(Op::Read(level), sent, counter)
    }

    /// Counter 1 is acknowledged at 110, counter 2 at 10 s, and the outcome of 3 is unknown.
    fn writes() -> Vec<Probe> {
        let second = probe(Op::Write, 10 * SECOND, 2);
        let third = probe(Op::Write, 20 * SECOND, 3);
        vec![probe(Op::Write, 100, 1), second, Probe { outcome: Outcome::Failed, ..third }]
    }

    #[track_caller]
    fn check(reads: Vec<Probe>, expected: &[&str]) {
        let mut probes = writes();
        probes.extend(reads);
        let registers = Registers::new(&probes, 1);
        let out = violations(&probes, &registers, Duration::from_secs(5));
        let texts: Vec<&str> = out.iter().map(|violation| violation.text.as_str()).collect();
        assert_eq!(texts, expected);
    }

    #[test]
    fn strong_read_sees_acknowledged_writes() {
        check(vec![read_at(Level::Strong, 110, 0), read_at(Level::Strong, 11 * SECOND, 2)], &[]);
        check(vec![read_at(Level::Strong, 111, 0)], &["key 0 was 0, and 1 had been acknowledged"]);
    }

    #[test]
    fn bounded_read_may_lag_within_bound() {
        check(vec![read_at(Level::Bounded, 14 * SECOND, 1)], &[]);
        let stale = read_at(Level::Bounded, 16 * SECOND, 1);
        check(vec![stale], &["key 0 was 1, and 2 had been acknowledged"]);
    }

    #[test]
    fn detects_read_of_unwritten_value() {
        check(vec![read_at(Level::Eventual, 21 * SECOND, 3)], &[]);
        let unwritten = read_at(Level::Eventual, 5 * SECOND, 2);
        check(vec![unwritten], &["key 0 was 2, and only 1 had been written"]);
    }

    #[test]
    fn session_read_respects_token() {
        let with_token = |token| Probe { token: Some(token), ..read_at(Level::Session, 200, 1) };
        check(vec![with_token(1)], &[]);
        check(vec![with_token(2)], &["got revision 1, requested at least 2"]);
    }

    #[test]
    fn prefix_reads_are_monotonic_per_member() {
        let at =
            |sent, revision| Probe { revision: Some(revision), ..read_at(Level::Prefix, sent, 0) };
        // Concurrent reads may complete in any order.
        check(vec![at(0, 7), at(5, 6), at(30, 7)], &[]);
        check(vec![at(0, 7), at(30, 6)], &["got revision 6 after 7"]);
        let (elsewhere, another) =
            (Probe { region: 1, ..at(30, 6) }, Probe { member: 1, ..at(30, 6) });
        check(vec![at(0, 7), elsewhere, another], &[]);
        // The member was killed and restarted.
        let failed = Probe { outcome: Outcome::Failed, revision: None, ..at(15, 0) };
        check(vec![at(0, 7), failed.clone(), at(30, 6)], &[]);
        let expected = &["got revision 5 after 6"];
        check(vec![at(0, 7), failed, at(30, 6), at(50, 5)], expected);
    }

    #[test]
    fn strong_reads_are_monotonic_across_regions() {
        let at = |region, sent, revision| Probe {
            region,
            revision: Some(revision),
            ..read_at(Level::Strong, sent, 0)
        };
        check(vec![at(0, 0, 7), at(1, 5, 6), at(1, 30, 7)], &[]);
        check(vec![at(0, 0, 7), at(1, 30, 6)], &["got revision 6 after 7"]);
    }

    #[test]
    fn detects_lost_writes() {
        let registers = Registers::new(&writes(), 1);
        let (first, second) = (110, 10 * SECOND + 10);
        let cases =
            [(Some(3), vec![]), (Some(2), vec![]), (Some(0), vec![first, second]), (None, vec![])];
        for (last, lost) in cases {
            assert_eq!(registers.lost(&[last]), lost, "{last:?}");
        }
    }
}
