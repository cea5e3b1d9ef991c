//! Saved results of matrix cells, and their summaries.

mod page;
mod tables;

use std::{collections::BTreeSet, path::Path};

use orrery_testkit::results::{self, Record};
use serde::{Deserialize, Serialize};

use crate::{
    check::{CheckResult, Verdict},
    history::{Fault, History, Kind, Nanos},
    stats::{self, Counts, Operation, Quantiles, operations, seconds},
};

pub use page::index_html;
pub use tables::{tables, verdict};

/// Result of one run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cell {
    /// "orrery" or "etcd", with its reported version.
    pub server: String,
    pub workload: String,
    pub nemesis: String,
    pub seed: u64,
    pub members: usize,
    pub duration_s: f64,
    pub verdict: Validity,
    pub checked: Vec<CheckResult>,
    /// Workload operation counts.
    pub steps: Counts,
    /// Number of RPCs.
    pub calls: u64,
    pub leaders_lost: u64,
    pub faults: Vec<CellFault>,
    /// Latency of successful operations, or `None` if there were none.
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
    /// Successful operations per second.
    pub throughput: f64,
    /// Start time in RFC 3339 format.
    pub began_at: String,
    /// Git commit under test.
    pub commit: String,
    /// Report URL relative to the index. Empty if the report was not kept.
    #[serde(default)]
    pub report: String,
}

/// A verdict without its reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Validity {
    Violated,
    Unknown,
    Valid,
}

/// Availability impact of one fault.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CellFault {
    pub name: String,
    /// Time from healing to the next acknowledged write, or `None` on timeout.
    pub recovery_s: Option<f64>,
    /// Longest gap between responses, in seconds.
    #[serde(default)]
    pub outage_s: f64,
    pub hit_leader: bool,
    /// Whether there is evidence that the fault took effect.
    pub took_effect: bool,
}

impl Validity {
    /// Returns the lowercase name, which is also the CSS class.
    pub fn as_str(self) -> &'static str {
        match self {
            Validity::Violated => "violated",
            Validity::Unknown => "unknown",
            Validity::Valid => "valid",
        }
    }
}

impl From<&Verdict> for Validity {
    fn from(verdict: &Verdict) -> Validity {
        match verdict {
            Verdict::Valid => Validity::Valid,
            Verdict::Unknown(_) => Validity::Unknown,
            Verdict::Violated(_) => Validity::Violated,
        }
    }
}

impl From<&Fault> for CellFault {
    fn from(fault: &Fault) -> CellFault {
        CellFault {
            name: fault.name.clone(),
            recovery_s: stats::recovery(fault).map(seconds),
            outage_s: seconds(fault.outage),
            hit_leader: fault.hit_leader,
            took_effect: fault.evidence.is_some(),
        }
    }
}

impl Cell {
    /// Summarizes a run of the server at `commit`.
    pub fn from(history: &History, results: &[CheckResult], commit: &str) -> Cell {
        let run = &history.run;
        let operations = operations(history);
        let ok = || operations.iter().filter(|op| op.kind == Kind::Ok);
        let latency = Quantiles::new(ok().map(Operation::latency));
        let milliseconds = |pick: fn(Quantiles) -> Nanos| {
            latency.map(|quantiles| (seconds(pick(quantiles)) * 1e6).round() / 1e3)
        };
        let rate = ok().count() as f64 / stats::workload_seconds(history);
        Cell {
            server: run.server.clone(),
            workload: run.workload.clone(),
            nemesis: run.nemesis.clone(),
            seed: run.seed,
            members: run.members,
            duration_s: seconds(run.duration),
            verdict: Validity::from(&stats::overall(results)),
            checked: results.to_vec(),
            steps: Counts::new(&operations),
            calls: history.calls.len() as u64,
            leaders_lost: stats::leaders_lost(history),
            faults: history.faults.iter().map(CellFault::from).collect(),
            p50_ms: milliseconds(|q| q.p50),
            p99_ms: milliseconds(|q| q.p99),
            throughput: (rate * 10.0).round() / 10.0,
            began_at: run.began_at.clone(),
            commit: commit.to_owned(),
            report: String::new(),
        }
    }

    /// Returns a name like "orrery-register-kill-7-3", which is stable across reruns.
    fn name(&self) -> String {
        let server = if self.is_etcd() { "etcd" } else { "orrery" };
        let sanitize = |text: &str| text.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let (workload, nemesis) = (sanitize(&self.workload), sanitize(&self.nemesis));
        format!("{server}-{workload}-{nemesis}-{}-{}", self.seed, self.members)
    }

    /// Stores the cell in `file`, in place of an earlier run.
    pub fn write(&self, file: &Path) -> anyhow::Result<()> {
        let machine = orrery_testkit::machine::description();
        let commit = self.commit.clone();
        results::save(file, &Record { scenario: self.name(), commit, machine, result: self })
    }

