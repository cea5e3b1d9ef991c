//! Report section: throughput over time, by outcome and by function.

use std::collections::BTreeMap;

use orrery_plot::{Axis, Backdrop, Chart, Marks, PALETTE, Point, Scale, Series, Unit};

use super::latency::KINDS;
use crate::{
    history::{History, Kind},
    stats::{self, Operation, operations, seconds},
};

/// Target number of windows, balancing resolution against noise.
const WINDOWS: f64 = 100.0;
/// Maximum number of functions plotted separately. The rest are combined.
const MAX_FUNCTIONS: usize = 7;

/// Returns the averaging window: a round number of seconds, at least 1.
pub(super) fn window(history: &History) -> f64 {
    let ideal = seconds(stats::end(history)) / WINDOWS;
    let round = [1.0, 2.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0];
    round.into_iter().find(|window| *window >= ideal).unwrap_or(ideal.ceil())
}

pub(super) fn write(html: &mut String, history: &History, backdrop: &Backdrop) {
    let operations = operations(history);
    let window = window(history);
    let end = seconds(stats::end(history));
    let chart = |title: &str, series| Chart {
        title: title.to_owned(),
        height: 220.0,
        x: Axis::time(end),
        y: Axis::fitted("operations per second", Scale::Linear, Unit::Count),
        backdrop: backdrop.without_legend(),
        series,
    };
    html.push_str("<section id=\"throughput\"><h2>Throughput</h2>\n");
    html.push_str("<h3>By outcome</h3>\n");
    let line = |(kind, name, colour, _): (Kind, &str, &'static str, Marks)| {
        let ops = operations.iter().filter(|op| op.kind == kind);
        let marks = if kind == Kind::Info { Marks::Dashes } else { Marks::Line };
        Series { name: name.to_owned(), colour, marks, points: rate(ops, window, end) }
    };
    let kinds = KINDS.map(line).to_vec();
    html.push_str(&chart("Operations per second, by outcome", kinds).figure());
    html.push_str("<h3>Successful operations, by function</h3>\n");
    let functions = by_function(&operations, window, end);
    html.push_str(&chart("Successful operations per second, by kind", functions).figure());
    html.push_str("</section>\n");
}

fn by_function(operations: &[Operation<'_>], window: f64, end: f64) -> Vec<Series> {
    let mut functions: BTreeMap<&str, Vec<&Operation<'_>>> = BTreeMap::new();
    for op in operations.iter().filter(|op| op.kind == Kind::Ok) {
        functions.entry(op.f).or_default().push(op);
    }
    let mut functions: Vec<_> = functions.into_iter().collect();
    functions.sort_by_key(|(_, ops)| std::cmp::Reverse(ops.len()));
    let rest: Vec<_> = functions.iter().skip(MAX_FUNCTIONS).flat_map(|f| &f.1).copied().collect();
    functions.truncate(MAX_FUNCTIONS);
    if !rest.is_empty() {
        functions.push(("all others", rest));
    }
    let line = |(i, (f, ops)): (usize, &(&str, Vec<&Operation<'_>>))| Series {
        name: (*f).to_owned(),
        colour: PALETTE[i % PALETTE.len()],
        marks: Marks::Line,
        points: rate(ops.iter().copied(), window, end),
    };
    functions.iter().enumerate().map(line).collect()
}

/// Returns completions per second in each window. The last window may be shorter.
fn rate<'a>(
    operations: impl Iterator<Item = &'a Operation<'a>>,
    window: f64,
    end: f64,
) -> Vec<Point> {
    let windows = ((end / window).ceil() as usize).clamp(1, 100_000);
    let mut counts = vec![0u64; windows];
    for op in operations {
        let i = (seconds(op.ended) / window) as usize;
        counts[i.min(windows - 1)] += 1;
    }
    let point = |(i, count): (usize, &u64)| {
        let from = i as f64 * window;
        let length = (end - from).clamp(window / 10.0, window);
        Point::new(from + length / 2.0, *count as f64 / length)
    };
    counts.iter().enumerate().map(point).collect()
}
