//! Graphs of the last hour, as inline SVG.

use indicatif::HumanBytes;

use crate::node::admin::{ACTIVITY_SPAN, ActivityPoint};

/// Size of the drawing. It is stretched to the card.
const WIDTH: f64 = 360.0;
const HEIGHT: f64 = 60.0;

/// Renders the four graphs.
pub(super) fn section(points: &[ActivityPoint]) -> String {
    let rate =
        |rate: f64| if rate < 10.0 { format!("{rate:.1}/s") } else { format!("{rate:.0}/s") };
    let changes: u64 = points.iter().map(|point| point.leader_changes).sum();
    let graphs = [
        graph("Requests", points, |p| Some(p.requests_per_second), rate, None),
        graph("Latency, p99", points, |p| p.request_p99, |s| format!("{:.1} ms", s * 1e3), None),
        graph(
            "Store size",
            points,
            |p| Some(p.db_bytes as f64),
            |b| HumanBytes(b as u64).to_string(),
            None,
        ),
        graph(
            "Leader changes",
            points,
            |p| Some(p.leader_changes as f64),
            |n| n.to_string(),
            Some(changes as f64),
        ),
    ];
    format!(
        r#"<section><h2>Last hour on this member</h2><div id="graphs">{}</div></section>"#,
        graphs.concat()
    )
}

/// Draws each interval as a bar that starts at zero. The caption has `total`, or the latest value.
fn graph(
    title: &str,
    points: &[ActivityPoint],
    value: impl Fn(&ActivityPoint) -> Option<f64>,
    format: impl Fn(f64) -> String,
    total: Option<f64>,
) -> String {
    let peak = points.iter().filter_map(&value).fold(0.0, f64::max);
    let x = |point: &ActivityPoint| WIDTH * (1.0 - point.age.div_duration_f64(ACTIVITY_SPAN));
    let (mut path, mut left) = (String::new(), points.first().map_or(0.0, |first| x(first) - 3.0));
    for point in points {
        if let Some(value) = value(point).filter(|value| *value > 0.0) {
            // A short interval or a small value must still be visible.
            let (width, height) = ((x(point) - left).max(2.0), (HEIGHT * value / peak).max(1.0));
            path += &format!("M{:.1} {HEIGHT}v-{height:.1}h-{width:.1}v{height:.1}z", x(point));
        }
        left = x(point);
    }
    let latest = total.or_else(|| points.iter().rev().find_map(&value));
    let (latest, peak) = (latest.map_or("none".to_owned(), &format), format(peak));
    format!(
        r#"<figure><figcaption>{title} <b>{latest}</b></figcaption><svg viewBox="0 0 {WIDTH} {HEIGHT}"
preserveAspectRatio="none" role="img" aria-label="{title} in the last hour, at most {peak}"><path d="{path}"/></svg>
<small><span>1 h ago</span><span>peak {peak}</span><span>now</span></small></figure>"#
    )
}
