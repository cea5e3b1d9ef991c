//! Graphs with one line per member, as inline SVG.

use super::{html::escape, timeline::RecentActivity};
use base::proto::activity::{ActivityPoint, EventKind};

/// The periods that can be shown: their names, and their lengths in seconds.
pub(super) const SPANS: [(&str, u32); 4] =
    [("5m", 300), ("1h", 3600), ("6h", 21_600), ("24h", 86_400)];

/// The edges of the plot within a drawing of 400 by 140. The margins hold the labels.
const LEFT: f64 = 36.0;
const RIGHT: f64 = 384.0;
const TOP: f64 = 8.0;
const BOTTOM: f64 = 120.0;

/// The number of colours in the stylesheet.
const COLOURS: usize = 7;

/// Units and their sizes, smallest first.
type Units = &'static [(&'static str, f64)];

const SECONDS: Units = &[("ms", 1e-3), ("s", 1.0)];
const BYTES: Units = &[("KiB", 1024.0), ("MiB", (1 << 20) as f64), ("GiB", (1 << 30) as f64)];

/// A title, the units, and the value of a point if it has one.
type Graph = (&'static str, Units, fn(&ActivityPoint) -> Option<f64>);

const GRAPHS: [Graph; 6] = [
    ("Requests", &[("per second", 1.0), ("thousands per second", 1e3)], |p| {
        Some(p.requests_per_second.into())
    }),
    ("Latency, p99", SECONDS, |p| (p.request_p99 > 0.0).then_some(p.request_p99.into())),
    ("Log fsync, p99", SECONDS, |p| (p.fsync_p99 > 0.0).then_some(p.fsync_p99.into())),
    ("Not yet applied", &[("entries", 1.0), ("thousand entries", 1e3)], |p| Some(p.lag as f64)),
    ("Store size", BYTES, |p| Some(p.db_bytes as f64)),
    ("Disk free", BYTES, |p| (p.disk_free > 0).then_some(p.disk_free as f64)),
];

/// Returns the length in seconds of the period with this name; an hour if it is empty.
pub(super) fn span(name: &[u8]) -> Option<u32> {
    let name = if name.is_empty() { b"1h" } else { name };
    SPANS.iter().find(|(known, _)| known.as_bytes() == name).map(|(_, seconds)| *seconds)
}

/// Renders the choice of periods, the legend and the graphs.
pub(super) fn section(recent: &RecentActivity) -> String {
    let spans = SPANS.map(|(name, seconds)| match seconds == recent.span_seconds {
        true => format!("<b>{name}</b>"),
        false => format!(r#"<a href="/ui?span={name}">{name}</a>"#),
    });
    let legend = recent.members.iter().enumerate().map(|(i, (name, activity))| {
        let note = if activity.is_some() { "" } else { " (no report)" };
        format!(r#"<span><i class="c{}"></i>{}{note}</span>"#, i % COLOURS, escape(name))
    });
    format!(
        r#"<section><header><h2>Activity</h2>{}<span>┆ election</span><span>UTC</span><nav>{}</nav></header>
<div id="graphs">{}</div></section>"#,
        String::from_iter(legend),
        spans.concat(),
        GRAPHS.map(|graph| figure(recent, graph)).concat()
    )
}

fn figure(recent: &RecentActivity, (title, units, value): Graph) -> String {
    let reported = || {
        recent
            .members
            .iter()
            .enumerate()
            .filter_map(|(i, (name, all))| Some((i, name, &all.as_ref()?.points)))
    };
    let peak = reported().flat_map(|(.., points)| points).filter_map(value).fold(0.0, f64::max);
    let (unit, size) = *units.iter().rfind(|(_, size)| *size <= peak).unwrap_or(&units[0]);
    let top = axis_end(peak / size);
    let y = |value: f64| BOTTOM - (BOTTOM - TOP) * value / top;
    let mut svg = time_axis(recent);
    for tick in [0.0, top / 2.0, top] {
        let (y, label) = (y(tick), LEFT - 5.0);
        svg += &format!(
            r#"<path class="grid" d="M{LEFT} {y}H{RIGHT}"/><text x="{label}" y="{y}" dy="4" text-anchor="end">{tick}</text>"#
        );
    }
    for (i, name, points) in reported() {
        let (mut path, mut command) = (String::new(), 'M');
        for point in points {
            let x = x(recent, u64::from(point.age_seconds) * 1000);
            // `h0` draws a dot where a value has no neighbours.
            path.extend(
                value(point).map(|value| format!("{command}{x:.1} {:.1}h0", y(value / size))),
            );
            command = if value(point).is_some() { 'L' } else { 'M' };
        }
        let (colour, name) = (i % COLOURS, escape(name));
        svg += &format!(r#"<path class="line c{colour}" d="{path}"><title>{name}</title></path>"#);
    }
    format!(
        r#"<figure><figcaption>{title} <small>{unit}</small></figcaption>
<svg viewBox="0 0 400 140" role="img" aria-label="{title}: at most {:.1} {unit}">{svg}</svg></figure>"#,
        peak / size
    )
}

/// Returns the lowest round number above `peak` whose half is a whole number.
fn axis_end(peak: f64) -> f64 {
    let power = 10_f64.powi(peak.max(1.0).log10() as i32);
    [2.0, 4.0, 6.0, 8.0]
        .map(|step| step * power)
        .into_iter()
        .find(|end| *end > peak)
        .unwrap_or(10.0 * power)
}

fn x(recent: &RecentActivity, age_ms: u64) -> f64 {
    RIGHT - (RIGHT - LEFT) * (age_ms as f64 / 1e3 / f64::from(recent.span_seconds)).min(1.0)
}

/// Draws labels at round times, and a mark for each election.
fn time_axis(recent: &RecentActivity) -> String {
    let span_ms = u64::from(recent.span_seconds) * 1000;
    let step_ms = (span_ms / 6).max(60_000);
    let ages = (recent.unix_ms.unsigned_abs() % step_ms..span_ms).step_by(step_ms as usize);
    let labels = ages.map(|age_ms| {
        let (x, time) = (x(recent, age_ms), recent.time(age_ms, "%H:%M"));
        format!(
            r#"<path class="grid" d="M{x:.1} {BOTTOM}v4"/><text x="{x:.1}" y="{BOTTOM}" dy="16" text-anchor="middle">{time}</text>"#
        )
    });
    let elections = recent.events.iter().filter(|(event, _)| event.kind() == EventKind::Election);
    let marks = elections.map(|(event, _)| {
        format!(r#"<path class="election" d="M{:.1} {TOP}V{BOTTOM}"/>"#, x(recent, event.age_ms))
    });
    labels.chain(marks).collect()
}
