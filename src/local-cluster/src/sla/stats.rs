//! Availability, latency and throughput, as defined by the Cosmos DB SLA.
//!
//! - Error rate: failed / total requests in an hour, or 0 without requests. Client errors are
//!   excluded.
//! - Availability: 100% minus the mean hourly error rate.
//! - Latency attainment: the share of hours whose P99 (nearest rank, over successful requests) is
//!   below the objective.
//! - Throughput: like availability, but only throttled requests count as failures.
//!
//! An hour is too coarse for a short drill, so the same figures are also computed per minute and
//! labeled as such.

use serde::Serialize;

use super::probe::{Outcome, Probe};

pub(crate) const NANOS: u64 = 1_000_000_000;

/// Request counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Tally {
    pub(crate) done: u64,
    pub(crate) failed: u64,
    pub(crate) excluded: u64,
    /// Failures with `ResourceExhausted`: too many or too large requests.
    pub(crate) throttled: u64,
}

impl Tally {
    pub(crate) fn new<'a>(probes: impl IntoIterator<Item = &'a Probe>) -> Tally {
        let mut tally = Tally::default();
        probes.into_iter().for_each(|probe| tally.add(probe));
        tally
    }

    fn add(&mut self, probe: &Probe) {
        match probe.outcome {
            Outcome::Done => self.done += 1,
            Outcome::Failed => self.failed += 1,
            Outcome::Excluded => self.excluded += 1,
        }
        self.throttled += u64::from(probe.is_throttled());
    }

    /// Returns the number of requests, without the excluded ones.
    pub(crate) fn total(&self) -> u64 {
        self.done + self.failed
    }

    /// Returns the share of failed requests, from 0 to 1.
    pub(crate) fn error_rate(&self) -> f64 {
        self.rate(self.failed)
    }

    fn rate(&self, count: u64) -> f64 {
        match self.total() {
            0 => 0.0,
            total => count as f64 / total as f64,
        }
    }
}

/// Statistics of one time window.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Window {
    /// Seconds since the run began.
    pub(crate) from: f64,
    pub(crate) tally: Tally,
    /// Latency of successful requests, in nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) p50: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) p99: Option<u64>,
}

/// Splits the run up to `end` (nanoseconds) into windows of `seconds`, including empty ones. A
/// request belongs to the window in which it was due.
pub(crate) fn windows<'a>(
    probes: impl IntoIterator<Item = &'a Probe>,
    seconds: u64,
    end: u64,
) -> Vec<Window> {
    let length = seconds.max(1) * NANOS;
    let mut windows = vec![(Tally::default(), Vec::new()); end.div_ceil(length).max(1) as usize];
    for probe in probes {
        let index = (probe.due / length) as usize;
        let Some((tally, samples)) = windows.get_mut(index) else { continue };
        tally.add(probe);
        if probe.is_done() {
            samples.push(probe.latency());
        }
    }
    let seconds = |index: usize| index as f64 * length as f64 / NANOS as f64;
    let finish = |(index, (tally, mut samples)): (usize, (Tally, Vec<u64>))| {
        samples.sort_unstable();
        let (p50, p99) = (nearest_rank(&samples, 0.50), nearest_rank(&samples, 0.99));
        Window { from: seconds(index), tally, p50, p99 }
    };
    windows.into_iter().enumerate().map(finish).collect()
}

/// Returns the nearest-rank `quantile` of `sorted`.
pub(crate) fn nearest_rank(sorted: &[u64], quantile: f64) -> Option<u64> {
    let rank = (quantile * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.clamp(1, sorted.len().max(1)) - 1).copied()
}

/// Returns 100 minus the mean error rate of the windows, in percent.
pub(crate) fn availability(windows: &[Window]) -> f64 {
    complement(windows, |tally| tally.error_rate())
}

/// Returns 100 minus the mean throttling rate of the windows, in percent.
pub(crate) fn throughput(windows: &[Window]) -> f64 {
    complement(windows, |tally| tally.rate(tally.throttled))
}

fn complement(windows: &[Window], rate: impl Fn(&Tally) -> f64) -> f64 {
    let rates: f64 = windows.iter().map(|window| rate(&window.tally)).sum();
    100.0 * (1.0 - rates / windows.len().max(1) as f64)
}

/// Returns the percentage of windows whose P99 is below `objective` (nanoseconds). Windows without
/// a success are ignored.
pub(crate) fn attainment(windows: &[Window], objective: u64) -> Option<f64> {
    let measured: Vec<u64> = windows.iter().filter_map(|window| window.p99).collect();
    let met = measured.iter().filter(|p99| **p99 < objective).count();
    (!measured.is_empty()).then(|| 100.0 * met as f64 / measured.len() as f64)
}

/// Returns the 95% upper confidence bound of the failure rate (0 to 1), which is 3/n if no request
/// failed. Assumes independent, Poisson-distributed failures.
pub(crate) fn failure_rate_bound(failed: u64, total: u64) -> Option<f64> {
    const ALPHA: f64 = 0.05;
    if total == 0 {
        return None;
    }
    let (mut low, mut high) = (0.0, failed as f64 + 10.0 + 4.0 * (failed as f64).sqrt());
    for _ in 0..100 {
        let middle = f64::midpoint(low, high);
        if poisson_cdf(failed, middle) > ALPHA { low = middle } else { high = middle }
    }
    Some((high / total as f64).min(1.0))
}

