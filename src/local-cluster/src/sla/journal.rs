//! The fault journal, written by `orrery chaos` and read by `orrery sla`.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    time::Duration,
};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::run::Fault;
use crate::cluster_dir::ClusterDir;

/// File name in the cluster directory. A fault has one line when it starts, repeated with the end
/// time when it ends.
pub(crate) const JOURNAL: &str = "faults.jsonl";

/// A fault, timed by the local wall clock.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    pub(crate) what: String,
    pub(crate) target: String,
    pub(crate) from_unix_ms: u64,
    /// `None` while the fault is active.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) until_unix_ms: Option<u64>,
    #[serde(default)]
    pub(crate) lost_regions: Vec<String>,
}

pub(crate) fn append(output: &ClusterDir, entry: &Entry) -> anyhow::Result<()> {
    let path = output.path(JOURNAL);
    let file = OpenOptions::new().create(true).append(true).open(&path);
    let line = serde_json::to_string(entry)? + "\n";
    let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
    written.with_context(|| path.display().to_string())
}

/// Ends all open faults, after the workers that should have done so have died.
pub(crate) fn end_all(output: &ClusterDir, at_unix_ms: u64) -> anyhow::Result<()> {
    for entry in read(output)?.into_iter().filter(|entry| entry.until_unix_ms.is_none()) {
        append(output, &Entry { until_unix_ms: Some(at_unix_ms), ..entry })?;
    }
    Ok(())
}

/// Returns the faults that overlap a run that began at `start` and lasted `seconds`.
pub(crate) fn during(
    output: &ClusterDir,
    start: Duration,
    seconds: f64,
) -> anyhow::Result<Vec<Fault>> {
    Ok(faults(read(output)?, start.as_secs_f64(), seconds))
}

/// Returns whether any fault has no recorded end.
pub(crate) fn has_open_faults(output: &ClusterDir) -> anyhow::Result<bool> {
    Ok(read(output)?.iter().any(|entry| entry.until_unix_ms.is_none()))
}

fn read(output: &ClusterDir) -> anyhow::Result<Vec<Entry>> {
    let path = output.path(JOURNAL);
    let context = || path.display().to_string();
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(context),
    };
    let entries = text.lines().map(serde_json::from_str).collect::<Result<_, _>>();
    Ok(merge(entries.with_context(context)?))
}

/// Merges each fault's start and end lines into one entry.
fn merge(lines: Vec<Entry>) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    for line in lines {
        let open = entries.iter_mut().find(|entry| {
            entry.until_unix_ms.is_none()
                && Entry { until_unix_ms: None, ..line.clone() } == **entry
        });
        match open {
            Some(open) => *open = line,
            None => entries.push(line),
        }
    }
    entries
}

fn faults(entries: Vec<Entry>, start: f64, seconds: f64) -> Vec<Fault> {
    let since = |unix_ms: u64| unix_ms as f64 / 1000.0 - start;
    let faults = entries.into_iter().map(|entry| Fault {
        what: entry.what,
        target: entry.target,
        from: since(entry.from_unix_ms),
        // An open fault lasts until the end of the run. The end is clamped to the start in case the
        // clock was set back.
        until: entry.until_unix_ms.map_or(seconds, |until| since(until.max(entry.from_unix_ms))),
        lost_regions: entry.lost_regions,
    });
    let mut faults: Vec<Fault> =
        faults.filter(|fault| fault.until > 0.0 && fault.from < seconds).collect();
    faults.sort_by(|a, b| a.from.total_cmp(&b.from));
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(from_unix_ms: u64, until_unix_ms: Option<u64>) -> Entry {
        Entry {
            what: "member killed".to_owned(),
            target: "eastus-0".to_owned(),
            from_unix_ms,
            until_unix_ms,
            lost_regions: Vec::new(),
        }
    }

    #[test]
    fn keeps_only_faults_during_run() {
        let entry = |from, until| entry(from, Some(until));
        let entries = vec![entry(104_000, 106_000), entry(90_000, 99_000), entry(101_000, 102_000)];
        let entries = [entries, vec![entry(110_000, 111_000)]].concat();
        let faults = faults(entries, 100.0, 10.0);
        let times: Vec<(f64, f64)> = faults.iter().map(|fault| (fault.from, fault.until)).collect();
        assert_eq!(times, [(1.0, 2.0), (4.0, 6.0)]);
    }

    #[test]
    fn clamps_end_when_clock_goes_back() {
        let faults = faults(vec![entry(104_000, Some(101_000))], 100.0, 10.0);
        assert_eq!((faults[0].from, faults[0].until), (4.0, 4.0));
    }

    #[test]
    fn merges_start_and_end_lines() {
        let lines = [entry(101_000, None), entry(102_000, None), entry(101_000, Some(103_000))];
        let entries = merge(lines.to_vec());
        assert_eq!(entries, [entry(101_000, Some(103_000)), entry(102_000, None)]);
        let faults = faults(entries, 100.0, 10.0);
        let times: Vec<(f64, f64)> = faults.iter().map(|fault| (fault.from, fault.until)).collect();
        assert_eq!(times, [(1.0, 3.0), (2.0, 10.0)]);
    }
}
