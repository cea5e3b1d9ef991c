//! Formats result tables, saves each scenario's rounds as JSON, and generates the results page.

use std::{fmt::Write as _, fs, path::PathBuf};

use anyhow::Context;
use orrery_plot::{Axis, Bars, Entry, Group, PALETTE, Scale, Swatch};
use serde::{Deserialize, Serialize};

use crate::{
    measurement::{Line, Target, Unit, middle},
    rows::{ROWS, Row},
};
use testkit::statistics::quantile;

/// Relative to the repository root.
const FOLDER: &str = "benches/speed/results";
const PAGE: &str = "benches/RESULTS.md";

const METHOD: &str = include_str!("method.md");

/// Results of one scenario, and where they were measured.
#[derive(Serialize, Deserialize)]
pub(crate) struct Measured {
    pub(crate) machine: String,
    pub(crate) commit: String,
    pub(crate) lines: Vec<Line>,
}

/// Renders a Markdown table with aligned columns.
pub(crate) fn table(lines: &[Line]) -> String {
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

fn cells(line: &Line) -> [String; 7] {
    let show = |value| line.unit.plotted().show(value);
    let mut ratios = line.ratios();
    let (least, most) = (quantile(&mut ratios, 0.0), quantile(&mut ratios, 1.0));
    let target = line.target.map(|target| match target {
        Target::AtLeast(least) => format!("≥ {}", show(least)),
        Target::AtMost(most) => format!("≤ {}", show(most)),
        Target::RatioAtLeast(least) => format!("ratio ≥ {least}"),
        Target::RatioAtMost(most) => format!("ratio ≤ {most}"),
    });
    [
        Some(line.what.clone()),
        middle(&line.ours).map(show),
        middle(&line.other).map(show),
        middle(&ratios).map(|ratio| format!("{ratio:.2}")),
        (ratios.len() > 1).then(|| format!("{least:.2} to {most:.2}")),
        target,
        line.is_met().map(|is_met| if is_met { "met" } else { "MISSED" }.to_owned()),
    ]
    .map(Option::unwrap_or_default)
}

fn file(row: &Row) -> PathBuf {
    PathBuf::from(FOLDER).join(row.name).with_extension("json")
}

/// Saves a scenario's results and regenerates the page and its chart.
pub(crate) fn keep(row: &Row, measured: &Measured) -> anyhow::Result<()> {
    fs::create_dir_all(FOLDER)?;
    fs::write(file(row), serde_json::to_string(measured)? + "\n")?;
    write_page()
}

/// Generates the page and its chart from the saved results.
pub(crate) fn write_page() -> anyhow::Result<()> {
    let (mut page, mut groups) = (METHOD.to_owned(), Vec::new());
    let (known, unknown): (Vec<&Row>, _) = ROWS.iter().partition(|row| file(row).exists());
    for row in known {
        let Measured { machine, commit, lines } = serde_json::from_slice(&fs::read(file(row))?)
            .with_context(|| file(row).display().to_string())?;
        let (Row { name, title, .. }, table) = (row, table(&lines).replacen("other", "etcd ", 1));
        let rounds = match lines.first().map_or(0, |line| line.ours.len()) {
            1 => "One round".to_owned(),
            rounds => format!("{rounds} rounds"),
        };
        write!(page, "\n## {name}\n\n{title}. {rounds} at {commit}, on {machine}.\n\n{table}")?;
        groups.extend(lines.iter().filter_map(|line| group(row, line)));
    }
    if !unknown.is_empty() {
        page.push_str("\n## Not measured\n\n");
    }
    for Row { name, title, .. } in unknown {
        writeln!(page, "- `{name}`: {title}.")?;
    }
    fs::write(PathBuf::from(FOLDER).join("processor-time.svg"), plot(groups).picture())?;
    Ok(fs::write(PAGE, page)?)
}

/// Returns the bar group for a series, if it measures CPU time per request.
fn group(row: &Row, line: &Line) -> Option<Group> {
    let part = line.what.strip_suffix("processor time")?.trim_end_matches(": ");
    let name = format!("{} {part}", row.name).trim_end().to_owned();
    Some(Group { name, values: vec![middle(&line.ours), middle(&line.other)] })
}

fn plot(groups: Vec<Group>) -> Bars {
    let title = "CPU time per request, all members: Orrery above, etcd below";
    let entry = |name: &str, colour| Entry { name: name.to_owned(), colour, swatch: Swatch::Area };
    Bars {
        title: title.to_owned(),
        axis: Axis::fitted(title, Scale::Logarithmic, Unit::Seconds.plotted()),
        series: vec![entry("Orrery", PALETTE[0]), entry("etcd", PALETTE[1])],
        reference: Some(1),
        groups,
    }
}
