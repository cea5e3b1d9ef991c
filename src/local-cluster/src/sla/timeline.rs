//! An SVG of latency and failures over time: one row per region, and the runs side by side.

use std::fmt::Write as _;

use orrery_plot::markup::{escape, grouped, shorten};

use super::{
    diagram::{LABELS_MAX, document},
    probe::{Op, Probe},
    run::History,
    stats::{NANOS, Tally, nearest_rank},
    summary::Summary,
};
use orrery_types::Level;

// The layout, in pixels.
const WIDTH: f64 = 880.0;
const LEFT: f64 = 62.0;
const GAP: f64 = 18.0;
const TOP: f64 = 68.0;
const PLOT: f64 = 92.0;
/// The height of the bar of a window in which all requests failed.
const BAR: f64 = 10.0;
const ROW: f64 = PLOT + BAR + 24.0;
const LINE: f64 = 18.0;

/// The logarithmic axis, in seconds.
const AXIS: (f64, f64) = (0.0005, 5.0);
const TICKS: [(f64, &str); 4] = [(0.001, "1 ms"), (0.01, "10 ms"), (0.1, "100 ms"), (1.0, "1 s")];

const WINDOWS_MAX: f64 = 200.0;

/// The plotted requests and their CSS classes.
const SERIES: [(Op, &str); 2] = [(Op::Write, "write"), (Op::Read(Level::Strong), "read")];

/// The plots of one run.
struct Column<'a> {
    history: &'a History,
    left: f64,
    width: f64,
}

/// Renders the runs. The legend lists the faults of the first.
pub(super) fn svg(runs: &[(&History, &Summary)]) -> String {
    let rows = runs.iter().map(|(history, _)| history.run.regions.len()).max().unwrap_or(0);
    let pitch = (WIDTH - LEFT) / runs.len() as f64;
    let mut body = String::new();
    for (at, (history, _)) in runs.iter().enumerate() {
        Column { history, left: LEFT + at as f64 * pitch, width: pitch - GAP }.draw(&mut body);
    }
    for top in (0..rows).map(row_top) {
        for (seconds, label) in TICKS {
            text(&mut body, (LEFT - 6.0, y(top, seconds) + 4.0), "soft", "end", label);
        }
    }
    let height = legend(&mut body, runs.first().map(|run| run.0), row_top(rows) + LINE) + 14.0;
    document("Latency and failed requests in each region", (WIDTH, height), &body)
}

impl Column<'_> {
    fn x(&self, seconds: f64) -> f64 {
        self.left + (seconds / self.history.run.seconds.max(1.0)).clamp(0.0, 1.0) * self.width
    }

    fn draw(&self, svg: &mut String) {
        let (run, right) = (&self.history.run, self.left + self.width);
        let bottom = row_top(run.regions.len()) - (ROW - PLOT - BAR);
        let tally = Tally::new(self.history.probes.iter().filter(|probe| is_plotted(probe)));
        let failed = format!("{} of {} failed", grouped(tally.failed), grouped(tally.total()));
        text(svg, (self.left, 24.0), "server", "start", &shorten(&run.label(), 28));
        text(svg, (right, 24.0), "soft", "end", &failed);
        for (number, fault) in (1..).zip(&run.faults) {
            let (from, until) = (self.x(fault.from), self.x(fault.until));
            path(svg, "period", &format!("M{from:.1} 34H{until:.1}V{bottom}H{from:.1}z"));
            if run.faults.len() <= LABELS_MAX {
                text(svg, (from.midpoint(until), 47.0), "", "middle", &number.to_string());
            }
        }
        for (index, region) in run.regions.iter().enumerate() {
            text(svg, (self.left, row_top(index) - 5.0), "", "start", &shorten(&region.name, 50));
            self.draw_region(svg, index);
        }
        text(svg, (self.left, bottom + 15.0), "soft", "start", "0 s");
        text(svg, (right, bottom + 15.0), "soft", "end", &format!("{:.0} s", run.seconds));
    }

    fn draw_region(&self, svg: &mut String, region: usize) {
        let (History { run, probes }, top) = (self.history, row_top(region));
        for (seconds, _) in TICKS {
            path(svg, "rule", &format!("M{} {:.1}h{}", self.left, y(top, seconds), self.width));
        }
        let length = (run.seconds / WINDOWS_MAX).max(2.0 / run.rate);
        let window_of = |probe: &Probe| (probe.due as f64 / NANOS as f64 / length).floor();
        let own = Vec::from_iter(probes.iter().filter(|it| it.region == region && is_plotted(it)));
        let (mut bars, mut lines) = (String::new(), SERIES.map(|_| (String::new(), 'M')));
        for window in own.chunk_by(|a, b| window_of(a) == window_of(b)) {
            let start = window_of(window[0]) * length;
            let (from, until) = (self.x(start), self.x(start + length));
            let share = Tally::new(window.iter().copied()).error_rate();
            if share > 0.0 {
                let (base, height) = (top + PLOT + BAR, (share * BAR).max(2.0));
                let _ = write!(bars, "M{from:.1} {base}v-{height:.1}H{until:.1}V{base}z");
            }
            for ((op, _), (line, command)) in SERIES.iter().zip(&mut lines) {
                let median = median(window, *op);
                if let Some(seconds) = median {
                    let _ = write!(line, "{command}{from:.1} {:.1}", y(top, seconds));
                }
                *command = if median.is_some() { 'L' } else { 'M' };
            }
        }
        path(svg, "failed", &bars);
        SERIES.iter().zip(lines).for_each(|((_, class), (line, _))| path(svg, class, &line));
    }
}

