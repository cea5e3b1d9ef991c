//! Report section: a timeline of all operations, with one column per process and time running down.
//! Operations side by side were concurrent.

use std::{collections::BTreeMap, fmt::Write as _};

use orrery_plot::{
    Unit,
    markup::{escape, grouped, shorten},
};

use super::faults;
use crate::{
    history::{History, Kind, Nanos, Op, Process},
    stats::{self, seconds},
};

/// Maximum number of operations shown. Each is one DOM element.
const MAX_OPS: usize = 10_000;
/// Vertical distance between consecutive events.
const ROW_PX: usize = 7;
/// Minimum height of an operation in pixels. The next one in its column starts 2 events below.
const MIN_HEIGHT: usize = 13;
/// Column pitch, and width of the gutter for times and faults. The stylesheet sets the width of an
/// operation.
const COLUMN_PX: usize = 83;
const GUTTER_PX: usize = 118;
/// Offset and spacing of the fault bars in the gutter.
const FAULT_LEFT_PX: usize = 58;
const FAULT_PX: usize = 8;
const FAULT_COLUMNS: usize = 7;
/// Number of events between timestamps in the gutter.
const CLOCK_EVERY: usize = 30;
/// Maximum length of an operation's label, and of a value in its tooltip.
const LABEL_CHARS: usize = 24;
const VALUE_CHARS: usize = 160;

/// Highlights all operations on the clicked operation's key. Optional.
pub(super) const SCRIPT: &str = "\
for (const timeline of document.querySelectorAll('.timeline')) {
  timeline.addEventListener('click', (event) => {
    const clicked = event.target.closest('.op');
    const key = clicked === null || clicked.matches('.same') ? undefined : clicked.dataset.key;
    for (const op of timeline.querySelectorAll('.op')) {
      op.classList.toggle('same', key !== undefined ? op.dataset.key === key : false);
    }
  });
}
";

pub(super) fn write(html: &mut String, history: &History) {
    html.push_str("<section id=\"timeline\"><h2>Timeline</h2>\n");
    let mut ops: Vec<_> = history.ops.iter().enumerate().collect();
    ops.sort_by_key(|(i, op)| (op.began, *i));
    ops.truncate(MAX_OPS);
    if ops.is_empty() {
        html.push_str("<p>No operations were recorded.</p></section>\n");
        return;
    }
    html.push_str(
        "<p class=\"soft\">Time runs down, one row per invocation or completion; each column is \
         a process. Hover over an operation for details; click it to highlight its key.",
    );
    if history.ops.len() > MAX_OPS {
        let all = grouped(history.ops.len() as u64);
        let _ = write!(html, " The first {} of {all} are shown.", grouped(MAX_OPS as u64));
    }
    let failed = ops.iter().find(|(_, op)| op.kind != Kind::Ok);
    if let Some((i, _)) = failed {
        let _ = write!(html, " <a href=\"#op-{i}\">First unsuccessful operation</a>.");
    }
    html.push_str("</p>\n");
    let events = events(&ops);
    let columns = columns(&ops);
    let width = GUTTER_PX + COLUMN_PX * columns.values().max().map_or(1, |last| last + 1);
    let height = events.len() * ROW_PX + MIN_HEIGHT;
    let _ = writeln!(
        html,
        "<div class=\"timeline\" tabindex=\"0\"><div class=\"inner\" \
         style=\"width:{width}px;height:{height}px\">"
    );
    gutter(html, history, &events);
    for (i, (index, op)) in ops.iter().enumerate() {
        let top = position(&events, (op.began, 2 * i));
        let bottom = position(&events, (op.ended, 2 * i + 1)).max(top);
        let left = GUTTER_PX + COLUMN_PX * columns.get(&op.process).copied().unwrap_or_default();
        operation(html, *index, op, (left, top * ROW_PX, (bottom - top) * ROW_PX));
    }
    html.push_str("</div></div>\n</section>\n");
}

/// A timestamp and a tie-breaker: even for invocations, odd for completions.
type Event = (Nanos, usize);

/// Returns all invocations and completions in time order.
fn events(ops: &[(usize, &Op)]) -> Vec<Event> {
    let op_events = |(i, (_, op)): (usize, &(usize, &Op))| {
        [(op.began, 2 * i), (op.ended.max(op.began), 2 * i + 1)]
    };
    let mut events: Vec<_> = ops.iter().enumerate().flat_map(op_events).collect();
    events.sort_unstable();
    events
}

fn position(events: &[Event], event: Event) -> usize {
    events.partition_point(|other| *other < event)
}

