//! Benchmark metrics, their targets, and aggregation over rounds.

use std::fmt;

use serde::{Deserialize, Serialize};

use testkit::statistics::median;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Unit {
    Count,
    Seconds,
    Bytes,
}

impl Unit {
    pub(crate) fn plotted(self) -> orrery_plot::Unit {
        match self {
            Unit::Count => orrery_plot::Unit::Count,
            Unit::Seconds => orrery_plot::Unit::Latency,
            Unit::Bytes => orrery_plot::Unit::Bytes,
        }
    }
}

/// Target for a metric: absolute, or as a ratio to the baseline server.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Target {
    AtLeast(f64),
    AtMost(f64),
    RatioAtLeast(f64),
    RatioAtMost(f64),
}

/// One value measured in one run.
#[derive(Clone, Debug)]
pub(crate) struct Figure {
    what: String,
    unit: Unit,
    pub(crate) value: f64,
    pub(crate) target: Option<Target>,
}

impl Figure {
    pub(crate) fn new(what: &str, unit: Unit, value: f64) -> Figure {
        Figure { what: what.to_owned(), unit, value, target: None }
    }

    pub(crate) fn aim(self, target: Target) -> Figure {
        Figure { target: Some(target), ..self }
    }

    /// Prefixes the name with the part of the scenario that it belongs to.
    pub(crate) fn of(self, part: impl fmt::Display) -> Figure {
        Figure { what: format!("{part}: {}", self.what), ..self }
    }
}

/// A metric's values over all rounds.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Line {
    pub(crate) what: String,
    pub(crate) unit: Unit,
    pub(crate) target: Option<Target>,
    pub(crate) ours: Vec<f64>,
    /// Baseline values. Empty if the scenario has no baseline.
    pub(crate) other: Vec<f64>,
}

impl Line {
    /// Groups metrics by position. Every run of a scenario must yield the same metrics in the same
    /// order.
    pub(crate) fn all(ours: &[Vec<Figure>], other: &[Vec<Figure>]) -> Vec<Line> {
        let line = |(at, figure): (usize, &Figure)| {
            let values = |rounds: &[Vec<Figure>]| rounds.iter().map(|it| it[at].value).collect();
            let Figure { what, unit, target, .. } = figure.clone();
            Line { what, unit, target, ours: values(ours), other: values(other) }
        };
        ours.first().into_iter().flatten().enumerate().map(line).collect()
    }

    /// Returns the per-round ratios to the baseline, or none if any baseline value is not positive.
    pub(crate) fn ratios(&self) -> Vec<f64> {
        let ratio = |(ours, other): (&f64, &f64)| (*other > 0.0).then(|| ours / other);
        self.ours.iter().zip(&self.other).map(ratio).collect::<Option<_>>().unwrap_or_default()
    }

    /// Returns whether the median meets the target, or `None` without a target.
    pub(crate) fn is_met(&self) -> Option<bool> {
        let (ours, ratio) = (middle(&self.ours), middle(&self.ratios()));
        Some(match self.target? {
            Target::AtLeast(least) => ours.is_some_and(|ours| ours >= least),
            Target::AtMost(most) => ours.is_some_and(|ours| ours <= most),
            Target::RatioAtLeast(least) => ratio.is_some_and(|ratio| ratio >= least),
            Target::RatioAtMost(most) => ratio.is_some_and(|ratio| ratio <= most),
        })
    }
}

/// Returns the median, or `None` if `values` is empty.
pub(crate) fn middle(values: &[f64]) -> Option<f64> {
    (!values.is_empty()).then(|| median(values.iter().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_judged_by_the_median_round() {
        #[track_caller]
        fn check(target: Target, ours: &[f64], other: &[f64], is_met: bool) {
            let round = |value: &f64| vec![Figure::new("", Unit::Count, *value).aim(target)];
            let rounds = |values: &[f64]| values.iter().map(round).collect::<Vec<_>>();
            assert_eq!(Line::all(&rounds(ours), &rounds(other))[0].is_met(), Some(is_met));
        }
        check(Target::AtLeast(2.0), &[1.0, 2.0, 3.0], &[], true);
        check(Target::AtLeast(2.0), &[1.0, 90.0, 1.0], &[], false);
        check(Target::AtMost(2.0), &[3.0, 0.0, 3.0], &[9.0; 3], false);
        check(Target::RatioAtLeast(2.0), &[2.0, 20.0, 5.0], &[1.0, 10.0, 5.0], true);
        check(Target::RatioAtMost(0.5), &[1.0], &[2.0], true);
        check(Target::RatioAtMost(0.5), &[2.0], &[1.0], false);
        // An undefined ratio misses the target.
        check(Target::RatioAtMost(0.5), &[1.0], &[-4.0], false);
        check(Target::RatioAtLeast(2.0), &[1.0], &[0.0], false);
    }
}
