//! Summary statistics of a history, for reports.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    check::{CheckResult, Verdict},
    history::{Call, Fault, History, Kind, MemberIndex, Nanos, Op, Outcome},
};

/// Returns the worst verdict, or unknown if nothing was checked.
pub fn overall(results: &[CheckResult]) -> Verdict {
    if results.is_empty() {
        return Verdict::Unknown("nothing was checked".to_owned());
    }
    results.iter().map(|r| r.verdict.clone()).fold(Verdict::Valid, Verdict::and)
}

/// An op or call, reduced to the fields that plots need.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Operation<'a> {
    pub(crate) f: &'a str,
    pub(crate) kind: Kind,
    pub(crate) began: Nanos,
    pub(crate) ended: Nanos,
    pub(crate) member: MemberIndex,
    pub(crate) error: &'a str,
}

impl Operation<'_> {
    pub(crate) fn latency(&self) -> Nanos {
        self.ended.saturating_sub(self.began)
    }
}

/// Returns the workload's ops, or its raw calls if it records no ops.
pub(crate) fn operations<'a>(history: &'a History) -> Vec<Operation<'a>> {
    if history.ops.is_empty() {
        return history.calls.iter().map(from_call).collect();
    }
    let from_op = |op: &'a Op| {
        let Op { member, f, began, ended, kind, error, .. } = op;
        let (began, ended, kind, member) = (*began, *ended, *kind, *member);
        Operation { f, kind, began, ended, member, error }
    };
    history.ops.iter().map(from_op).collect()
}

fn from_call(call: &Call) -> Operation<'_> {
    let (kind, error) = match &call.outcome {
        Outcome::Ok(_) => (Kind::Ok, ""),
        Outcome::Fail(failure) => (Kind::Fail, failure.message.as_str()),
        Outcome::Info(failure) => (Kind::Info, failure.message.as_str()),
    };
    let (began, ended, member) = (call.began, call.ended, call.member);
    Operation { f: call.request.kind(), kind, began, ended, member, error }
}

/// Operation counts by completion type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub ok: u64,
    pub fail: u64,
    pub info: u64,
}

impl Counts {
    pub(crate) fn new<'a>(operations: impl IntoIterator<Item = &'a Operation<'a>>) -> Counts {
        let mut counts = Counts::default();
        for operation in operations {
            match operation.kind {
                Kind::Ok => counts.ok += 1,
                Kind::Fail => counts.fail += 1,
                Kind::Info => counts.info += 1,
            }
        }
        counts
    }

    pub fn total(self) -> u64 {
        self.ok + self.fail + self.info
    }
}

/// Latency quantiles, by the nearest-rank method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quantiles {
    pub(crate) p50: Nanos,
    pub(crate) p95: Nanos,
    pub(crate) p99: Nanos,
    pub(crate) max: Nanos,
}

impl Quantiles {
    /// Returns `None` if `times` is empty.
    pub(crate) fn new(times: impl IntoIterator<Item = Nanos>) -> Option<Quantiles> {
        let mut times: Vec<_> = times.into_iter().collect();
        times.sort_unstable();
        let max = *times.last()?;
        let rank = |percent: usize| times[(times.len() * percent).div_ceil(100).max(1) - 1];
        Some(Quantiles { p50: rank(50), p95: rank(95), p99: rank(99), max })
    }
}

/// Returns the leaders of each term, from the final state and the samples.
pub(crate) fn leaders(history: &History) -> BTreeMap<u64, BTreeSet<MemberIndex>> {
    let mut leaders: BTreeMap<u64, BTreeSet<MemberIndex>> = BTreeMap::new();
    for (term, member) in &history.ending.leaders {
        leaders.entry(*term).or_default().insert(*member);
    }
    for sample in &history.samples {
        if let Some(state) = sample.state.as_ref().filter(|state| state.leads) {
            leaders.entry(state.term).or_default().insert(sample.member);
        }
    }
    leaders
}

/// Returns the number of leader changes: terms with a leader, minus one.
pub(crate) fn leaders_lost(history: &History) -> u64 {
    leaders(history).len().saturating_sub(1) as u64
}

/// Returns the time from a fault's end to the next acknowledged write, or `None` on timeout.
pub(crate) fn recovery(fault: &Fault) -> Option<Nanos> {
    fault.recovered.map(|at| at.saturating_sub(fault.ended))
}

pub(crate) fn seconds(nanos: Nanos) -> f64 {
    nanos as f64 / 1e9
}

/// Returns the latest timestamp in the history, or the run's duration if greater.
pub(crate) fn end(history: &History) -> Nanos {
    let ops = history.ops.iter().map(|op| op.ended);
    let calls = history.calls.iter().map(|call| call.ended);
    let faults = history.faults.iter().flat_map(|fault| [Some(fault.ended), fault.recovered]);
    let samples = history.samples.iter().map(|sample| sample.at);
    let all = ops.chain(calls).chain(faults.flatten()).chain(samples);
    all.chain([history.run.duration]).max().unwrap_or_default()
}

/// Returns the workload's duration in seconds. Never 0.
pub(crate) fn workload_seconds(history: &History) -> f64 {
    let duration = match history.run.duration {
        0 => end(history),
        duration => duration,
    };
    seconds(duration.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_use_nearest_rank() {
        assert_eq!(Quantiles::new([]), None);
        let one = Quantiles { p50: 7, p95: 7, p99: 7, max: 7 };
        assert_eq!(Quantiles::new([7]), Some(one));
        let hundred = Quantiles { p50: 50, p95: 95, p99: 99, max: 100 };
        assert_eq!(Quantiles::new((1..=100).rev()), Some(hundred));
    }

    #[test]
    fn overall_verdict_is_worst_or_unknown() {
        let result =
            |verdict| CheckResult { name: String::new(), verdict, checked: 1, notes: vec![] };
        let unknown = Verdict::Unknown("late".to_owned());
        let violated = Verdict::Violated("lost 3".to_owned());
        assert!(matches!(overall(&[]), Verdict::Unknown(_)));
        assert_eq!(overall(&[result(Verdict::Valid)]), Verdict::Valid);
        assert_eq!(overall(&[result(Verdict::Valid), result(unknown.clone())]), unknown);
        let all = [result(Verdict::Valid), result(violated.clone()), result(unknown)];
        assert_eq!(overall(&all), violated);
    }
}
