//! Graphs with one line per member, as inline SVG.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use maud::{Markup, PreEscaped, html};

use super::{html::text, timeline::RecentActivity};
use orrery_plot::{Backdrop, Colour, Marks, Panel, Point, Rule, Series};
use orrery_proto::activity::{ActivityPoint, EventKind};

/// The periods that can be shown: their names, and their lengths in seconds.
pub(super) const SPANS: [(&str, u32); 4] =
    [("5m", 300), ("1h", 3600), ("6h", 21_600), ("24h", 86_400)];

/// The members' colours, which suit both the light and the dark page.
const COLOURS: [Colour; 7] =
    ["#2f81e0", "#dd7d12", "#17a07a", "#c45fb0", "#8d76e8", "#a09412", "#df5555"];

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
            let least_used = (0..COLOURS.len()).min_by_key(uses).unwrap_or_default();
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
                        i style={ "color:" (COLOURS[*colour]) } {}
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
    let series = reported.map(|(name, colour, points)| Series {
        name: orrery_values::escape(name).to_string(),
        colour: COLOURS[*colour],
        marks: Marks::Line,
        points: line(points, |point| Some(value(point)? / size)),
    });
    let elections = recent.events.iter().filter(|(event, _)| event.kind() == EventKind::Election);
    let rules = elections.map(|(event, _)| Rule {
        at: x(event.age_ms),
        colour: "var(--faint)",
        title: "election".to_owned(),
    });
    let panel = Panel {
        title: format!("{title}: at most {:.1} {unit}", peak / size),
        x_range: (-f64::from(recent.span_seconds), 0.0),
        x_labels: time_labels(recent),
        backdrop: Backdrop { rules: rules.collect(), ..Backdrop::default() },
        series: series.collect(),
    };
    html! {
        figure {
            figcaption { (title) " " small { (unit) } }
            // The plot escapes every text.
            (PreEscaped(panel.svg()))
        }
    }
}

/// Returns the points of a line, which breaks at each gap and missing value.
fn line(points: &[ActivityPoint], value: impl Fn(&ActivityPoint) -> Option<f64>) -> Vec<Point> {
    let mut line = Vec::new();
    for point in points {
        let x = x(u64::from(point.age_seconds) * 1000);
        if point.has_gap {
            line.push(Point::new(x, f64::NAN));
        }
        line.push(Point::new(x, value(point).unwrap_or(f64::NAN)));
    }
    line
}

/// Returns the position on the time axis, which counts seconds and ends at 0.
fn x(age_ms: u64) -> f64 {
    -(age_ms as f64) / 1e3
}

/// Returns labels at round times, with the date at midnight.
fn time_labels(recent: &RecentActivity) -> Vec<(f64, String)> {
    let span_ms = u64::from(recent.span_seconds) * 1000;
    let step_ms = (span_ms / 6).max(60_000);
    let ages = (recent.unix_ms.unsigned_abs() % step_ms..span_ms).step_by(step_ms as usize);
    let label = |age_ms| match recent.time(age_ms, "%H:%M") {
        time if time == "00:00" => recent.time(age_ms, "%b %-d"),
        time => time,
    };
    ages.map(|age_ms| (x(age_ms), label(age_ms))).collect()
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
        let line = svg.split(r#"class="curve" d=""#).nth(1).unwrap().split('"').next().unwrap();
        let parts = Vec::from_iter(line.split('M').skip(1));
        assert_eq!(parts.len(), 2, "{line}");
        assert!(parts[0].starts_with("37.9 119.4L") && parts[0].ends_with("L210 69.6"));
        assert!(parts[1].ends_with("L384 19.2"), "{line}");
        assert_eq!(line.matches(['M', 'L']).count(), 180);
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
