//! The tables of the performance page.

use orrery_testkit::results::Table;

use super::Sections;
use crate::{
    lookup::{Report, Suite},
    markdown::origins,
};

/// Scenarios with the same metrics. Each part of a scenario is a row, and each metric a column.
struct Group {
    section: &'static str,
    scenarios: &'static [&'static str],
    metrics: &'static [&'static str],
}

const GROUPS: &[Group] = &[
    Group {
        section: "fixed-rate",
        scenarios: &["put-100", "put-1000", "txn-paced", "heartbeat"],
        metrics: &["p50", "p99", "CPU time", "memory", "written"],
    },
    Group {
        section: "full-load",
        scenarios: &[
            "put",
            "put-tls",
            "put-compacted",
            "put-alone",
            "txn",
            "txn-tls",
            "get",
            "get-tls",
            "benchmark",
            "keep-alive",
        ],
        metrics: &["per second", "p99", "CPU time", "memory", "written"],
    },
    Group {
        section: "lists",
        scenarios: &["list", "list-long"],
        metrics: &["p50", "p99", "CPU time", "memory"],
    },
    Group {
        section: "beside",
        scenarios: &["beside-compaction", "beside-refill", "beside-lists"],
        metrics: &["p99, baseline", "p99, contended", "failed", "operation time"],
    },
    Group {
        section: "sizes",
        scenarios: &["values", "keys-10m", "members"],
        metrics: &["CPU time", "written", "growth factor"],
    },
];

/// Metrics that follow from others, or that serve to check a run. They appear only as a column.
const DETAILS: &[&str] = &[
    "p50",
    "per second",
    "growth factor",
    "watch p50",
    "written, process I/O",
    "context switches",
    "system calls",
    "generator CPU load",
];

/// A saved row, with its name split into the part of the scenario and the metric.
struct Figure<'a> {
    scenario: &'a str,
    /// The scenario and its part, if it has several.
    row: String,
    metric: &'a str,
    /// `Orrery / etcd (ratio)`, or as much of that as was measured.
    cell: String,
}

impl<'a> Figure<'a> {
    fn new(scenario: &'a str, saved: &'a [String]) -> Figure<'a> {
        let [what, ours, other, ratio, ..] = saved else {
            panic!("{scenario}: {saved:?} is short")
        };
        // `SIGKILL to …` and `writable again (1: yes)` have no part.
        let split = what.split_once(": ").filter(|(part, _)| !part.contains('('));
        let (row, metric) = match split {
            Some((part, metric)) => (format!("`{scenario}`: {part}"), metric),
            None => (format!("`{scenario}`"), &**what),
        };
        let cell = match (&**other, &**ratio) {
            ("", _) => ours.clone(),
            (_, "") => format!("{ours} / {other}"),
            _ => format!("{ours} / {other} ({ratio})"),
        };
        Figure { scenario, row, metric, cell }
    }

    fn is_in(&self, group: &Group) -> bool {
        group.scenarios.contains(&self.scenario) && group.metrics.contains(&self.metric)
    }
}

pub(super) fn sections(suite: &Suite) -> Sections {
    let figures = Vec::from_iter(suite.0.iter().flat_map(|saved| {
        let tables = Report(&saved.result).tables().filter(|table| table.head[0] == "metric");
        tables.flat_map(|table| &table.rows).map(|row| Figure::new(&saved.scenario, row))
    }));
    let mut sections = Sections::from([
        ("origins", vec![origins(&suite.0)]),
        ("scenarios", vec![suite.joined(&["scenario"]).into()]),
        ("other", vec![other_figures(&figures).into()]),
    ]);
    sections.extend(GROUPS.iter().map(|it| (it.section, vec![table(it, &figures).into()])));
    sections
}

fn table(group: &Group, figures: &[Figure]) -> Table {
    let figures: Vec<_> = figures.iter().filter(|figure| figure.is_in(group)).collect();
    let rows = figures.chunk_by(|a, b| a.row == b.row).map(|row| {
        let cell = |metric: &&str| row.iter().find(|f| f.metric == *metric).map(|f| f.cell.clone());
        let cells = group.metrics.iter().map(|metric| cell(metric).unwrap_or_default());
        [row[0].row.clone()].into_iter().chain(cells).collect::<Vec<_>>()
    });
    Table::new([&["scenario"], group.metrics].concat(), rows)
}

/// Lists what fits no table, so that a new metric is published by default.
fn other_figures(figures: &[Figure]) -> Table {
    let is_left = |figure: &&Figure| {
        !GROUPS.iter().any(|group| figure.is_in(group)) && !DETAILS.contains(&figure.metric)
    };
    let cells = |it: &Figure| [format!("{}: {}", it.row, it.metric), it.cell.clone()];
    Table::new(["measurement", "result"], figures.iter().filter(is_left).map(cells))
}

#[test]
fn a_metric_without_a_column_is_listed() {
    let row = |what| [what, "1", "2", "0.50"].map(str::to_owned);
    let saved = ["a: p99", "a: p50", "a: new"].map(row);
    let table = other_figures(&saved.each_ref().map(|row| Figure::new("put", row)));
    assert_eq!(table.rows, [["`put`: a: new", "1 / 2 (0.50)"]]);
}
