//! Formats result tables, saves each scenario's rounds as JSON, and generates the results page.

use std::{fmt::Write as _, fs, path::PathBuf};

use anyhow::Context;
use orrery_plot::{Axis, Bars, Entry, Group, PALETTE, Scale, Swatch};
use serde::{Deserialize, Serialize};

use crate::{
    measurement::{Series, Target, Unit, try_median},
    rows::{SCENARIOS, Scenario},
};
use testkit::statistics::quantile;

/// Relative to the repository root.
const RESULTS_DIR: &str = "benches/speed/results";
const PAGE: &str = "docs/reference/benchmarks/performance.md";
const CHART: &str = "docs/reference/benchmarks/cpu-time.svg";

/// Start of the generated part of the page. The text above it is preserved.
const MARKER: &str = "<!-- begin generated -->\n";

/// Results of one scenario, and where they were measured.
#[derive(Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) machine: String,
    pub(crate) commit: String,
    pub(crate) lines: Vec<Series>,
}

/// Renders a Markdown table with aligned columns.
pub(crate) fn table(lines: &[Series]) -> String {
    let head = ["", "Orrery", "other", "ratio", "rounds", "target", ""].map(str::to_owned);
    let rule = head.each_ref().map(|_| "---".to_owned());
    let rows: Vec<_> = [head, rule].into_iter().chain(lines.iter().map(cells)).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let mut text = String::new();
    for row in &rows {
        for (column, cell) in row.iter().enumerate() {
            let _ = write!(text, "| {cell:0$} ", width(column).unwrap_or_default());
        }
        text.push_str("|\n");
    }
    text
}

fn cells(line: &Series) -> [String; 7] {
    let show = |value| line.unit.plot_unit().format(value);
    let mut ratios = line.ratios();
    let (min, max) = (quantile(&mut ratios, 0.0), quantile(&mut ratios, 1.0));
    let target = line.target.map(|target| match target {
        Target::AtLeast(min) => format!("≥ {}", show(min)),
        Target::AtMost(max) => format!("≤ {}", show(max)),
        Target::RatioAtLeast(min) => format!("ratio ≥ {min}"),
        Target::RatioAtMost(max) => format!("ratio ≤ {max}"),
    });
    [
        Some(line.what.clone()),
        try_median(&line.ours).map(show),
        try_median(&line.other).map(show),
        try_median(&ratios).map(|ratio| format!("{ratio:.2}")),
        (ratios.len() > 1).then(|| format!("{min:.2} to {max:.2}")),
        target,
        line.is_met().map(|is_met| if is_met { "met" } else { "MISSED" }.to_owned()),
    ]
    .map(Option::unwrap_or_default)
}

fn file(case: &Scenario) -> PathBuf {
    PathBuf::from(RESULTS_DIR).join(case.name).with_extension("json")
}

/// Saves a scenario's results and regenerates the page and its chart.
pub(crate) fn save(case: &Scenario, result: &Measurement) -> anyhow::Result<()> {
    fs::create_dir_all(RESULTS_DIR)?;
    fs::write(file(case), serde_json::to_string(result)? + "\n")?;
    write_page()
}

/// Generates the page and its chart from the saved results.
pub(crate) fn write_page() -> anyhow::Result<()> {
    let old = fs::read_to_string(PAGE).context(PAGE)?;
    let (intro, _) = old.split_once(MARKER).context("results page has no begin marker")?;
    let (mut page, mut groups) = (format!("{intro}{MARKER}"), Vec::new());
    let (saved, missing): (Vec<&Scenario>, _) =
        SCENARIOS.iter().partition(|case| file(case).exists());
    for case in saved {
        let Measurement { machine, commit, lines } = serde_json::from_slice(&fs::read(file(case))?)
            .with_context(|| file(case).display().to_string())?;
        let (Scenario { name, title, .. }, table) =
            (case, table(&lines).replacen("other", "etcd ", 1));
        let rounds = match lines.first().map_or(0, |line| line.ours.len()) {
            1 => "One round".to_owned(),
            rounds => format!("{rounds} rounds"),
        };
        write!(page, "\n## {name}\n\n{title}. {rounds} at {commit}, on {machine}.\n\n{table}")?;
        groups.extend(lines.iter().filter_map(|line| group(case, line)));
    }
    if !missing.is_empty() {
        page.push_str("\n## Not measured\n\n");
    }
    for Scenario { name, title, .. } in missing {
        writeln!(page, "- `{name}`: {title}.")?;
    }
    fs::write(CHART, plot(groups).to_svg())?;
    Ok(fs::write(PAGE, page)?)
}

/// Returns the bar group for a series, if it measures CPU time per request.
fn group(case: &Scenario, line: &Series) -> Option<Group> {
    let part = line.what.strip_suffix("CPU time")?.trim_end_matches(": ");
    let name = format!("{} {part}", case.name).trim_end().to_owned();
    Some(Group { name, values: vec![try_median(&line.ours), try_median(&line.other)] })
}

fn plot(groups: Vec<Group>) -> Bars {
    let title = "CPU time per request, all members: Orrery above, etcd below";
    let entry = |name: &str, colour| Entry { name: name.to_owned(), colour, swatch: Swatch::Area };
    Bars {
        title: title.to_owned(),
        axis: Axis::fitted(title, Scale::Logarithmic, Unit::Seconds.plot_unit()),
        series: vec![entry("Orrery", PALETTE[0]), entry("etcd", PALETTE[1])],
        reference: Some(1),
        groups,
    }
}