fn is_plotted(probe: &Probe) -> bool {
    SERIES.iter().any(|(op, _)| *op == probe.act)
}

/// Returns the median latency of the successful requests of one kind, in seconds.
fn median(window: &[&Probe], op: Op) -> Option<f64> {
    let done = window.iter().filter(|probe| probe.act == op && probe.is_done());
    let mut latencies = Vec::from_iter(done.map(|probe| probe.latency()));
    latencies.sort_unstable();
    Some(nearest_rank(&latencies, 0.5)? as f64 / NANOS as f64)
}

/// Draws the legend and returns its last baseline.
fn legend(svg: &mut String, history: Option<&History>, top: f64) -> f64 {
    let entries = [
        ("write", "write, median", ""),
        ("read", "linearizable read, median", ""),
        ("failed", "share that failed or took over 5 s", "v4h-18v-8h18v4z"),
    ];
    for (x, (class, name, shape)) in [LEFT, LEFT + 150.0, LEFT + 370.0].into_iter().zip(entries) {
        path(svg, class, &format!("M{x} {}h18{shape}", top - 4.0));
        text(svg, (x + 24.0, top), "soft", "start", name);
    }
    let faults = history.map(|it| &it.run.faults).filter(|faults| faults.len() <= LABELS_MAX);
    let mut baseline = top;
    for (at, fault) in faults.into_iter().flatten().enumerate() {
        baseline = top + 6.0 + (at / 2 + 1) as f64 * LINE;
        let x = LEFT + (at % 2) as f64 * (WIDTH - LEFT) / 2.0;
        let label = format!("{}. {}", at + 1, shorten(&fault.name(), 56));
        text(svg, (x, baseline), "", "start", &label);
    }
    baseline
}

fn row_top(row: usize) -> f64 {
    TOP + row as f64 * ROW
}

fn y(top: f64, seconds: f64) -> f64 {
    top + PLOT * (AXIS.1 / seconds.clamp(AXIS.0, AXIS.1)).log(AXIS.1 / AXIS.0)
}

fn path(svg: &mut String, class: &str, data: &str) {
    if !data.is_empty() {
        let _ = writeln!(svg, "<path class=\"{class}\" d=\"{data}\"/>");
    }
}

fn text(svg: &mut String, (x, y): (f64, f64), class: &str, anchor: &str, content: &str) {
    let _ = writeln!(
        svg,
        "<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{}</text>",
        escape(content)
    );
}
