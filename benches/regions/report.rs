//! The subset of the `orrery sla` report used by the benchmarks.

use orrery_types::Level;
use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    pub(crate) run: Run,
    pub(crate) rows: Vec<Row>,
    pub(crate) gaps: Vec<Gaps>,
    pub(crate) consistency: Vec<LevelStats>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Run {
    pub(crate) seconds: f64,
    pub(crate) regions: Vec<Region>,
    pub(crate) round_trips_ms: Vec<Vec<f64>>,
    pub(crate) lost: u64,
    pub(crate) unread: u64,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Region {
    pub(crate) name: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Op {
    Write,
    Read(Level),
}

/// Statistics of one operation type from one region or, without `region`, from all live regions.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    pub(crate) region: Option<String>,
    pub(crate) act: Op,
    pub(crate) tally: Counts,
    pub(crate) availability_hours: f64,
    /// In nanoseconds.
    pub(crate) p50: Option<u64>,
    pub(crate) p99: Option<u64>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub(crate) struct Counts {
    pub(crate) done: u64,
    pub(crate) failed: u64,
}

/// Longest gaps between successes over all faults of one kind, in seconds.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Gaps {
    pub(crate) what: String,
    pub(crate) act: Op,
    pub(crate) faults: usize,
    pub(crate) p50: f64,
    pub(crate) max: f64,
}

#[derive(Debug, Deserialize)]
pub(crate) struct LevelStats {
    pub(crate) reads: u64,
    pub(crate) violations: u64,
}

impl Report {
    /// Returns the write gaps for the fault kind `label`.
    pub(crate) fn write_gaps(&self, label: &str) -> Option<Gaps> {
        self.gaps.iter().find(|gaps| gaps.what == label && gaps.act == Op::Write).cloned()
    }

    pub(crate) fn row(&self, region: Option<&str>, op: Op) -> Option<&Row> {
        self.rows.iter().find(|row| row.region.as_deref() == region && row.act == op)
    }
}
