//! The objectives table: measured values next to those that Cosmos DB publishes.

use std::fmt::Write as _;

use orrery_plot::{Column, Unit, markup::grouped, table};

use super::{latency, per_cent};
use crate::sla::{
    probe::Act,
    summary::{HOUR, Row, Summary},
};
use base::types::Level;

/// A table row: its name, Cosmos DB's figure for multi-region accounts with one write region, and a
/// function that extracts the measured value.
struct Objective {
    name: &'static str,
    published: &'static str,
    measured: fn(&Summary) -> Option<String>,
}

/// The published figures are from the reliability guide, SLA and consistency levels page of Azure
/// Cosmos DB for NoSQL.
const OBJECTIVES: [Objective; 11] = [
    Objective {
        name: "Availability of reads (worst level)",
        published: "99.999 %",
        measured: |summary| worst(summary, |row| matches!(row.act, Act::Read(_))),
    },
    Objective {
        name: "Availability of strong reads",
        published: "99.999 %",
        measured: |summary| worst(summary, |row| row.act == Act::Read(Level::Strong)),
    },
    Objective {
        name: "Availability of writes",
        published: "99.99 %",
        measured: |summary| worst(summary, |row| row.act == Act::Write),
    },
    Objective {
        name: "Longest write outage across all faults (RTO)",
        published: "up to an hour or more",
        measured: |summary| longest(summary, Act::Write),
    },
    Objective {
        name: "Acknowledged writes lost (RPO)",
        published: "none with strong; otherwise up to 15 min",
        measured: |summary| Some(grouped(summary.run.lost)),
    },
    Objective {
        name: "P99 of prefix reads in the client's region",
        published: "below 10 ms",
        measured: |summary| slowest(summary, Act::Read(Level::Prefix)),
    },
    Objective {
        name: "P99 of bounded reads in the client's region",
        published: "below 10 ms",
        measured: |summary| slowest(summary, Act::Read(Level::Bounded)),
    },
    Objective {
        name: "P99 of writes from all regions",
        published: "2 × the farthest round trip + 10 ms",
        measured: |summary| slowest(summary, Act::Write),
    },
    Objective {
        name: "Time with the P99 of local prefix reads below 10 ms",
        published: "99.99 %",
        measured: |summary| {
            let row = of_all(summary, Act::Read(Level::Prefix))?;
            let attained = match is_long(summary) {
                true => row.latency_attainment_hours,
                false => row.latency_attainment_minutes,
            };
            attained.map(per_cent)
        },
    },
    Objective {
        name: "Throughput: requests not throttled",
        published: "99.99 %",
        measured: |summary| {
            let rows = summary.rows.iter().filter(|row| row.region.is_none());
            Some(per_cent(rows.map(|row| row.throughput).reduce(f64::min)?))
        },
    },
    Objective {
        name: "Reads that met their consistency level",
        published: "100 %",
        measured: |summary| {
            let all = summary.consistency.iter().map(|level| level.per_cent());
            Some(per_cent(all.fold(100.0, f64::min)))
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

pub(super) fn write(html: &mut String, summary: &Summary, beside: Option<&Summary>) {
    let _ = writeln!(
        html,
        "<h2>Objectives</h2>\n<p class=\"soft\">For clients in surviving regions, with \
         availability computed by {}. The Cosmos DB column shows its published, refund-backed \
         hourly figures for several regions with one write region; the other columns were \
         measured.</p>",
        if is_long(summary) { "hours" } else { "minutes" }
    );
    let runs: Vec<&Summary> = std::iter::once(summary).chain(beside).collect();
    let mut columns = vec![Column::Text("objective"), Column::Number(&summary.run.server)];
    columns.extend(beside.map(|beside| Column::Number(&beside.run.server)));
    columns.push(Column::Text("Cosmos DB publishes"));
    table(html, &columns, &rows(&runs));
}

/// Returns the lowest availability among the selected operations, over surviving regions.
fn worst(summary: &Summary, is_meant: fn(&Row) -> bool) -> Option<String> {
    let rows = summary.rows.iter().filter(|row| row.region.is_none() && is_meant(row));
    let of_row = |row: &Row| match is_long(summary) {
        true => row.availability_hours,
        false => row.availability_minutes,
    };
    Some(per_cent(rows.map(of_row).reduce(f64::min)?))
}

/// Returns whether the run covers the SLA's one-hour window.
fn is_long(summary: &Summary) -> bool {
    summary.run.seconds >= HOUR as f64
}

fn longest(summary: &Summary, act: Act) -> Option<String> {
    let gaps = summary.faults.iter().flat_map(|effect| &effect.longest_gap);
    let longest = gaps.filter(|(its, _)| *its == act).map(|(_, gap)| *gap).reduce(f64::max)?;
    Some(Unit::Latency.show(longest))
}

fn slowest(summary: &Summary, act: Act) -> Option<String> {
    Some(latency(of_all(summary, act)?.p99))
}

/// Returns the row that aggregates all surviving regions.
fn of_all(summary: &Summary, act: Act) -> Option<&Row> {
    summary.rows.iter().find(|row| row.region.is_none() && row.act == act)
}
