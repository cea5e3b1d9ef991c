//! Formats result tables, saves each scenario's rounds as JSON, and generates the results page.

use std::fmt::Write as _;

use crate::{
    measurement::{Series, Target, try_median},
    rows::{SCENARIOS, Scenario},
};
use testkit::{
    results::{self, Record},
    statistics::quantile,
};

/// Relative to the repository root.
const RESULTS: &str = "benches/results/performance.jsonl";
const PAGE: &str = "docs/reference/benchmarks/performance.md";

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

/// Saves a scenario's results and regenerates the page.
pub(crate) fn save(record: &Record<Vec<Series>>) -> anyhow::Result<()> {
    results::save(RESULTS.as_ref(), record)?;
    write_page()
}

/// Generates the page from the saved results.
pub(crate) fn write_page() -> anyhow::Result<()> {
    let records = results::read::<Vec<Series>>(RESULTS.as_ref())?;
    let mut page = String::new();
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
    }
    if !missing.is_empty() {
        page.push_str("\n## Not measured\n\n");
    }
    for Scenario { name, title, .. } in missing {
        writeln!(page, "- `{name}`: {title}.")?;
    }
    results::update_page(PAGE.as_ref(), &[("scenarios", &page)])
}
