//! Summary statistics of a run, shared by the terminal, HTML and JSON output.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use serde::Serialize;

use super::{
    check::{Registers, Violation, violations},
    probe::{Op, Probe},
    run::{Fault, History, Run},
    stats::{
        NANOS, Tally, attainment, availability, failure_rate_bound, longest_gap, nearest_rank,
        throughput, windows,
    },
};
use orrery_types::Level;

/// Window for short drills, in seconds.
pub(crate) const MINUTE: u64 = 60;
/// Window of the SLA, in seconds.
pub(crate) const HOUR: u64 = 3600;

/// The Cosmos DB SLA's P99 objective for reads and writes within a region, in nanoseconds.
pub(crate) const OBJECTIVE: u64 = 10_000_000;

/// Maximum violations listed individually. All are counted.
const LISTED_MAX: usize = 100;

/// Maximum distinct errors listed.
const ERRORS_MAX: usize = 3;

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    pub(crate) run: Run,
    /// One row per region and operation, plus one per operation over all surviving regions.
    pub(crate) rows: Vec<Row>,
    pub(crate) faults: Vec<Effect>,
    /// One row per fault kind and operation.
    pub(crate) gaps: Vec<Gaps>,
    /// The longest time of the whole run in which no write succeeded, in seconds.
    pub(crate) longest_write_gap: Option<f64>,
    /// Results per consistency level.
    pub(crate) consistency: Vec<LevelStats>,
    /// The earliest violations.
    pub(crate) violations: Vec<Violation>,
    /// The most frequent errors, each with its number of requests.
    pub(crate) errors: Vec<(String, u64)>,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    /// `None` for the aggregate, which omits each region while it was lost.
    pub(crate) region: Option<String>,
    pub(crate) act: Op,
    pub(crate) tally: Tally,
    /// The share of the requests that succeeded, if there were any.
    pub(crate) success_percent: Option<f64>,
    /// Availability in percent, over minute and hour windows.
    pub(crate) availability_minutes: f64,
    pub(crate) availability_hours: f64,
    /// The 95% upper confidence bound of the failure rate, in percent.
    pub(crate) failures_at_most: Option<f64>,
    /// Latency of successful requests, in nanoseconds.
    pub(crate) p50: Option<u64>,
    pub(crate) p99: Option<u64>,
    pub(crate) max: Option<u64>,
    /// Percentage of minutes, and of hours, whose P99 was below [`OBJECTIVE`].
    pub(crate) latency_attainment_minutes: Option<f64>,
    pub(crate) latency_attainment_hours: Option<f64>,
    /// Percentage of requests that were not throttled, over hour windows.
    pub(crate) throughput: f64,
}

/// A fault's impact on clients in surviving regions.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Effect {
    pub(crate) fault: Fault,
    /// For each operation, the longest time in which no client succeeded, in seconds.
    pub(crate) longest_gap: Vec<(Op, f64)>,
    /// Lost writes that were acknowledged between the end of the previous fault and the end of this
    /// one.
    pub(crate) lost: u64,
}

/// Distribution of the longest gaps over all faults of one kind, in seconds.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Gaps {
    pub(crate) what: String,
    pub(crate) act: Op,
    pub(crate) faults: usize,
    pub(crate) p50: f64,
    pub(crate) max: f64,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LevelStats {
    pub(crate) level: Level,
    pub(crate) reads: u64,
    pub(crate) violations: u64,
}

impl LevelStats {
    /// Returns the percentage of reads that met the level.
    pub(crate) fn percent(&self) -> f64 {
        match self.reads {
            0 => 100.0,
            reads => 100.0 * (1.0 - self.violations as f64 / reads as f64),
        }
    }
}

impl Summary {
    /// What reports say about a run that [`Summary::is_unchecked`].
    pub(crate) const UNCHECKED: &str = "no write was acknowledged, so nothing was checked";

    pub(crate) fn new(history: &History) -> Summary {
        let History { run, probes } = history;
        let registers = Registers::new(probes, run.keys);
        let bound = Duration::from_millis(run.max_staleness_ms);
        let mut violations = violations(probes, &registers, bound);
        let consistency = consistency(probes, &violations);
        violations.truncate(LISTED_MAX);
        let (successes, end) = (successes(history), nanos(run.seconds));
        let effect = |fault: &Fault| effect(fault, &successes, end);
        let mut faults: Vec<Effect> = run.faults.iter().map(effect).collect();
        attribute_losses(&mut faults, &run.lost_at);
        let (rows, gaps) = (rows(history), gaps(&faults));
        let writes = successes.iter().find(|(act, _)| *act == Op::Write);
        let longest_write_gap =
            writes.map(|(_, ended)| longest_gap(ended, (0, end), end) as f64 / NANOS as f64);
        let (run, errors) = (run.clone(), frequent_errors(probes));
        Summary { run, rows, faults, gaps, longest_write_gap, consistency, violations, errors }
    }

    /// Returns whether writes were sent and none was acknowledged, so that nothing was checked.
    pub(crate) fn is_unchecked(&self) -> bool {
        let mut writes = self.rows.iter().filter(|row| row.act == Op::Write);
        !self.errors.is_empty() && writes.all(|row| row.tally.done == 0)
    }

    /// Returns whether every read met its level and every acknowledged write was found.
    pub(crate) fn passed(&self) -> bool {
        let violated = self.consistency.iter().any(|level| level.violations > 0);
        !violated && self.run.lost == 0 && self.run.unread == 0 && !self.is_unchecked()
    }
}

