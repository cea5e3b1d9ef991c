//! Prints and saves each scenario's results, and generates the result tables from the saved files.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::Scenario;

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/regions");
const README: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/README.md");

/// Markers around the generated table in the README.
const README_BEGIN: &str = "<!-- made by `make region-tables` -->\n";
const README_END: &str = "<!-- end -->\n";

/// Text before and after the table on the results page.
const HEADER: &str = include_str!("above.md");
const FOOTER: &str = include_str!("below.md");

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
    machine: String,
    /// The commit measured. Empty if not recorded.
    #[serde(default)]
    commit: String,
    pub(crate) lines: Vec<Line>,
}

impl Measurement {
    pub(crate) fn new(lines: Vec<Line>) -> Measurement {
        Measurement { machine: String::new(), commit: String::new(), lines }
    }

    pub(crate) fn with_origin(self, machine: String, commit: String) -> Measurement {
        Measurement { machine, commit, ..self }
    }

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

/// Directory of saved results.
pub(crate) struct Results {
    dir: PathBuf,
}

impl Results {
    pub(crate) fn open() -> anyhow::Result<Results> {
        let dir = Path::new(DIR).join("results");
        fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        Ok(Results { dir })
    }

    fn file(&self, scenario: Scenario) -> PathBuf {
        self.dir.join(scenario.name()).with_extension("json")
    }

    pub(crate) fn has(&self, scenario: Scenario) -> bool {
        self.file(scenario).exists()
    }

    pub(crate) fn save(&self, scenario: Scenario, result: &Measurement) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(result)? + "\n";
        fs::write(self.file(scenario), text).context("results")
    }

    fn read(&self) -> anyhow::Result<Vec<(Scenario, Measurement)>> {
        let scenarios = Scenario::value_variants().iter().copied().filter(|s| self.has(*s));
        let read = |scenario: Scenario| {
            let file = self.file(scenario);
            let text = fs::read_to_string(&file)?;
            let result = serde_json::from_str(&text).with_context(|| file.display().to_string())?;
            Ok((scenario, result))
        };
        scenarios.map(read).collect()
    }

    /// Regenerates the results page and the README's table.
    pub(crate) fn write_tables(&self) -> anyhow::Result<()> {
        let results = self.read()?;
        fs::write(Path::new(DIR).join("RESULTS.md"), page(&results))?;
        let readme = fs::read_to_string(README)?;
        let parts = readme.split_once(README_BEGIN).and_then(|(before, rest)| {
            let (_, after) = rest.split_once(README_END)?;
            Some((before, after))
        });
        let (before, after) = parts.context("README.md: table markers not found")?;
        let table = headlines(&results);
        fs::write(README, format!("{before}{README_BEGIN}{table}{README_END}{after}"))?;
        Ok(())
    }
}

fn page(results: &[(Scenario, Measurement)]) -> String {
    let (machines, table) = (machines(results), table(results));
    format!("{HEADER}\n{machines}\n\n{table}\n{FOOTER}")
}

fn machines(results: &[(Scenario, Measurement)]) -> String {
    let mut machines: Vec<&str> = results.iter().map(|(_, r)| r.machine.as_str()).collect();
    machines.sort_unstable();
    machines.dedup();
    match machines.as_slice() {
        [] => "Nothing has been measured yet.".to_owned(),
        machines => format!("Measured on {}.", machines.join("; ")),
    }
}

/// Renders the README's table, which omits the targets.
fn headlines(results: &[(Scenario, Measurement)]) -> String {
    let mut text = String::from("| | Orrery | etcd |\n| --- | --- | --- |\n");
    let selected = results.iter().filter(|(s, _)| s.is_headline());
    for Line { objective, measured, etcd, .. } in selected.flat_map(|(_, r)| &r.lines) {
        let etcd = etcd.as_deref().unwrap_or_default();
        text.push_str(&format!("| {objective} | {measured} | {etcd} |\n"));
    }
    text.push_str(&format!("\n{}\n", machines(results)));
    text
}

fn table(results: &[(Scenario, Measurement)]) -> String {
    let mut text = String::from(
        "| | target | measured | | etcd | commit |\n| --- | --- | --- | --- | --- | --- |\n",
    );
    let lines = results.iter().flat_map(|(_, r)| r.lines.iter().map(|line| (line, &r.commit)));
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
