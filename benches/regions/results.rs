//! Prints and saves each scenario's results, and generates the result tables from the saved files.

use std::{collections::BTreeSet, fs, path::PathBuf};

use anyhow::Context;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::Scenario;

const RESULTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/regions/results");
const PAGE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/benchmarks/availability.md");

/// Markers around the generated part of the page. The text outside them is preserved.
const BEGIN: &str = "<!-- begin generated -->\n";
const END: &str = "<!-- end generated -->\n";

/// One objective and its measured value.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Line {
    pub(crate) objective: String,
    pub(crate) target: String,
    pub(crate) measured: String,
    pub(crate) is_met: bool,
    /// etcd's value, if measured.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) etcd: Option<String>,
}

/// Results of one scenario, and where they were measured.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Measurement {
    /// Machine description, captured before the run.
    #[serde(default)]
    pub(crate) machine: String,
    /// The commit measured. Empty if not recorded.
    #[serde(default)]
    pub(crate) commit: String,
    pub(crate) lines: Vec<Line>,
}

impl Measurement {
    pub(crate) fn print(&self) {
        for line in &self.lines {
            let verdict = if line.is_met { "met" } else { "MISSED" };
            println!("  {verdict}  {}: {} (target {})", line.objective, line.measured, line.target);
            if let Some(etcd) = &line.etcd {
                println!("        etcd: {etcd}");
            }
        }
    }
}

/// Returns the path of a scenario's saved results.
pub(crate) fn file(scenario: Scenario) -> PathBuf {
    PathBuf::from(RESULTS_DIR).join(scenario.name()).with_extension("json")
}

/// Saves a scenario's results and regenerates the page.
pub(crate) fn save(scenario: Scenario, result: &Measurement) -> anyhow::Result<()> {
    fs::create_dir_all(RESULTS_DIR).context(RESULTS_DIR)?;
    fs::write(file(scenario), serde_json::to_string_pretty(result)? + "\n").context("results")?;
    write_page()
}

/// Regenerates the page's table from the saved results.
pub(crate) fn write_page() -> anyhow::Result<()> {
    let mut results = Vec::new();
    for path in Scenario::value_variants().iter().copied().map(file).filter(|path| path.exists()) {
        let result = serde_json::from_slice(&fs::read(&path)?);
        results.push(result.with_context(|| path.display().to_string())?);
    }
    let page = fs::read_to_string(PAGE).context(PAGE)?;
    let (before, rest) = page.split_once(BEGIN).context("results page has no begin marker")?;
    let (_, after) = rest.split_once(END).context("results page has no end marker")?;
    let (machines, table) = (machines(&results), table(&results));
    Ok(fs::write(PAGE, format!("{before}{BEGIN}\n{machines}\n\n{table}\n{END}{after}"))?)
}

fn machines(results: &[Measurement]) -> String {
    let machines: BTreeSet<&str> = results.iter().map(|r| r.machine.as_str()).collect();
    match Vec::from_iter(machines).as_slice() {
        [] => "Nothing has been measured yet.".to_owned(),
        machines => format!("Measured on {}.", machines.join("; ")),
    }
}

fn table(results: &[Measurement]) -> String {
    let mut text = String::from(
        "| | target | measured | | etcd | commit |\n| --- | --- | --- | --- | --- | --- |\n",
    );
    let lines = results.iter().flat_map(|r| r.lines.iter().map(|line| (line, &r.commit)));
    for (line, commit) in lines {
        let Line { objective, target, measured, is_met, etcd } = line;
        let verdict = if *is_met { "met" } else { "**missed**" };
        let etcd = etcd.as_deref().unwrap_or_default();
        text.push_str(&format!(
            "| {objective} | {target} | {measured} | {verdict} | {etcd} | {commit} |\n"
        ));
    }
    text
}

pub(crate) fn seconds(seconds: f64) -> String {
    match seconds {
        whole if whole.fract() == 0.0 => format!("{whole} s"),
        seconds => format!("{seconds:.2} s"),
    }
}

pub(crate) fn milliseconds(nanos: u64) -> String {
    format!("{:.1} ms", nanos as f64 / 1e6)
}

/// Formats a percentage, rounding down so that it never rounds up to 100.
pub(crate) fn percent(value: f64) -> String {
    let floor = (value * 1000.0).floor() / 1000.0;
    if floor >= 100.0 { "100 %".to_owned() } else { format!("{floor:.3} %") }
}
