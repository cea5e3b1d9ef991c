//! Report section: latency scatter plot, quantiles over time, and a table.

use std::collections::BTreeMap;

use orrery_plot::{
    Axis, Backdrop, Chart, Column, Marks, PALETTE, Point, Scale, Series, Unit,
    markup::{escape, grouped, shorten},
    table,
};

use super::throughput::window;
use crate::{
    history::{History, Kind},
    stats::{self, Counts, Operation, Quantiles, operations, seconds},
};

/// Number of slowest points per series that get a tooltip.
const MAX_TOOLTIPS: usize = 150;

/// Plot style of each completion type, in drawing order with rare types on top.
pub(super) const KINDS: [(Kind, &str, &str, Marks); 3] = [
    (Kind::Ok, "ok", "var(--ok)", Marks::Dots),
    (Kind::Info, "info (indeterminate)", "var(--info)", Marks::Triangles),
    (Kind::Fail, "fail (no effect)", "var(--fail)", Marks::Crosses),
];

pub(super) fn write(html: &mut String, history: &History, backdrop: &Backdrop) {
    let operations = operations(history);
    html.push_str("<section id=\"latency\"><h2>Latency</h2>\n");
    let x = Axis::time(seconds(stats::end(history)));
    let y = Axis::fitted("latency", Scale::Logarithmic, Unit::Latency);
    let scatter = Chart {
        title: "Latency of every operation over time, by outcome".to_owned(),
        height: 400.0,
        x: x.clone(),
        y: y.clone(),
        backdrop: backdrop.clone(),
        series: KINDS.map(|kind| series(&operations, kind)).to_vec(),
    };
    html.push_str(&scatter.figure());
    html.push_str("<h3>Quantiles of successful operations</h3>\n");
    let series = quantiles(&operations, window(history));
    let title = "Quantiles of latency over time".to_owned();
    let curves = Chart { title, height: 220.0, x, y, backdrop: backdrop.without_legend(), series };
    html.push_str(&curves.figure());
    by_function(html, &operations);
    html.push_str("</section>\n");
}

/// Plots latency against invocation time for one completion type.
fn series(
    operations: &[Operation<'_>],
    (kind, name, colour, marks): (Kind, &str, &'static str, Marks),
) -> Series {
    let mut ops: Vec<_> = operations.iter().filter(|op| op.kind == kind).collect();
    ops.sort_by_key(|op| std::cmp::Reverse(op.latency()));
    let points = ops.iter().enumerate().map(|(rank, op)| Point {
        x: seconds(op.began),
        // A log scale has no zero, and zero only means below the clock's resolution.
        y: seconds(op.latency().max(1)),
        title: (rank < MAX_TOOLTIPS).then(|| tooltip(op)),
    });
    let points = points.collect();
    let name = format!("{name}: {}", grouped(ops.len() as u64));
    Series { name, colour, marks, points }
}

fn tooltip(op: &Operation<'_>) -> String {
    let Operation { f, member, error, .. } = op;
    let (at, latency) = (seconds(op.began), Unit::Latency.format(seconds(op.latency())));
    let error = shorten(error, 120);
    format!("{f} at member {member}, {at:.3} s: {latency} {error}").trim_end().to_owned()
}

fn quantiles(operations: &[Operation<'_>], window: f64) -> Vec<Series> {
    let mut windows: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for op in operations.iter().filter(|op| op.kind == Kind::Ok) {
        let i = (seconds(op.began) / window) as u64;
        windows.entry(i).or_default().push(op.latency().max(1));
    }
    let last = windows.keys().last().copied().unwrap_or_default();
    let all: Vec<_> = (0..=last.min(100_000))
        .map(|i| (i, Quantiles::new(windows.remove(&i).unwrap_or_default())))
        .collect();
    type Pick = fn(&Quantiles) -> u64;
    let picks: [(&str, Pick); 4] =
        [("p50", |q| q.p50), ("p95", |q| q.p95), ("p99", |q| q.p99), ("max", |q| q.max)];
    let curve = |(i, (name, pick)): (usize, (&str, Pick))| Series {
        name: name.to_owned(),
        colour: PALETTE[i],
        marks: if name == "max" { Marks::Dashes } else { Marks::Line },
        points: all
            .iter()
            .map(|(at, quantiles)| {
                let y = quantiles.as_ref().map_or(f64::NAN, |q| seconds(pick(q)));
                Point::new((*at as f64 + 0.5) * window, y)
            })
            .collect(),
    };
    picks.into_iter().enumerate().map(curve).collect()
}

/// Renders outcome counts and success latency quantiles, one row per function.
fn by_function(html: &mut String, operations: &[Operation<'_>]) {
    let mut functions: BTreeMap<&str, Vec<&Operation<'_>>> = BTreeMap::new();
    for op in operations {
        functions.entry(op.f).or_default().push(op);
    }
    let mut rows: Vec<_> = functions.iter().map(|(f, ops)| row(&escape(f), ops)).collect();
    if rows.len() > 1 {
        rows.push(row("<strong>all</strong>", &operations.iter().collect::<Vec<_>>()));
    }
    let columns = [
        Column::Text("operation"),
        Column::Number("ok"),
        Column::Number("fail"),
        Column::Number("info"),
        Column::Number("p50"),
        Column::Number("p95"),
        Column::Number("p99"),
        Column::Number("max"),
    ];
    table(html, &columns, &rows);
}

fn row(name: &str, ops: &[&Operation<'_>]) -> Vec<String> {
    let counts = Counts::new(ops.iter().copied());
    let ok = ops.iter().filter(|op| op.kind == Kind::Ok);
    let quantiles = Quantiles::new(ok.map(|op| op.latency()));
    let show = |pick: fn(Quantiles) -> u64| {
        quantiles.map_or("–".to_owned(), |q| Unit::Latency.format(seconds(pick(q))))
    };
    vec![
        name.to_owned(),
        grouped(counts.ok),
        grouped(counts.fail),
        grouped(counts.info),
        show(|q| q.p50),
        show(|q| q.p95),
        show(|q| q.p99),
        show(|q| q.max),
    ]
}
