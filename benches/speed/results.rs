//! Formats a scenario's results for the terminal, and saves its rounds as JSON.

use crate::{
    measurement::{Series, Target, try_median},
    page,
    rows::SCENARIOS,
};
use testkit::{
    results::{self, Record},
    statistics::quantile,
};

/// Relative to the repository root.
const RESULTS: &str = "benches/results/performance.jsonl";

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
    page::write(&saved()?)
}

/// Returns the saved results, in the order of the scenarios.
pub(crate) fn saved() -> anyhow::Result<Vec<Record<Vec<Series>>>> {
    let mut saved: Vec<Record<_>> = results::read(RESULTS.as_ref())?;
    saved.sort_by_key(|record| SCENARIOS.iter().position(|case| case.name == record.scenario));
    Ok(saved)
}
