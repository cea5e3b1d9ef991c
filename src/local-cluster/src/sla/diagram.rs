//! A compact SVG timeline of a run: successful, slow and failed requests per region, with faults
//! shaded in the background.

use std::fmt::Write as _;

use orrery_plot::{
    Unit,
    markup::{escape, grouped, shorten},
};

use super::{
    probe::{Op, Probe},
    run::{Fault, History},
    stats::NANOS,
    summary::Summary,
};
use orrery_types::Level;

/// The style includes a background, so that the image is legible on any page.
const STYLE: &str = include_str!("diagram.css");

const ROW: f64 = 13.0;
/// Row pitch, and the extra space between regions.
const STEP: f64 = 16.0;
const GAP: f64 = 7.0;
/// Space for fault labels.
const TOP: f64 = 34.0;
/// Space for the axis, above the legend.
const AXIS: f64 = 26.0;
/// Height of a line of text.
const LINE: f64 = 18.0;
/// Left and right margin.
const MARGIN: f64 = 16.0;
/// Average character width.
const CHAR: f64 = 6.6;

/// Windows per row.
const WINDOWS: f64 = 170.0;

/// With more faults than this, none is numbered.
pub(super) const LABELS_MAX: usize = 8;

/// Latency above which a request is drawn as slow.
const LATE: u64 = NANOS;

/// Rows drawn for each region, if the run has such requests.
const ROWS: [(Op, &str); 3] = [
    (Op::Write, "writes"),
    (Op::Read(Level::Strong), "strong"),
    (Op::Read(Level::Prefix), "prefix"),
];

/// Target screen width.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Width {
    Wide,
    /// For phones.
    Narrow,
}

/// Layout, in pixels.
struct Layout {
    width: f64,
    /// Left and right ends of the time axis.
    left: f64,
    right: f64,
    /// Lines of text above the rows of a server.
    heading: f64,
    /// The longest run, in seconds.
    end: f64,
}

/// Shares of slow and failed requests in a window.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Window {
    late: f64,
    failed: f64,
    is_empty: bool,
}

impl Width {
    fn layout(self, end: f64) -> Layout {
        let (width, left, heading) = match self {
            Width::Wide => (880.0, 176.0, 1.0),
            Width::Narrow => (430.0, 146.0, 2.0),
        };
        Layout { width, left, right: width - MARGIN - 4.0, heading, end }
    }
}

impl Layout {
    fn x(&self, seconds: f64) -> f64 {
        self.left + (seconds / self.end).clamp(0.0, 1.0) * (self.right - self.left)
    }

    /// Returns the height of one run.
    fn height(&self, history: &History) -> f64 {
        let region = rows(history).count() as f64 * STEP + GAP;
        self.heading * LINE + 20.0 + history.run.regions.len() as f64 * region
    }
}

/// Renders runs under the same faults, stacked vertically.
pub(crate) fn svg(runs: &[(&History, &Summary)], width: Width) -> String {
    let end = runs.iter().map(|(history, _)| history.run.seconds).fold(1.0, f64::max);
    let layout = width.layout(end);
    let bottom = TOP + runs.iter().map(|(history, _)| layout.height(history)).sum::<f64>();
    let mut body = String::new();
    let faults = runs.first().map(|(history, _)| &history.run.faults[..]).unwrap_or_default();
    shade(&mut body, faults, &layout, bottom);
    let mut top = TOP;
    for (history, summary) in runs {
        heading(&mut body, summary, &layout, top);
        let mut region_top = top + layout.heading * LINE + 12.0;
        for index in 0..history.run.regions.len() {
            region_top = region(&mut body, history, index, &layout, region_top);
        }
        top += layout.height(history);
    }
    axis(&mut body, &layout, bottom);
    let baseline = legend(&mut body, &layout, bottom + AXIS + LINE);
    let height = list_faults(&mut body, faults, &layout, baseline) + MARGIN;
    document(&title(runs), (layout.width, height), &body)
}

/// Wraps `body` in an SVG document with the style sheet and a background. The size is in pixels.
pub(super) fn document(title: &str, (width, height): (f64, f64), body: &str) -> String {
    let title = escape(title);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"run\" viewBox=\"0 0 {width} {height}\" \
         role=\"img\" aria-label=\"{title}\">\n<style>{STYLE}</style>\n<rect class=\"ground\" \
         x=\"0.5\" y=\"0.5\" width=\"{}\" height=\"{}\" rx=\"8\"/>\n{body}</svg>\n",
        width - 1.0,
        height - 1.0,
    )
}

