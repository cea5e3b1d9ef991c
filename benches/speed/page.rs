//! Generates the tables of the performance page from the saved results.

use testkit::results::{self, Record};

use crate::{
    measurement::{Series, try_median},
    rows::SCENARIOS,
};

/// Relative to the repository root.
const PAGE: &str = "docs/reference/benchmarks/performance.md";

/// Scenarios with the same metrics. Each part of a scenario is a row, and each metric a column.
struct Table {
    section: &'static str,
    scenarios: &'static [&'static str],
    metrics: &'static [&'static str],
}

const TABLES: &[Table] = &[
    Table {
        section: "fixed-rate",
        scenarios: &["put-100", "put-1000", "txn-paced", "heartbeat"],
        metrics: &["p50", "p99", "CPU time", "memory", "written"],
    },
    Table {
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
    Table {
        section: "lists",
        scenarios: &["list", "list-long"],
        metrics: &["p50", "p99", "CPU time", "memory"],
    },
    Table {
        section: "beside",
        scenarios: &["beside-compaction", "beside-refill", "beside-lists"],
        metrics: &["p99, baseline", "p99, contended", "failed", "operation time"],
    },
    Table {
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

/// A series, with its name split into the part of the scenario and the metric.
struct Figure<'a> {
    scenario: &'a str,
    /// The scenario and its part, if it has several.
    row: String,
    metric: &'a str,
    series: &'a Series,
}

impl<'a> Figure<'a> {
    fn new(scenario: &'a str, series: &'a Series) -> Figure<'a> {
        // `SIGKILL to …` and `writable again (1: yes)` have no part.
        let split = series.what.split_once(": ").filter(|(part, _)| !part.contains('('));
        let (row, metric) = match split {
            Some((part, metric)) => (format!("`{scenario}`: {part}"), metric),
            None => (format!("`{scenario}`"), &*series.what),
        };
        Figure { scenario, row, metric, series }
    }

    fn is_in(&self, table: &Table) -> bool {
        table.scenarios.contains(&self.scenario) && table.metrics.contains(&self.metric)
    }

    /// Formats the medians as `Orrery / etcd (ratio)`, with `~` if the rounds disagree.
    fn cell(&self) -> String {
        let Series { unit, ours, other, .. } = self.series;
        let medians = [ours, other].into_iter().filter_map(|values| try_median(values));
        let medians: Vec<_> = medians.map(|value| unit.plot_unit().format(value)).collect();
        let ratios = self.series.ratios();
        let is_unclear = ratios.iter().any(|r| *r < 1.0) && ratios.iter().any(|r| *r > 1.0);
        let mark = if is_unclear { "~" } else { "" };
        let ratio = try_median(&ratios).map(|ratio| format!(" ({mark}{ratio:.2})"));
        medians.join(" / ") + &ratio.unwrap_or_default()
    }
}

/// Replaces the generated sections of the page.
pub(crate) fn write(records: &[Record<Vec<Series>>]) -> anyhow::Result<()> {
    let figures: Vec<_> = records
        .iter()
        .flat_map(|record| record.result.iter().map(|line| Figure::new(&record.scenario, line)))
        .collect();
    let mut sections = vec![
        ("origins", results::origins(records)),
        ("scenarios", scenarios(records)),
        ("other", other_figures(&figures)),
    ];
    sections.extend(TABLES.iter().map(|table| (table.section, render(table, &figures))));
    let sections: Vec<_> = sections.iter().map(|(name, text)| (*name, &**text)).collect();
    results::update_page(PAGE.as_ref(), &sections)
}

fn render(table: &Table, figures: &[Figure]) -> String {
    let figures: Vec<_> = figures.iter().filter(|figure| figure.is_in(table)).collect();
    let rows = figures.chunk_by(|a, b| a.row == b.row).map(|row| {
        let cell = |metric: &&str| row.iter().find(|f| f.metric == *metric).map(|f| f.cell());
        let cells = table.metrics.iter().map(|metric| cell(metric).unwrap_or_default());
        [row[0].row.clone()].into_iter().chain(cells).collect::<Vec<_>>()
    });
    results::table([&["scenario"], table.metrics].concat(), rows)
}

/// Lists what fits no table, so that a new metric is published by default.
fn other_figures(figures: &[Figure]) -> String {
    let is_left = |figure: &&Figure| {
        !TABLES.iter().any(|table| figure.is_in(table)) && !DETAILS.contains(&figure.metric)
    };
    let cells = |figure: &Figure| [format!("{}: {}", figure.row, figure.metric), figure.cell()];
    results::table(["measurement", "result"], figures.iter().filter(is_left).map(cells))
}

fn scenarios(records: &[Record<Vec<Series>>]) -> String {
    let rows = SCENARIOS.iter().map(|case| {
        let record = records.iter().find(|record| record.scenario == case.name);
        let rounds = record.and_then(|record| record.result.first()).map_or(0, |s| s.ours.len());
        [format!("`{}`", case.name), case.title.to_owned(), rounds.to_string()]
    });
    // Long titles would make an aligned table several screens wide.
    let lines: Vec<_> = rows.map(|cells| format!("| {} |", cells.join(" | "))).collect();
    format!("| scenario | workload | rounds |\n| --- | --- | --- |\n{}", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurement::Unit;

    fn series(what: &str, ours: &[f64], other: &[f64]) -> Series {
        let (ours, other) = (ours.to_vec(), other.to_vec());
        Series { what: what.to_owned(), unit: Unit::Count, target: None, ours, other }
    }

    #[test]
    fn cells_show_both_servers_and_whether_the_rounds_agree() {
        let cell = |ours, other| Figure::new("put", &series("p99", ours, other)).cell();
        assert_eq!(cell(&[1.0, 2.0, 3.0], &[4.0; 3]), "2 / 4 (0.50)");
        assert_eq!(cell(&[1.0, 2.0, 5.0], &[4.0; 3]), "2 / 4 (~0.50)");
        assert_eq!(cell(&[0.0], &[0.0]), "0 / 0");
        assert_eq!(cell(&[7.0], &[]), "7");
    }

    #[test]
    fn a_metric_without_a_column_is_listed() {
        let all = ["a: p99", "a: p50", "a: new"].map(|what| series(what, &[1.0], &[]));
        let text = other_figures(&all.each_ref().map(|series| Figure::new("put", series)));
        assert_eq!(text.lines().skip(2).collect::<Vec<_>>(), ["| `put`: a: new | 1      |"]);
    }
}
