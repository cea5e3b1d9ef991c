//! The matrix summary for the manual. The HTML summary lists every cell.

use std::collections::BTreeSet;

use orrery_plot::markup::{grouped, shorten};
use orrery_testkit::{
    results::{Block, Table},
    statistics::median,
};

use super::{Cell, Tally, Validity, comparisons, sorted};

/// Line and column limits for a reason. The full text is in the stored result.
const REASON_LINES: usize = 20;
const REASON_COLUMNS: usize = 300;

/// States the verdicts and totals of Orrery's cells.
pub fn verdict(cells: &[Cell]) -> String {
    let orrery: Vec<_> = cells.iter().filter(|cell| !cell.is_etcd()).collect();
    let sum = |field: fn(&Cell) -> u64| grouped(orrery.iter().map(|cell| field(cell)).sum());
    let seconds: f64 = orrery.iter().map(|cell| cell.duration_s).sum();
    format!(
        "**{}.** In {:.1} h under load, {} requests were checked, through {} faults and {} losses \
         of the leader. Measured at {}.",
        Tally::new(orrery.iter().copied()).summary(),
        seconds / 3600.0,
        sum(|cell| cell.calls),
        sum(|cell| cell.faults.len() as u64),
        sum(|cell| cell.leaders_lost),
        distinct(orrery.iter().map(|cell| cell.commit.as_str())),
    )
}

/// Returns the cells that are not valid, the comparison with etcd, and a row for each nemesis.
pub fn tables(cells: &[Cell]) -> Vec<Block> {
    let mut blocks = Vec::from_iter(failures(cells).into_iter().map(Block::Text));
    blocks.extend([
        Block::Text("## Compared with etcd".to_owned()),
        compared_with_etcd(cells).into(),
        Block::Text("## Results by nemesis".to_owned()),
        by_nemesis(cells).into(),
    ]);
    blocks
}

/// Returns paragraphs about the cells that are not valid.
fn failures(cells: &[Cell]) -> Vec<String> {
    let mut paragraphs = Vec::new();
    for cell in sorted(cells).into_iter().filter(|cell| cell.verdict != Validity::Valid) {
        if paragraphs.is_empty() {
            paragraphs.push("## Not valid".to_owned());
        }
        paragraphs.push(format!(
            "### {}: {} under {}, seed {}, {} members ({})",
            cell.verdict.as_str(),
            escape(&cell.workload),
            escape(&cell.nemesis),
            cell.seed,
            cell.members,
            escape(&cell.server)
        ));
        let reasons = cell.reasons();
        if reasons.is_empty() {
            paragraphs.push("Nothing was checked.".to_owned());
        }
        for (checker, label, reason) in reasons {
            paragraphs.push(format!("{} ({label}):", escape(checker)));
            let ellipsis = (reason.lines().count() > REASON_LINES).then_some("…");
            // An indented code block needs no escaping.
            let lines = reason.lines().take(REASON_LINES).chain(ellipsis).map(|line| {
                format!("    {}", shorten(&line.replace(char::is_control, " "), REASON_COLUMNS))
            });
            paragraphs.push(Vec::from_iter(lines).join("\n"));
        }
    }
    paragraphs
}

fn compared_with_etcd(cells: &[Cell]) -> Table {
    let rows = comparisons(cells).into_iter().filter_map(|pair| {
        let (orrery, etcd) = (pair.orrery?, pair.etcd?);
        Some([
            escape(pair.fault),
            seconds(Some(orrery.outage)),
            seconds(Some(etcd.outage)),
            longest(orrery.max, orrery.timeouts),
            longest(etcd.max, etcd.timeouts),
        ])
    });
    Table::new(["fault", "longest outage", "etcd", "longest recovery", "etcd"], rows)
}

fn by_nemesis(cells: &[Cell]) -> Table {
    let orrery = || cells.iter().filter(|cell| !cell.is_etcd());
    let nemeses: BTreeSet<_> = orrery().map(|cell| cell.nemesis.as_str()).collect();
    let row = |nemesis: &str| {
        let cells: Vec<_> = orrery().filter(|cell| cell.nemesis == nemesis).collect();
        let tally = Tally::new(cells.iter().copied());
        let emphasis = if tally.valid == tally.total() { "" } else { "**" };
        let faults: Vec<_> = cells.iter().flat_map(|cell| &cell.faults).collect();
        let recoveries: Vec<_> = faults.iter().filter_map(|fault| fault.recovery_s).collect();
        let timeouts = faults.len() - recoveries.len();
        [
            escape(nemesis),
            format!("{emphasis}{} of {}{emphasis}", tally.valid, tally.total()),
            distinct(cells.iter().map(|cell| cell.workload.as_str())),
            faults.len().to_string(),
            seconds((!recoveries.is_empty()).then(|| median(recoveries.iter().copied()))),
            longest(recoveries.into_iter().reduce(f64::max), timeouts),
        ]
    };
    let head = ["nemesis", "valid", "workloads", "faults", "median recovery", "longest recovery"];
    Table::new(head, nemeses.into_iter().map(row))
}

/// Formats the longest recovery, which is unknown if any timed out.
fn longest(max: Option<f64>, timeouts: usize) -> String {
    if timeouts == 0 { seconds(max) } else { format!("**{timeouts} timed out**") }
}

fn seconds(value: Option<f64>) -> String {
    value.map_or("–".to_owned(), |seconds| format!("{seconds:.2} s"))
}

fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> String {
    Vec::from_iter(names.map(escape).collect::<BTreeSet<_>>()).join(", ")
}

/// Escapes text for a table cell, so that it cannot start a line, cell, link, element or emphasis.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in shorten(text, 80).chars() {
        match character {
            '|' | '<' | '[' | '*' | '`' | '\\' | '&' | '_' => escaped.extend(['\\', character]),
            hidden if hidden.is_control() => escaped.push(' '),
            other => escaped.push(other),
        }
    }
    escaped
}