/// Returns the rows to draw for each region.
fn rows(history: &History) -> impl Iterator<Item = &'static (Op, &'static str)> {
    ROWS.iter().filter(|(op, _)| history.run.acts.contains(op))
}

fn title(runs: &[(&History, &Summary)]) -> String {
    let servers = Vec::from_iter(runs.iter().map(|(history, _)| history.run.label()));
    let faults = runs.first().map(|(history, _)| history.run.faults.as_slice()).unwrap_or_default();
    let events = match faults {
        [] => "no faults".to_owned(),
        [fault] => fault.name(),
        faults => format!("{} faults", faults.len()),
    };
    format!("Writes and reads from each region, {}; {events}", servers.join(" and "))
}

/// Shades the period of each fault. A name would not fit above a short one, so they are numbered.
fn shade(svg: &mut String, faults: &[Fault], layout: &Layout, bottom: f64) {
    for (number, fault) in (1..).zip(faults) {
        let (from, to) = (layout.x(fault.from), layout.x(fault.until));
        let name = fault.name();
        let _ = writeln!(
            svg,
            "<rect class=\"fault\" x=\"{from:.1}\" y=\"{}\" width=\"{:.1}\" height=\"{:.1}\">\
             <title>{}</title></rect>",
            TOP - 8.0,
            (to - from).max(1.0),
            bottom - TOP + 8.0,
            escape(&name),
        );
        if faults.len() <= LABELS_MAX {
            let _ = writeln!(
                svg,
                "<text class=\"strong\" x=\"{:.1}\" y=\"{}\" text-anchor=\"middle\">{number}</text>",
                f64::midpoint(from, to),
                TOP - 14.0,
            );
        }
    }
}

/// Names the numbered faults below `baseline`, and returns the last baseline.
fn list_faults(svg: &mut String, faults: &[Fault], layout: &Layout, mut baseline: f64) -> f64 {
    let chars_max = ((layout.width - 2.0 * MARGIN) / CHAR) as usize;
    for (number, fault) in (1..).zip(faults).filter(|_| faults.len() <= LABELS_MAX) {
        baseline += LINE;
        let label = escape(&shorten(&format!("{number}. {}", fault.name()), chars_max));
        let _ = writeln!(svg, "<text x=\"{MARGIN}\" y=\"{baseline}\">{label}</text>");
    }
    baseline
}

fn heading(svg: &mut String, summary: &Summary, layout: &Layout, top: f64) {
    let gaps = summary.gaps.iter().filter(|gaps| gaps.act == Op::Write);
    let longest = gaps.map(|gaps| gaps.max).reduce(f64::max);
    let longest = longest.map_or(String::new(), |longest| {
        format!("longest time without a write: {} · ", Unit::Latency.format(longest))
    });
    let (server, lost) = (escape(&summary.run.label()), grouped(summary.run.lost));
    let _ = writeln!(
        svg,
        "<text class=\"server\" x=\"{MARGIN}\" y=\"{}\">{server}</text><text class=\"soft\" \
         x=\"{}\" y=\"{}\" text-anchor=\"end\">{longest}writes lost: {lost}</text>",
        top + 16.0,
        layout.right,
        top + 16.0 + (layout.heading - 1.0) * LINE,
    );
}

/// Draws one region and returns the top of the next.
fn region(svg: &mut String, history: &History, index: usize, layout: &Layout, mut top: f64) -> f64 {
    let name = history.run.regions.get(index).map(|region| region.name.as_str());
    let max_chars = ((layout.left - 8.0 * CHAR - MARGIN) / CHAR) as usize;
    // Of a URL, the scheme would take the room of what tells it from the others.
    let name = name.and_then(|name| name.rsplit("://").next());
    let name = escape(&shorten(name.unwrap_or_default(), max_chars));
    let _ = writeln!(svg, "<text x=\"{MARGIN}\" y=\"{}\">{name}</text>", top + 10.5);
    let length = history.run.seconds / WINDOWS;
    for (op, label) in rows(history) {
        let _ = writeln!(
            svg,
            "<text class=\"soft\" x=\"{}\" y=\"{}\" text-anchor=\"end\">{label}</text>",
            layout.left - 8.0,
            top + 10.5
        );
        let probes = history.probes.iter().filter(|p| p.region == index && p.act == *op);
        let windows = windows(probes, length);
        // Later layers cover earlier ones.
        let shares: [(&str, Share); 3] = [
            ("done", |_| 1.0),
            ("late", |window| window.late + window.failed),
            ("failed", |window| window.failed),
        ];
        for (class, share) in shares {
            let path = bars(&windows, share, length, layout, top + ROW);
            if !path.is_empty() {
                let _ = writeln!(svg, "<path class=\"{class}\" d=\"{path}\"/>");
            }
        }
        top += STEP;
    }
    top + GAP
}

