//! Benchmark metrics, their targets, and aggregation over rounds.

use std::fmt;

use orrery_testkit::statistics::median;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Unit {
    Count,
    Seconds,
    Bytes,
}

impl Unit {
    pub(crate) fn plot_unit(self) -> orrery_plot::Unit {
        match self {
            Unit::Count => orrery_plot::Unit::Count,
            Unit::Seconds => orrery_plot::Unit::Latency,
            Unit::Bytes => orrery_plot::Unit::Bytes,
        }
    }
}

/// Target for a metric: absolute, or as a ratio to the baseline server.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    AtLeast(f64),
    AtMost(f64),
    RatioAtLeast(f64),
    RatioAtMost(f64),
}

/// One value measured in one run.
#[derive(Clone, Debug)]
pub(crate) struct Metric {
    name: String,
    unit: Unit,
    pub(crate) value: f64,
    pub(crate) target: Option<Target>,
}

impl Metric {
    pub(crate) fn new(name: &str, unit: Unit, value: f64) -> Metric {
        Metric { name: name.to_owned(), unit, value, target: None }
    }

    pub(crate) fn target(self, target: Target) -> Metric {
        Metric { target: Some(target), ..self }
    }

    /// Prefixes the name with the part of the scenario that it belongs to.
    pub(crate) fn label(self, part: impl fmt::Display) -> Metric {
        Metric { name: format!("{part}: {}", self.name), ..self }
    }
}

/// A metric's values over all rounds.
#[derive(Debug)]
pub(crate) struct Series {
    pub(crate) what: String,
    pub(crate) unit: Unit,
    pub(crate) target: Option<Target>,
    pub(crate) ours: Vec<f64>,
    /// Baseline values. Empty if the scenario has no baseline.
    pub(crate) other: Vec<f64>,
}

impl Series {
    /// Groups metrics by position. Every run of a scenario must yield the same metrics in the same
    /// order.
    pub(crate) fn collect(ours: &[Vec<Metric>], other: &[Vec<Metric>]) -> Vec<Series> {
        let series = |(i, metric): (usize, &Metric)| {
            let values = |rounds: &[Vec<Metric>]| rounds.iter().map(|r| r[i].value).collect();
            let Metric { name: what, unit, target, .. } = metric.clone();
            Series { what, unit, target, ours: values(ours), other: values(other) }
        };
        ours.first().into_iter().flatten().enumerate().map(series).collect()
    }

    /// Returns the per-round ratios to the baseline, or none if any baseline value is not positive.
    pub(crate) fn ratios(&self) -> Vec<f64> {
        let ratio = |(ours, other): (&f64, &f64)| (*other > 0.0).then(|| ours / other);
        self.ours.iter().zip(&self.other).map(ratio).collect::<Option<_>>().unwrap_or_default()
    }

    /// Returns whether the median meets the target, or `None` without a target.
    pub(crate) fn is_met(&self) -> Option<bool> {
        let (ours, ratio) = (try_median(&self.ours), try_median(&self.ratios()));
        Some(match self.target? {
            Target::AtLeast(min) => ours.is_some_and(|ours| ours >= min),
            Target::AtMost(max) => ours.is_some_and(|ours| ours <= max),
            Target::RatioAtLeast(min) => ratio.is_some_and(|ratio| ratio >= min),
            Target::RatioAtMost(max) => ratio.is_some_and(|ratio| ratio <= max),
        })
    }
}

/// Returns the median, or `None` if `values` is empty.
pub(crate) fn try_median(values: &[f64]) -> Option<f64> {
    (!values.is_empty()).then(|| median(values.iter().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_uses_median_round() {
        #[track_caller]
        fn check(target: Target, ours: &[f64], other: &[f64], is_met: bool) {
            let round = |value: &f64| vec![Metric::new("", Unit::Count, *value).target(target)];
            let rounds = |values: &[f64]| values.iter().map(round).collect::<Vec<_>>();
            assert_eq!(Series::collect(&rounds(ours), &rounds(other))[0].is_met(), Some(is_met));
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
