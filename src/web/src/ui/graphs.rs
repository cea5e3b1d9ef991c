//! Graphs with one line per member, as inline SVG.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use maud::{Markup, html};

use super::{html::text, timeline::RecentActivity};
use orrery_proto::activity::{ActivityPoint, EventKind};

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

/// Gives each member a colour, which it keeps when other members are added or removed.
#[derive(Default)]
pub(super) struct Colours(Mutex<BTreeMap<String, usize>>);

impl Colours {
    /// Returns the colour of each member of `recent`.
    pub(super) fn assign(&self, recent: &RecentActivity) -> Vec<usize> {
        let mut assigned = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        assigned.retain(|name, _| recent.members.iter().any(|(member, _)| member == name));
        let colour = |(name, _): &(String, _)| {
            let uses = |colour: &usize| assigned.values().filter(|used| *used == colour).count();
            let least_used = (0..COLOURS).min_by_key(uses).unwrap_or_default();
            *assigned.entry(name.clone()).or_insert(least_used)
        };
        recent.members.iter().map(colour).collect()
    }
}

/// Returns the length in seconds of the period with this name; an hour if it is empty.
pub(super) fn span(name: &[u8]) -> Option<u32> {
    let name = if name.is_empty() { b"1h" } else { name };
    SPANS.iter().find(|(known, _)| known.as_bytes() == name).map(|(_, seconds)| *seconds)
}

/// Renders the choice of periods, the legend and the graphs. `colours` has one for each member.
pub(super) fn section(recent: &RecentActivity, colours: &[usize]) -> Markup {
    html! {
        section {
            header {
                h2 { "Activity" }
                @for ((name, activity), colour) in recent.members.iter().zip(colours) {
                    span {
                        i class={ "c" (colour) } {}
                        (text(name))
                        @if activity.is_none() { " (no report)" }
                    }
                }
                span { "┆ election" }
                span { "UTC" }
                nav {
                    @for (name, seconds) in SPANS {
                        @if seconds == recent.span_seconds { b { (name) } }
                        @else { a href={ "/ui?span=" (name) } { (name) } }
                    }
                }
            }
            div id="graphs" { @for graph in GRAPHS { (figure(recent, colours, graph)) } }
        }
    }
}

fn figure(recent: &RecentActivity, colours: &[usize], (title, units, value): Graph) -> Markup {
    let members = recent.members.iter().zip(colours);
    let reported =
        members.filter_map(|((name, all), colour)| Some((name, colour, &all.as_ref()?.points)));
    let points = reported.clone().flat_map(|(.., points)| points);
    let peak = points.filter_map(value).fold(0.0, f64::max);
    let (unit, size) = *units.iter().rfind(|(_, size)| *size <= peak).unwrap_or(&units[0]);
    let top = axis_end(peak / size);
    let y = |value: f64| BOTTOM - (BOTTOM - TOP) * value / top;
    let line = |points: &[ActivityPoint]| {
        let (mut path, mut has_previous) = (String::new(), false);
        for point in points {
            let x = x(recent, u64::from(point.age_seconds) * 1000);
            let command = if has_previous && !point.has_gap { 'L' } else { 'M' };
            // `h0` draws a dot where a value has no neighbours.
            path.extend(
                value(point).map(|value| format!("{command}{x:.1} {:.1}h0", y(value / size))),
            );
            has_previous = value(point).is_some();
        }
        path
    };
    let summary = format!("{title}: at most {:.1} {unit}", peak / size);
    html! {
        figure {
            figcaption { (title) " " small { (unit) } }
            svg viewBox="0 0 400 140" role="img" aria-label=(summary) {
                (time_axis(recent))
                @for tick in [0.0, top / 2.0, top] {
                    path.grid d={ "M" (LEFT) " " (y(tick)) "H" (RIGHT) } {}
                    text x=(LEFT - 5.0) y=(y(tick)) dy="4" text-anchor="end" { (tick) }
                }
                @for (name, colour, points) in reported {
                    path class={ "line c" (colour) } d=(line(points)) { title { (text(name)) } }
                }
            }
        }
    }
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

/// Draws labels at round times, with the date at midnight, and a mark for each election.
fn time_axis(recent: &RecentActivity) -> Markup {
    let span_ms = u64::from(recent.span_seconds) * 1000;
    let step_ms = (span_ms / 6).max(60_000);
    let ages = (recent.unix_ms.unsigned_abs() % step_ms..span_ms).step_by(step_ms as usize);
    let position = |age_ms| format!("{:.1}", x(recent, age_ms));
    let label = |age_ms| match recent.time(age_ms, "%H:%M") {
        time if time == "00:00" => recent.time(age_ms, "%b %-d"),
        time => time,
    };
    let elections = recent.events.iter().filter(|(event, _)| event.kind() == EventKind::Election);
    html! {
        @for age_ms in ages {
            path.grid d={ "M" (position(age_ms)) " " (BOTTOM) "v4" } {}
            text x=(position(age_ms)) y=(BOTTOM) dy="16" text-anchor="middle" { (label(age_ms)) }
        }
        @for (event, _) in elections {
            path.election d={ "M" (position(event.age_ms)) " " (TOP) "V" (BOTTOM) } {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::activity::MemberActivity;

    /// 2027-01-05, 13:30 UTC.
    const NOW_MS: i64 = 1_799_155_800_000;

    fn day(names: &[&str], points: &[ActivityPoint]) -> RecentActivity {
        let activity = MemberActivity { points: points.to_vec(), events: Vec::new() };
        let members = names.iter().map(|name| ((*name).to_owned(), Some(activity.clone())));
        RecentActivity::new(NOW_MS, 86_400, members.collect())
    }

    #[test]
    fn draws_a_full_day_with_its_date_and_a_gap() {
        let point = |n: u32| ActivityPoint {
            age_seconds: 86_400 - n * 480,
            requests_per_second: n as f32 * 10.0,
            has_gap: n == 91,
            ..ActivityPoint::default()
        };
        let recent = day(&["a"], &Vec::from_iter((1..=180).map(point)));
        let svg = figure(&recent, &[0], GRAPHS[0]).into_string();
        let line = svg.split(r#"class="line c0" d=""#).nth(1).unwrap().split('"').next().unwrap();
        let parts = Vec::from_iter(line.split('M').skip(1));
        assert_eq!(parts.len(), 2, "{line}");
        assert!(parts[0].starts_with("37.9 119.4h0L") && parts[0].ends_with("L210.0 69.6h0"));
        assert!(parts[1].ends_with("L384.0 19.2h0"), "{line}");
        assert_eq!(line.matches("h0").count(), 180);
        for label in ["16:00", "20:00", "Jan 5", "04:00", "08:00", "12:00", "thousands per second"]
        {
            assert!(svg.contains(&format!(">{label}<")), "{label}: {svg}");
        }
    }

    #[test]
    fn members_keep_their_colours() {
        let colours = Colours::default();
        assert_eq!(colours.assign(&day(&["b", "c", "d"], &[])), [0, 1, 2]);
        assert_eq!(colours.assign(&day(&["a", "b", "c", "d"], &[])), [3, 0, 1, 2]);
        assert_eq!(colours.assign(&day(&["a", "c", "d", "e"], &[])), [3, 1, 2, 0]);
    }
}
