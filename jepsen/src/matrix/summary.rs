//! Saved results of matrix cells, and their Markdown and HTML summaries.

mod markdown;
mod page;

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::{
    check::{Checked, Verdict},
    history::{Fault, History, Kind, Nanos},
    stats::{self, Counts, Operation, Quantiles, operations, seconds},
};

pub use markdown::results_markdown;
pub use page::index_html;

/// Result of one run, saved as a JSON file named by [`Cell::file_name`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cell {
    /// "orrery" or "etcd", with its reported version.
    pub server: String,
    pub workload: String,
    pub nemesis: String,
    pub seed: u64,
    pub members: usize,
    pub duration_s: f64,
    pub verdict: Standing,
    pub checked: Vec<Checked>,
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
pub enum Standing {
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

impl Standing {
    /// Returns the lowercase name, which is also the CSS class.
    pub fn word(self) -> &'static str {
        match self {
            Standing::Violated => "violated",
            Standing::Unknown => "unknown",
            Standing::Valid => "valid",
        }
    }
}

impl From<&Verdict> for Standing {
    fn from(verdict: &Verdict) -> Standing {
        match verdict {
            Verdict::Valid => Standing::Valid,
            Verdict::Unknown(_) => Standing::Unknown,
            Verdict::Violated(_) => Standing::Violated,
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
    pub fn from(history: &History, checked: &[Checked], commit: &str) -> Cell {
        let run = &history.run;
        let operations = operations(history);
        let ok = || operations.iter().filter(|one| one.kind == Kind::Ok);
        let latency = Quantiles::of(ok().map(Operation::took));
        let milliseconds = |pick: fn(Quantiles) -> Nanos| {
            latency.map(|quantiles| (seconds(pick(quantiles)) * 1e6).round() / 1e3)
        };
        let rate = ok().count() as f64 / stats::working_seconds(history);
        Cell {
            server: run.server.clone(),
            workload: run.workload.clone(),
            nemesis: run.nemesis.clone(),
            seed: run.seed,
            members: run.members,
            duration_s: seconds(run.duration),
            verdict: Standing::from(&stats::overall(checked)),
            checked: checked.to_vec(),
            steps: Counts::of(&operations),
            calls: history.calls.len() as u64,
            leaders_lost: stats::leaders_lost(history),
            faults: history.faults.iter().map(CellFault::from).collect(),
            p50_ms: milliseconds(|it| it.p50),
            p99_ms: milliseconds(|it| it.p99),
            throughput: (rate * 10.0).round() / 10.0,
            began_at: run.began_at.clone(),
            commit: commit.to_owned(),
            report: String::new(),
        }
    }

    /// Returns a name like "orrery-register-kill-7-3.json", which is stable across reruns.
    pub fn file_name(&self) -> String {
        let server = if self.is_etcd() { "etcd" } else { "orrery" };
        let plain = |text: &str| text.replace(|it: char| !it.is_ascii_alphanumeric(), "_");
        let (workload, nemesis) = (plain(&self.workload), plain(&self.nemesis));
        format!("{server}-{workload}-{nemesis}-{}-{}.json", self.seed, self.members)
    }

    /// Writes the cell to `dir`, atomically with respect to process crashes.
    pub fn write(&self, directory: &Path) -> io::Result<PathBuf> {
        fs::create_dir_all(directory)?;
        let path = directory.join(self.file_name());
        let unfinished = path.with_extension("unfinished");
        fs::write(&unfinished, serde_json::to_vec_pretty(self)?)?;
        fs::rename(&unfinished, &path)?;
        Ok(path)
    }

    /// Reads all cells in `dir`, sorted by file name. A missing directory yields no cells.
    pub fn read_all(directory: &Path) -> io::Result<Vec<Cell>> {
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        let is_cell = |path: &&PathBuf| path.extension().is_some_and(|it| it == "json");
        let mut cells: Vec<_> = paths.iter().filter(is_cell).collect();
        cells.sort();
        let read = |path: &&PathBuf| {
            let cell = serde_json::from_slice(&fs::read(path)?);
            cell.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
        };
        cells.iter().map(read).collect()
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
            .filter_map(|one| match &one.verdict {
                Verdict::Valid => None,
                Verdict::Violated(reason) => Some((0, one.name.as_str(), "violated", reason)),
                Verdict::Unknown(reason) => Some((1, one.name.as_str(), "unknown", reason)),
            })
            .collect();
        reasons.sort_by_key(|(gravity, ..)| *gravity);
        reasons.into_iter().map(|(_, name, word, why)| (name, word, why.as_str())).collect()
    }
}

/// Sorts cells by verdict, worst first, then by name.
fn sorted(cells: &[Cell]) -> Vec<&Cell> {
    let mut cells: Vec<_> = cells.iter().collect();
    cells.sort_by(|one, other| {
        let key = |cell: &Cell| (cell.verdict, cell.is_etcd(), cell.members, cell.seed);
        let names = (&one.workload, &one.nemesis).cmp(&(&other.workload, &other.nemesis));
        key(one).0.cmp(&key(other).0).then(names).then(key(one).cmp(&key(other)))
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
    fn of<'a>(cells: impl IntoIterator<Item = &'a Cell>) -> Tally {
        let mut tally = Tally::default();
        for cell in cells {
            match cell.verdict {
                Standing::Valid => tally.valid += 1,
                Standing::Unknown => tally.unknown += 1,
                Standing::Violated => tally.violated += 1,
            }
        }
        tally
    }

    fn all(self) -> usize {
        self.valid + self.unknown + self.violated
    }

    fn in_words(self) -> String {
        let Tally { valid, unknown, violated } = self;
        let (all, cells) = (self.all(), if self.all() == 1 { "cell" } else { "cells" });
        format!("{all} {cells}: {valid} valid, {violated} violated, {unknown} unknown")
    }

    fn gravest(self) -> Standing {
        match self {
            Tally { violated: 1.., .. } => Standing::Violated,
            Tally { unknown: 1.., .. } | Tally { valid: 0, .. } => Standing::Unknown,
            Tally { .. } => Standing::Valid,
        }
    }
}

/// Recovery statistics of one fault type in one cell.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Recovery {
    times: usize,
    /// Number of recoveries that timed out.
    never: usize,
    /// Median and longest recovery, in seconds.
    p50: Option<f64>,
    max: Option<f64>,
    /// Longest gap between responses, in seconds.
    outage: f64,
}

impl Recovery {
    /// Returns `None` if the cell has no such fault.
    fn of(cell: &Cell, fault: &str) -> Option<Recovery> {
        let those: Vec<_> = cell.faults.iter().filter(|one| one.name == fault).collect();
        let mut seconds: Vec<_> = those.iter().filter_map(|one| one.recovery_s).collect();
        seconds.sort_by(f64::total_cmp);
        let middle = seconds.len().saturating_sub(1) / 2;
        (!those.is_empty()).then(|| Recovery {
            times: those.len(),
            never: those.len() - seconds.len(),
            p50: seconds.get(middle).copied(),
            max: seconds.last().copied(),
            outage: those.iter().map(|one| one.outage_s).fold(0.0, f64::max),
        })
    }
}

/// Recovery from one fault type in an Orrery cell and in the matching etcd cell.
struct Compared<'a> {
    cell: &'a Cell,
    fault: &'a str,
    ours: Option<Recovery>,
    etcd: Option<Recovery>,
}

/// Returns one comparison per fault type and Orrery cell, those with an etcd reference first.
fn compared(cells: &[Cell]) -> Vec<Compared<'_>> {
    let mut compared = Vec::new();
    for cell in sorted(cells).into_iter().filter(|cell| !cell.is_etcd()) {
        let like =
            |cell: &Cell| (cell.workload.clone(), cell.nemesis.clone(), cell.seed, cell.members);
        let etcd = cells.iter().find(|other| other.is_etcd() && like(other) == like(cell));
        let faults: BTreeSet<_> = cell.faults.iter().map(|fault| fault.name.as_str()).collect();
        for fault in faults {
            let ours = Recovery::of(cell, fault);
            let etcd = etcd.and_then(|etcd| Recovery::of(etcd, fault));
            compared.push(Compared { cell, fault, ours, etcd });
        }
    }
    compared.sort_by_key(|one| one.etcd.is_none());
    compared
}

#[cfg(test)]
mod tests;
