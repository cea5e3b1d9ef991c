//! The objectives table: measured values next to those that Cosmos DB publishes.

use std::fmt::Write as _;

use orrery_plot::{Column, Unit, markup::grouped, table};

use super::{latency, percent};
use crate::sla::{
    probe::Op,
    summary::{HOUR, Row, Summary},
};
use orrery_types::Level;

/// A table row: its name, Cosmos DB's figure for multi-region accounts with one write region, and a
/// function that extracts the measured value.
struct Objective {
    name: &'static str,
    published: &'static str,
    measured: fn(&Summary) -> Option<String>,
}

/// The published figures are from the reliability guide, SLA and consistency levels page of Azure
/// Cosmos DB for NoSQL.
const OBJECTIVES: [Objective; 12] = [
    Objective {
        name: "Availability of reads (worst level)",
        published: "99.999 %",
        measured: |summary| worst(summary, |row| matches!(row.act, Op::Read(_))),
    },
    Objective {
        name: "Availability of strong reads",
        published: "99.999 %",
        measured: |summary| worst(summary, |row| row.act == Op::Read(Level::Strong)),
    },
    Objective {
        name: "Availability of writes",
        published: "99.99 %",
        measured: |summary| worst(summary, |row| row.act == Op::Write),
    },
    Objective {
        name: "Longest write outage across all faults (RTO)",
        published: "up to an hour or more",
        measured: |summary| match summary.run.is_remote() {
            true => summary.longest_write_gap.map(|gap| Unit::Latency.format(gap)),
            false => longest(summary, Op::Write),
        },
    },
    Objective {
        name: "Acknowledged writes lost (RPO)",
        published: "none with strong; otherwise up to 15 min",
        measured: |summary| Some(grouped(summary.run.lost)),
    },
    Objective {
        name: "P99 of strong reads in the client's region",
        published: "below 10 ms",
        measured: |summary| p99(summary, Op::Read(Level::Strong)),
    },
    Objective {
        name: "P99 of prefix reads in the client's region",
        published: "below 10 ms",
        measured: |summary| p99(summary, Op::Read(Level::Prefix)),
    },
    Objective {
        name: "P99 of bounded reads in the client's region",
        published: "below 10 ms",
        measured: |summary| p99(summary, Op::Read(Level::Bounded)),
    },
    Objective {
        name: "P99 of writes from all regions",
        published: "2 × the farthest round trip + 10 ms",
        measured: |summary| p99(summary, Op::Write),
    },
    Objective {
        name: "Time with the P99 of local prefix reads below 10 ms",
        published: "99.99 %",
        measured: |summary| {
            let row = overall(summary, Op::Read(Level::Prefix))?;
            let attained = match is_long(summary) {
                true => row.latency_attainment_hours,
                false => row.latency_attainment_minutes,
            };
            attained.map(percent)
        },
    },
    Objective {
        name: "Throughput: requests not throttled",
        published: "99.99 %",
        measured: |summary| {
            let rows = summary.rows.iter().filter(|row| row.region.is_none());
            Some(percent(rows.map(|row| row.throughput).reduce(f64::min)?))
        },
    },
    Objective {
        name: "Reads that met their consistency level",
        published: "100 %",
        measured: |summary| {
            let all = summary.consistency.iter().map(|level| level.percent());
            Some(percent(all.reduce(f64::min)?))
        },
    },
];

/// Returns the rows: the objective, one cell per run, and Cosmos DB's figure.
pub(crate) fn rows(runs: &[&Summary]) -> Vec<Vec<String>> {
    let row = |objective: &Objective| {
        let measured =
            runs.iter().map(|run| (objective.measured)(run).unwrap_or_else(|| "–".to_owned()));
        let [name, published] = [objective.name, objective.published].map(str::to_owned);
        std::iter::once(name).chain(measured).chain([published]).collect()
    };
    OBJECTIVES.iter().map(row).collect()
}

pub(super) fn write(html: &mut String, summary: &Summary, other: Option<&Summary>) {
    let _ = writeln!(
        html,
        "<h2>Objectives</h2>\n<p class=\"soft\">For clients in {} regions, with \
         availability computed by {}. The Cosmos DB column shows its published, refund-backed \
         hourly figures for several regions with one write region; the other columns were \
         measured.</p>",
        summary.run.aggregate(),
        if is_long(summary) { "hours" } else { "minutes" }
    );
    let runs: Vec<&Summary> = std::iter::once(summary).chain(other).collect();
    let labels = Vec::from_iter(runs.iter().map(|summary| summary.run.label()));
    let mut columns = vec![Column::Text("objective")];
    columns.extend(labels.iter().map(|label| Column::Number(label)));
    columns.push(Column::Text("Cosmos DB publishes"));
    table(html, &columns, &rows(&runs));
}

/// Returns the lowest availability among the selected operations, over surviving regions.
fn worst(summary: &Summary, selected: fn(&Row) -> bool) -> Option<String> {
    let rows = summary.rows.iter().filter(|row| row.region.is_none() && selected(row));
    let rows = rows.filter(|row| row.tally.total() > 0);
    let availability = |row: &Row| match is_long(summary) {
        true => row.availability_hours,
        false => row.availability_minutes,
    };
    Some(percent(rows.map(availability).reduce(f64::min)?))
}

/// Returns whether the run covers the SLA's one-hour window.
fn is_long(summary: &Summary) -> bool {
    summary.run.seconds >= HOUR as f64
}

fn longest(summary: &Summary, op: Op) -> Option<String> {
    let gaps = summary.faults.iter().flat_map(|effect| &effect.longest_gap);
    let longest = gaps.filter(|(kind, _)| *kind == op).map(|(_, gap)| *gap).reduce(f64::max)?;
    Some(Unit::Latency.format(longest))
}

fn p99(summary: &Summary, op: Op) -> Option<String> {
    Some(latency(overall(summary, op)?.p99))
}

/// Returns the row that aggregates all surviving regions.
fn overall(summary: &Summary, op: Op) -> Option<&Row> {
    summary.rows.iter().find(|row| row.region.is_none() && row.act == op)
}