    /// Reads all cells in `file`, sorted by name. A missing file yields no cells.
    pub fn read_all(file: &Path) -> anyhow::Result<Vec<Cell>> {
        let mut records: Vec<Record<Cell>> = results::read(file)?;
        records.sort_by(|a, b| a.scenario.cmp(&b.scenario));
        Ok(records.into_iter().map(|record| record.result).collect())
    }

    /// Returns whether this is an etcd reference run.
    pub fn is_etcd(&self) -> bool {
        self.server.starts_with("etcd")
    }

    /// Returns the checkers that did not pass, with their reasons, worst first.
    fn reasons(&self) -> Vec<(&str, &'static str, &str)> {
        let mut reasons: Vec<_> = self
            .checked
            .iter()
            .filter_map(|r| match &r.verdict {
                Verdict::Valid => None,
                Verdict::Violated(reason) => Some((0, r.name.as_str(), "violated", reason)),
                Verdict::Unknown(reason) => Some((1, r.name.as_str(), "unknown", reason)),
            })
            .collect();
        reasons.sort_by_key(|(rank, ..)| *rank);
        reasons.into_iter().map(|(_, name, label, reason)| (name, label, reason.as_str())).collect()
    }
}

/// Sorts cells by verdict, worst first, then by name.
fn sorted(cells: &[Cell]) -> Vec<&Cell> {
    let mut cells: Vec<_> = cells.iter().collect();
    cells.sort_by(|a, b| {
        let key = |cell: &Cell| (cell.verdict, cell.is_etcd(), cell.members, cell.seed);
        let names = (&a.workload, &a.nemesis).cmp(&(&b.workload, &b.nemesis));
        key(a).0.cmp(&key(b).0).then(names).then(key(a).cmp(&key(b)))
    });
    cells
}

/// Cell counts by verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    valid: usize,
    unknown: usize,
    violated: usize,
}

impl Tally {
    fn new<'a>(cells: impl IntoIterator<Item = &'a Cell>) -> Tally {
        let mut tally = Tally::default();
        for cell in cells {
            match cell.verdict {
                Validity::Valid => tally.valid += 1,
                Validity::Unknown => tally.unknown += 1,
                Validity::Violated => tally.violated += 1,
            }
        }
        tally
    }

    fn total(self) -> usize {
        self.valid + self.unknown + self.violated
    }

    fn summary(self) -> String {
        let Tally { valid, unknown, violated } = self;
        let (total, cells) = (self.total(), if self.total() == 1 { "cell" } else { "cells" });
        format!("{total} {cells}: {valid} valid, {violated} violated, {unknown} unknown")
    }

    fn worst(self) -> Validity {
        match self {
            Tally { violated: 1.., .. } => Validity::Violated,
            Tally { unknown: 1.., .. } | Tally { valid: 0, .. } => Validity::Unknown,
            Tally { .. } => Validity::Valid,
        }
    }
}

/// Recovery statistics of one fault type in one cell.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Recovery {
    count: usize,
    /// Number of recoveries that timed out.
    timeouts: usize,
    /// Median and longest recovery, in seconds.
    p50: Option<f64>,
    max: Option<f64>,
    /// Longest gap between responses, in seconds.
    outage: f64,
}

impl Recovery {
    /// Returns `None` if the cell has no such fault.
    fn new(cell: &Cell, fault: &str) -> Option<Recovery> {
        let faults: Vec<_> = cell.faults.iter().filter(|f| f.name == fault).collect();
        let mut seconds: Vec<_> = faults.iter().filter_map(|f| f.recovery_s).collect();
        seconds.sort_by(f64::total_cmp);
        let middle = seconds.len().saturating_sub(1) / 2;
        (!faults.is_empty()).then(|| Recovery {
            count: faults.len(),
            timeouts: faults.len() - seconds.len(),
            p50: seconds.get(middle).copied(),
            max: seconds.last().copied(),
            outage: faults.iter().map(|f| f.outage_s).fold(0.0, f64::max),
        })
    }
}

/// Recovery from one fault type in an Orrery cell and in the matching etcd cell.
struct Comparison<'a> {
    cell: &'a Cell,
    fault: &'a str,
    orrery: Option<Recovery>,
    etcd: Option<Recovery>,
}

/// Returns one comparison per fault type and Orrery cell, those with an etcd reference first.
fn comparisons(cells: &[Cell]) -> Vec<Comparison<'_>> {
    let mut rows = Vec::new();
    for cell in sorted(cells).into_iter().filter(|cell| !cell.is_etcd()) {
        let key =
            |cell: &Cell| (cell.workload.clone(), cell.nemesis.clone(), cell.seed, cell.members);
        let etcd = cells.iter().find(|other| other.is_etcd() && key(other) == key(cell));
        let faults: BTreeSet<_> = cell.faults.iter().map(|fault| fault.name.as_str()).collect();
        for fault in faults {
            let orrery = Recovery::new(cell, fault);
            let etcd = etcd.and_then(|etcd| Recovery::new(etcd, fault));
            rows.push(Comparison { cell, fault, orrery, etcd });
        }
    }
    rows.sort_by_key(|row| row.etcd.is_none());
    rows
}

#[cfg(test)]
mod tests;