/// Returns the Poisson probability of at most `count` events.
fn poisson_cdf(count: u64, mean: f64) -> f64 {
    // Use logarithms, because e^-mean underflows for many failures.
    let (mut logarithm, mut sum) = (-mean, (-mean).exp());
    for k in 1..=count {
        logarithm += (mean / k as f64).ln();
        sum += logarithm.exp();
    }
    sum
}

/// Returns the longest interval without a success that overlaps `from..=until`. Intervals run
/// between successes, or from the start of the run, or to `end`. `done` holds the sorted success
/// times. All times are in nanoseconds.
pub(crate) fn longest_gap(done: &[u64], (from, until): (u64, u64), end: u64) -> u64 {
    let first = done.partition_point(|at| *at < from);
    let last = done.partition_point(|at| *at <= until);
    let before = first.checked_sub(1).map_or(0, |index| done[index]);
    let after = done.get(last).copied().unwrap_or(end.max(until));
    let inside = done[first..last.max(first)].iter().copied();
    let times: Vec<u64> = [before].into_iter().chain(inside).chain([after]).collect();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sla::probe::Op;

    fn probe(due: u64, latency: u64, outcome: Outcome) -> Probe {
        Probe {
            region: 0,
            member: 0,
            act: Op::Write,
            key: 0,
            due,
            sent: due,
            ended: due + latency,
            outcome,
            counter: None,
            revision: None,
            token: None,
            error: None,
        }
    }

    #[test]
    fn empty_window_has_no_errors() {
        let minute = 60 * NANOS;
        let probes = [probe(0, 5, Outcome::Done), probe(1, 5, Outcome::Failed)];
        let windows = windows(&probes, 60, 2 * minute);
        assert_eq!(windows.len(), 2);
        assert_eq!(windows[0].tally.error_rate(), 0.5);
        assert_eq!(windows[1].tally.error_rate(), 0.0);
        assert_eq!(availability(&windows), 75.0);
    }

    #[test]
    fn excludes_client_errors() {
        let probes = [probe(0, 5, Outcome::Done), probe(1, 5, Outcome::Excluded)];
        let windows = windows(&probes, 60, NANOS);
        assert_eq!(windows[0].tally, Tally { done: 1, excluded: 1, ..Tally::default() });
        assert_eq!(availability(&windows), 100.0);
    }

    #[test]
    fn throughput_counts_only_throttling() {
        let failed = |error: &str| {
            let error = Some(error.to_owned());
            Probe { error, ..probe(0, 5, Outcome::Failed) }
        };
        let throttled = failed("ResourceExhausted: etcdserver: too many requests");
        let probes =
            [throttled, failed("Unavailable: etcdserver: no leader"), probe(0, 5, Outcome::Done)];
        let windows = windows(&[&probes[..], &[probe(0, 5, Outcome::Done)]].concat(), 60, NANOS);
        assert_eq!((availability(&windows), throughput(&windows)), (50.0, 75.0));
    }

    #[test]
    fn nearest_rank_rounds_up() {
        let hundred: Vec<u64> = (1..=100).collect();
        for (values, quantile, expected) in [
            (&hundred[..], 0.99, Some(99)),
            (&hundred[..], 0.5, Some(50)),
            (&hundred[..10], 0.99, Some(10)),
            (&hundred[..1], 0.5, Some(1)),
            (&hundred[..0], 0.99, None),
        ] {
            assert_eq!(nearest_rank(values, quantile), expected, "{quantile} of {}", values.len());
        }
    }

    #[test]
    fn slow_tail_misses_latency_objective() {
        let minute = 60 * NANOS;
        let mut probes: Vec<Probe> = (0..100).map(|at| probe(at, 5, Outcome::Done)).collect();
        probes.extend((0..50).map(|at| probe(minute + at, 50, Outcome::Done)));
        let windows = windows(&probes, 60, 3 * minute);
        assert_eq!(attainment(&windows, 10), Some(50.0));
        assert_eq!(attainment(&windows[2..], 10), None);
    }

    #[test]
    fn failure_bound_matches_poisson_tables() {
        let bound = failure_rate_bound(0, 300_000).expect("there were requests");
        assert!((bound * 300_000.0 - 2.9957).abs() < 1e-3, "{bound}");
        // The upper 95 % bounds of a Poisson mean, from tables.
        for (failed, mean) in [(1, 4.744), (5, 10.513), (100, 118.08)] {
            let bound = failure_rate_bound(failed, 1_000_000).expect("there were requests");
            assert!((bound * 1e6 - mean).abs() < 0.01, "{failed}: {}", bound * 1e6);
        }
        assert_eq!(failure_rate_bound(0, 0), None);
        assert_eq!(failure_rate_bound(2, 2), Some(1.0));
    }

    #[test]
    fn gap_spans_surrounding_successes() {
        for (done, fault, expected) in [
            (&[10, 20, 30, 90, 100][..], (25, 60), 60),
            // The fault ends before the service recovers.
            (&[10, 20, 90], (15, 30), 70),
            // The service never recovers, or never worked.
            (&[10], (5, 50), 190),
            (&[], (5, 50), 200),
            // The fault has no effect.
            (&[10, 11, 12, 13], (11, 12), 1),
        ] {
            assert_eq!(longest_gap(done, fault, 200), expected, "{done:?} {fault:?}");
        }
    }
}