/// Assigns a column to each process, reusing the columns of finished processes.
fn columns(ops: &[(usize, &Op)]) -> BTreeMap<Process, usize> {
    let mut last: BTreeMap<Process, Nanos> = BTreeMap::new();
    for (_, op) in ops {
        let end = last.entry(op.process).or_default();
        *end = op.ended.max(*end);
    }
    let mut columns = BTreeMap::new();
    let mut busy_until: Vec<Nanos> = Vec::new();
    for (_, op) in ops {
        if columns.contains_key(&op.process) {
            continue;
        }
        let until = last.get(&op.process).copied().unwrap_or_default();
        let free = busy_until.iter().position(|busy| *busy <= op.began);
        let column = free.unwrap_or(busy_until.len());
        match busy_until.get_mut(column) {
            Some(busy) => *busy = until,
            None => busy_until.push(until),
        }
        columns.insert(op.process, column);
    }
    columns
}

/// Renders timestamps and fault bars.
fn gutter(html: &mut String, history: &History, events: &[Event]) {
    for (i, (at, _)) in events.iter().enumerate().step_by(CLOCK_EVERY) {
        let (top, at) = (i * ROW_PX, seconds(*at));
        let _ = write!(html, "<div class=\"clock\" style=\"top:{top}px\">{at:.3} s</div>");
    }
    let last = events.last().map_or(0, |(at, _)| *at);
    let backdrop = faults::backdrop(history);
    for band in backdrop.bands.iter().filter(|band| band.from <= seconds(last)) {
        let offset = |at: f64| events.partition_point(|(other, _)| seconds(*other) < at) * ROW_PX;
        let (top, bottom) = (offset(band.from), offset(band.to));
        let _ = write!(
            html,
            "<div class=\"hurt\" style=\"left:{}px;top:{top}px;height:{}px;background:{}\" \
             title=\"{}\"></div>",
            FAULT_LEFT_PX + band.lane % FAULT_COLUMNS * FAULT_PX,
            (bottom - top).max(3),
            band.colour,
            escape(&band.title)
        );
    }
    html.push('\n');
}

fn operation(html: &mut String, index: usize, op: &Op, (left, top, height): (usize, usize, usize)) {
    let (kind, height) = (kind_name(op.kind), height.saturating_sub(1).max(MIN_HEIGHT));
    let value = if op.result.is_null() { &op.value } else { &op.result };
    let mut label = op.f.clone();
    if let Some(key) = &op.key {
        let _ = write!(label, " {key}");
    }
    if !value.is_null() {
        let _ = write!(label, " {value}");
    }
    let _ = write!(
        html,
        "<div class=\"op {kind}\" id=\"op-{index}\" data-key=\"{}\" title=\"{}\" \
         style=\"left:{left}px;top:{top}px;height:{height}px\">{}</div>",
        escape(op.key.as_deref().unwrap_or_default()),
        escape(&tooltip(index, op)),
        escape(&shorten(&label, LABEL_CHARS))
    );
    html.push('\n');
}

fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Ok => "ok",
        Kind::Fail => "fail",
        Kind::Info => "info",
    }
}

/// Formats the details of an operation.
fn tooltip(index: usize, op: &Op) -> String {
    let mut text = format!("#{index}, process {} at member {}\n{}", op.process, op.member, op.f);
    if let Some(key) = &op.key {
        let _ = write!(text, " {key}");
    }
    if !op.value.is_null() {
        let _ = write!(text, " {}", shorten(&op.value.to_string(), VALUE_CHARS));
    }
    let _ = write!(text, "\n{}", kind_name(op.kind));
    if !op.result.is_null() {
        let _ = write!(text, ": {}", shorten(&op.result.to_string(), VALUE_CHARS));
    }
    if !op.error.is_empty() {
        let _ = write!(text, ": {}", shorten(&op.error, VALUE_CHARS));
    }
    if op.revision != 0 {
        let _ = write!(text, "\nrevision {}", op.revision);
    }
    let latency = stats::seconds(op.ended.saturating_sub(op.began));
    let (began, ended) = (seconds(op.began), seconds(op.ended));
    let _ = write!(text, "\n{began:.4} s to {ended:.4} s: {}", Unit::Latency.format(latency));
    text
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::check::fixtures::ok;

    fn op(process: Process, began: Nanos, ended: Nanos) -> Op {
        ok("read", Value::Null, Value::Null).by(process).at(began, ended)
    }

    #[test]
    fn reuses_column_of_finished_process() {
        let ops = [op(0, 0, 5), op(1, 1, 3), op(7, 5, 9), op(1, 6, 8)];
        let ops: Vec<_> = ops.iter().enumerate().collect();
        assert_eq!(columns(&ops), BTreeMap::from([(0, 0), (1, 1), (7, 0)]));
    }

    #[test]
    fn instant_op_is_invoked_before_it_completes() {
        let ops = [op(0, 4, 4), op(0, 4, 4)];
        let ops: Vec<_> = ops.iter().enumerate().collect();
        assert_eq!(events(&ops), [(4, 0), (4, 1), (4, 2), (4, 3)]);
        assert_eq!(position(&events(&ops), (4, 2)), 2);
    }
}