fn frequent_errors(probes: &[Probe]) -> Vec<(String, u64)> {
    let mut counts = BTreeMap::<&str, u64>::new();
    for error in probes.iter().filter_map(|probe| probe.error.as_deref()) {
        *counts.entry(error).or_default() += 1;
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts.into_iter().take(ERRORS_MAX).map(|(error, count)| (error.to_owned(), count)).collect()
}

fn rows(history: &History) -> Vec<Row> {
    let run = &history.run;
    let mut rows = Vec::new();
    for act in &run.acts {
        let probes: Vec<&Probe> = history.surviving().filter(|probe| probe.act == *act).collect();
        rows.push(row(None, *act, &probes, run));
    }
    for (index, region) in run.regions.iter().enumerate() {
        for act in &run.acts {
            let in_row = |probe: &&Probe| probe.region == index && probe.act == *act;
            let probes: Vec<&Probe> = history.probes.iter().filter(in_row).collect();
            rows.push(row(Some(region.name.clone()), *act, &probes, run));
        }
    }
    rows
}

fn row(region: Option<String>, act: Op, probes: &[&Probe], run: &Run) -> Row {
    let all = || probes.iter().copied();
    let end = nanos(run.seconds);
    let tally = Tally::new(all());
    let (minutes, hours) = (windows(all(), MINUTE, end), windows(all(), HOUR, end));
    let mut samples: Vec<u64> = all().filter(|probe| probe.is_done()).map(Probe::latency).collect();
    samples.sort_unstable();
    let bound = failure_rate_bound(tally.failed, tally.total());
    Row {
        region,
        act,
        tally,
        success_percent: (tally.total() > 0).then(|| 100.0 * (1.0 - tally.error_rate())),
        availability_minutes: availability(&minutes),
        availability_hours: availability(&hours),
        failures_at_most: bound.map(|rate| rate * 100.0),
        p50: nearest_rank(&samples, 0.50),
        p99: nearest_rank(&samples, 0.99),
        max: samples.last().copied(),
        latency_attainment_minutes: attainment(&minutes, OBJECTIVE),
        latency_attainment_hours: attainment(&hours, OBJECTIVE),
        throughput: throughput(&hours),
    }
}

fn nanos(seconds: f64) -> u64 {
    (seconds * NANOS as f64) as u64
}

/// Returns the sorted success times of each operation, for clients in surviving regions.
fn successes(history: &History) -> Vec<(Op, Vec<u64>)> {
    let mut all: Vec<_> = history.run.acts.iter().map(|act| (*act, Vec::new())).collect();
    for probe in history.surviving().filter(|probe| probe.is_done()) {
        if let Some((_, ended)) = all.iter_mut().find(|(act, _)| *act == probe.act) {
            ended.push(probe.ended);
        }
    }
    all.iter_mut().for_each(|(_, ended)| ended.sort_unstable());
    all
}

fn effect(fault: &Fault, successes: &[(Op, Vec<u64>)], end: u64) -> Effect {
    let during = (nanos(fault.from), nanos(fault.until));
    let gap = |(act, ended): &(Op, Vec<u64>)| {
        (*act, longest_gap(ended, during, end) as f64 / NANOS as f64)
    };
    Effect { fault: fault.clone(), longest_gap: successes.iter().map(gap).collect(), lost: 0 }
}

/// Attributes each lost write to the first fault that ended after its acknowledgement, or else to
/// the last fault.
fn attribute_losses(faults: &mut [Effect], lost_at: &[u64]) {
    for at in lost_at {
        let index = faults.iter().position(|effect| nanos(effect.fault.until) >= *at);
        let index = index.unwrap_or(faults.len().saturating_sub(1));
        if let Some(effect) = faults.get_mut(index) {
            effect.lost += 1;
        }
    }
}

fn gaps(faults: &[Effect]) -> Vec<Gaps> {
    let mut kinds: BTreeMap<(&str, Op), Vec<f64>> = BTreeMap::new();
    for effect in faults {
        for (act, gap) in &effect.longest_gap {
            kinds.entry((&effect.fault.what, *act)).or_default().push(*gap);
        }
    }
    let row = |((what, act), mut gaps): ((&str, Op), Vec<f64>)| {
        gaps.sort_by(f64::total_cmp);
        // Nearest-rank median. `gaps` is never empty.
        let p50 = gaps[(gaps.len() - 1) / 2];
        let max = gaps[gaps.len() - 1];
        Gaps { what: what.to_owned(), act, faults: gaps.len(), p50, max }
    };
    kinds.into_iter().map(row).collect()
}

fn consistency(probes: &[Probe], violations: &[Violation]) -> Vec<LevelStats> {
    let stats = |level: Level| {
        let reads = probes.iter().filter(|p| p.act == Op::Read(level) && p.is_done()).count();
        let violations = violations.iter().filter(|violation| violation.level == level).count();
        LevelStats { level, reads: reads as u64, violations: violations as u64 }
    };
    let all = Level::ALL.into_iter().map(stats);
    all.filter(|level| level.reads > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_faults_by_kind() {
        let effect = |what: &str, gap| Effect {
            fault: Fault {
                what: what.to_owned(),
                target: "eastus".to_owned(),
                from: 0.0,
                until: 1.0,
                lost_regions: Vec::new(),
            },
            longest_gap: vec![(Op::Write, gap)],
            lost: 0,
        };
        let faults = [("kill", 0.3), ("kill", 0.1), ("slow", 2.0), ("kill", 0.2), ("kill", 0.4)];
        let actual = gaps(&faults.map(|(what, gap)| effect(what, gap)));
        let row = |what: &str, faults, p50, max| Gaps {
            what: what.to_owned(),
            act: Op::Write,
            faults,
            p50,
            max,
        };
        assert_eq!(actual, [row("kill", 4, 0.2, 0.4), row("slow", 1, 2.0, 2.0)]);
    }
}
