//! Formats result tables, saves each scenario's rounds as JSON, and generates the results page.

use std::{fmt::Write as _, fs};

use orrery_plot::{Axis, Bars, Entry, Group, PALETTE, Scale, Swatch};

use crate::{
    measurement::{Series, Target, Unit, try_median},
    rows::{SCENARIOS, Scenario},
};
use testkit::{
    results::{self, Record},
    statistics::quantile,
};

/// Relative to the repository root.
const RESULTS: &str = "benches/results/performance.jsonl";
const PAGE: &str = "docs/reference/benchmarks/performance.md";
const CHART: &str = "docs/reference/benchmarks/cpu-time.svg";

/// Renders a Markdown table with aligned columns.
pub(crate) fn table(lines: &[Series]) -> String {
    results::table(
        ["", "Orrery", "other", "ratio", "rounds", "target", ""],
        lines.iter().map(cells),
    )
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

/// Saves a scenario's results and regenerates the page and its chart.
pub(crate) fn save(record: &Record<Vec<Series>>) -> anyhow::Result<()> {
    results::save(RESULTS.as_ref(), record)?;
    write_page()
}

/// Generates the page and its chart from the saved results.
pub(crate) fn write_page() -> anyhow::Result<()> {
    let records = results::read::<Vec<Series>>(RESULTS.as_ref())?;
    let mut page = String::new();
    let mut groups = Vec::new();
    let mut missing = Vec::new();
    for case in SCENARIOS {
        let Some(record) = records.iter().find(|record| record.scenario == case.name) else {
            missing.push(case);
            continue;
        };
        let Record { machine, commit, result: lines, .. } = record;
        let (Scenario { name, title, .. }, table) =
            (case, table(lines).replacen("other", "etcd ", 1));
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
    results::update_page(PAGE.as_ref(), &page)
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
