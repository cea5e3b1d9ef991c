//! HTML report of a run. Self-contained, and readable without JavaScript.

mod errors;
mod faults;
mod header;
mod latency;
mod members;
mod throughput;
mod timeline;
mod verdicts;

use orrery_plot::page;

use crate::{check::CheckResult, history::History, stats};

/// Links to a run's other artifacts, relative to the report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links {
    /// URL of the history file, e.g. "history.jsonl".
    pub history: Option<String>,
    /// Names and URLs of member logs and retained data directories.
    pub others: Vec<(String, String)>,
}

/// Renders the report.
pub fn html(history: &History, results: &[CheckResult], links: &Links) -> String {
    let backdrop = faults::backdrop(history);
    let run = &history.run;
    let overall = stats::overall(results);
    let mut body = String::new();
    header::write(&mut body, history, results, links);
    verdicts::write(&mut body, results);
    latency::write(&mut body, history, &backdrop);
    throughput::write(&mut body, history, &backdrop);
    members::write(&mut body, history, &backdrop);
    faults::write(&mut body, history);
    errors::write(&mut body, history);
    timeline::write(&mut body, history);
    let label = verdicts::label(&overall);
    let title = format!("{label}: {} under {}, seed {}", run.workload, run.nemesis, run.seed);
    page(&title, &body, timeline::SCRIPT)
}

#[cfg(test)]
mod tests;