/// Returns the filled fraction of a window's bar.
type Share = fn(&Window) -> f64;

/// Builds the bar path, merging equal adjacent windows.
fn bars(windows: &[Window], share: Share, length: f64, layout: &Layout, bottom: f64) -> String {
    let (mut path, mut from) = (String::new(), 0);
    for run in windows.chunk_by(|a, b| a == b) {
        let until = from + run.len();
        let height = share(&run[0]) * ROW;
        if height > 0.0 && !run[0].is_empty {
            let at = |window: usize| layout.x(window as f64 * length);
            let (left, right, top) = (at(from), at(until), bottom - height);
            let _ = write!(path, "M{left:.1} {bottom}V{top:.1}H{right:.1}V{bottom}z");
        }
        from = until;
    }
    path
}

fn windows<'a>(probes: impl Iterator<Item = &'a Probe>, length: f64) -> Vec<Window> {
    let mut counts = vec![(0u32, 0u32, 0u32); WINDOWS as usize];
    for probe in probes {
        let index = (probe.due as f64 / NANOS as f64 / length) as usize;
        let Some((all, late, failed)) = counts.get_mut(index) else { continue };
        *all += 1;
        match probe.is_done() {
            true => *late += u32::from(probe.latency() > LATE),
            false => *failed += 1,
        }
    }
    let share = |(all, late, failed): (u32, u32, u32)| match all {
        0 => Window { is_empty: true, ..Window::default() },
        all => {
            let ratio = |count: u32| f64::from(count) / f64::from(all);
            Window { late: ratio(late), failed: ratio(failed), is_empty: false }
        }
    };
    counts.into_iter().map(share).collect()
}

fn axis(svg: &mut String, layout: &Layout, bottom: f64) {
    const STEPS: [f64; 10] = [1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0];
    /// Width of a tick and its label.
    const TICK_WIDTH: f64 = 46.0;
    let max_ticks = (layout.right - layout.left) / TICK_WIDTH;
    let step = STEPS.into_iter().find(|step| layout.end / step <= max_ticks);
    let step = step.unwrap_or(layout.end / max_ticks);
    let mut tick = 0.0;
    while tick <= layout.end {
        let x = layout.x(tick);
        let label = match step >= 60.0 {
            true => format!("{:.0} min", tick / 60.0),
            false => format!("{tick:.0} s"),
        };
        let _ = writeln!(
            svg,
            "<path class=\"tick\" d=\"M{x:.1} {bottom}v-4\"/><text class=\"soft\" x=\"{x:.1}\" \
             y=\"{}\" text-anchor=\"middle\">{label}</text>",
            bottom + 14.0
        );
        tick += step;
    }
}

/// Draws the legend and returns its last baseline.
fn legend(svg: &mut String, layout: &Layout, mut top: f64) -> f64 {
    const SWATCH: f64 = 24.0;
    let entries = [
        ("done", "succeeded within 1 s"),
        ("late", "slower"),
        ("failed", "failed or took over 5 s"),
    ];
    let mut x = MARGIN;
    for (class, name) in entries {
        let width = SWATCH + name.chars().count() as f64 * CHAR;
        if x + width > layout.width - MARGIN {
            (x, top) = (MARGIN, top + LINE);
        }
        let _ = writeln!(
            svg,
            "<rect class=\"{class}\" x=\"{x:.1}\" y=\"{}\" width=\"18\" height=\"10\"/><text \
             class=\"soft\" x=\"{:.1}\" y=\"{top}\">{name}</text>",
            top - 9.0,
            x + SWATCH
        );
        x += width + 18.0;
    }
    let note = "strong and prefix: linearizable and serializable reads";
    if x + note.len() as f64 * CHAR > layout.width - MARGIN {
        (x, top) = (MARGIN, top + LINE);
    }
    let _ = writeln!(svg, "<text class=\"soft\" x=\"{x:.1}\" y=\"{top}\">{note}</text>");
    top
}
