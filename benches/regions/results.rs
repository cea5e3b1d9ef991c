//! Prints and saves each scenario's results, and generates the result tables from the saved files.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use testkit::results::{self, Record};

use crate::Scenario;

/// Relative to the repository root.
const RESULTS: &str = "benches/results/availability.jsonl";
const PAGE: &str = "docs/reference/benchmarks/availability.md";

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
pub(crate) type Measurement = Record<Vec<Line>>;

pub(crate) fn print(lines: &[Line]) {
    for line in lines {
        let verdict = if line.is_met { "met" } else { "MISSED" };
        println!("  {verdict}  {}: {} (target {})", line.objective, line.measured, line.target);
        if let Some(etcd) = &line.etcd {
            println!("        etcd: {etcd}");
        }
    }
}

/// Returns the saved results, in the order of the scenarios.
pub(crate) fn saved() -> anyhow::Result<Vec<Measurement>> {
    let mut saved: Vec<Measurement> = results::read(RESULTS.as_ref())?;
    let all = Scenario::value_variants();
    saved.sort_by_key(|record| all.iter().position(|scenario| scenario.name() == record.scenario));
    Ok(saved)
}

/// Saves a scenario's results and regenerates the page.
pub(crate) fn save(result: &Measurement) -> anyhow::Result<()> {
    results::save(RESULTS.as_ref(), result)?;
    write_page()
}

/// Regenerates the page's table from the saved results.
pub(crate) fn write_page() -> anyhow::Result<()> {
    let saved = saved()?;
    let cells = |line: &Line| {
        let Line { objective, measured, etcd, .. } = line.clone();
        [objective, measured, etcd.unwrap_or_default()]
    };
    let rows = saved.iter().flat_map(|record| &record.result).map(cells);
    let table = results::table(["measurement", "Orrery", "etcd"], rows);
    let origins = results::origins(&saved);
    results::update_page(PAGE.as_ref(), &[("regions", &format!("{origins}\n\n{table}"))])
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
