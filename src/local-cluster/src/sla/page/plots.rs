//! Plots of availability and latency over time, with faults shaded in the background.

use std::{collections::BTreeMap, fmt::Write as _};

use orrery_plot::{
    Axis, Backdrop, Band, Chart, Colour, Entry, Marks, PALETTE, Point, Row, Scale, Segment, Series,
    Strips, Swatch, Unit, markup::escape,
};

use crate::sla::{
    probe::{Op, Probe},
    run::History,
    stats::{NANOS, nearest_rank},
};
use orrery_types::Level;

/// Maximum windows per plot. More would be narrower than the plot's lines.
const WINDOWS: f64 = 360.0;

/// Color of fault bands.
const FAULT: Colour = "var(--series-4)";

/// Plots latency over time. A second run with the same operations is drawn dashed.
pub(super) fn latencies(html: &mut String, history: &History, other: Option<&History>) {
    let x = Axis::time(history.run.seconds);
    let backdrop = backdrop(history);
    let window = Unit::Time.format(window(history));
    let _ = writeln!(
        html,
        "<h2>Latency in each region</h2>\n<p class=\"soft\">P99 of successful requests in \
         windows of {window} s, by scheduled send time.</p>"
    );
    for (op, name) in [
        (Op::Write, "Writes"),
        (Op::Read(Level::Strong), "Strong reads"),
        (Op::Read(Level::Bounded), "Bounded reads"),
        (Op::Read(Level::Prefix), "Prefix reads"),
    ] {
        if !history.run.acts.contains(&op) {
            continue;
        }
        let other = other.filter(|other| other.run.acts.contains(&op));
        let mut chart = latency(history, op, &x, &backdrop);
        if let Some(other) = other {
            let dashed = series(other, op).into_iter().map(|series| Series {
                name: format!("{}, {}", series.name, other.run.label()),
                marks: Marks::Dashes,
                ..series
            });
            chart.series.extend(dashed);
        }
        let _ = write!(html, "<h3>{name}</h3>\n{}", chart.figure());
    }
}

/// Plots request outcomes over time for each region.
pub(super) fn availability(html: &mut String, history: &History) {
    let x = Axis::time(history.run.seconds);
    let backdrop = backdrop(history);
    html.push_str("<h2>Availability in each region</h2>\n");
    for (index, region) in history.run.regions.iter().enumerate() {
        let strips = strips(history, index, &x, &backdrop);
        let _ = write!(html, "<h3>Clients in {}</h3>\n{}", escape(&region.name), strips.figure());
    }
}

fn window(history: &History) -> f64 {
    (history.run.seconds / WINDOWS).max(1.0).ceil()
}

fn backdrop(history: &History) -> Backdrop {
    let bands = history.run.faults.iter().enumerate().map(|(lane, fault)| Band {
        lane,
        from: fault.from,
        to: fault.until,
        colour: FAULT,
        title: fault.name(),
    });
    let bands: Vec<Band> = bands.collect();
    let entry = Entry { name: "a fault".to_owned(), colour: FAULT, swatch: Swatch::Band };
    let legend = if bands.is_empty() { Vec::new() } else { vec![entry] };
    Backdrop { bands, rules: Vec::new(), legend }
}

/// Builds one region's strips: one for writes and one per read level.
fn strips(history: &History, index: usize, x: &Axis, backdrop: &Backdrop) -> Strips {
    let states = [
        ("all succeeded", "var(--ok)"),
        ("some failed", "var(--info)"),
        ("all failed", "var(--fail)"),
    ];
    let states =
        states.map(|(name, colour)| Entry { name: name.to_owned(), colour, swatch: Swatch::Area });
    let window = window(history);
    let row = |op: &Op| {
        let in_row = |probe: &&Probe| probe.region == index && probe.act == *op;
        let segments = segments(history.probes.iter().filter(in_row), window);
        let label = match op {
            Op::Write => "write",
            Op::Read(level) => level.name(),
        };
        Row { label: label.to_owned(), segments }
    };
    let rows = history.run.acts.iter().map(row).collect();
    Strips {
        title: "Request outcomes over time".to_owned(),
        x: x.clone(),
        backdrop: backdrop.clone(),
        states: states.to_vec(),
        rows,
    }
}

/// Merges adjacent windows with the same state into segments.
fn segments<'a>(probes: impl Iterator<Item = &'a Probe>, window: f64) -> Vec<Segment> {
    let mut counts: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for probe in probes {
        let index = (probe.due as f64 / NANOS as f64 / window) as u64;
        let (done, all) = counts.entry(index).or_default();
        *all += 1;
        *done += u64::from(probe.is_done());
    }
    let mut segments: Vec<Segment> = Vec::new();
    for (index, (done, all)) in counts {
        let state = match done {
            done if done == all => 0,
            0 => 2,
            _ => 1,
        };
        let (from, to) = (index as f64 * window, (index + 1) as f64 * window);
        match segments.last_mut() {
            Some(last) if last.state == state && last.to == from => last.to = to,
            _ => segments.push(Segment {
                from,
                to,
                state,
                label: String::new(),
                ink: "var(--ink)",
                title: format!("from {} s: {done} of {all} succeeded", Unit::Time.format(from)),
            }),
        }
    }
    segments
}

fn latency(history: &History, op: Op, x: &Axis, backdrop: &Backdrop) -> Chart {
    Chart {
        title: format!("P99 of every {op} over time, in each region"),
        height: 220.0,
        x: x.clone(),
        y: Axis::fitted("P99", Scale::Logarithmic, Unit::Latency),
        backdrop: backdrop.clone(),
        series: series(history, op),
    }
}

/// Returns one latency series per region.
fn series(history: &History, op: Op) -> Vec<Series> {
    let window = window(history);
    let regions = history.run.regions.iter().enumerate();
    let series = regions.map(|(index, region)| {
        let in_series =
            |probe: &&Probe| probe.region == index && probe.act == op && probe.is_done();
        let mut samples: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for probe in history.probes.iter().filter(in_series) {
            let slot = (probe.due as f64 / NANOS as f64 / window) as u64;
            samples.entry(slot).or_default().push(probe.latency());
        }
        let last = (history.run.seconds / window) as u64;
        let points = (0..=last).map(|slot| {
            let mut samples = samples.remove(&slot).unwrap_or_default();
            samples.sort_unstable();
            let p99 = nearest_rank(&samples, 0.99);
            let y = p99.map_or(f64::NAN, |nanos| nanos as f64 / NANOS as f64);
            Point::new((slot as f64 + 0.5) * window, y)
        });
        Series {
            name: region.name.clone(),
            colour: PALETTE[index % PALETTE.len()],
            marks: Marks::Line,
            points: points.collect(),
        }
    });
    series.collect()
}
