//! Formats and prints the results of a scenario.

use orrery_testkit::results::{Table, verdict};

/// One objective and its measured value.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    pub(crate) objective: String,
    pub(crate) target: String,
    pub(crate) measured: String,
    pub(crate) is_met: bool,
    /// etcd's value, if measured.
    pub(crate) etcd: Option<String>,
}

pub(crate) fn print(lines: Vec<Line>) {
    let cells = |Line { objective, target, measured, is_met, etcd }| {
        [objective, measured, etcd.unwrap_or_default(), target, verdict(is_met)]
    };
    let head = ["measurement", "Orrery", "etcd", "target", "verdict"];
    Table::new(head, lines.into_iter().map(cells)).print();
}

pub(crate) fn seconds(seconds: f64) -> String {
    match seconds {
        whole if whole.fract() == 0.0 => format!("{whole} s"),
        seconds => format!("{seconds:.2} s"),
    }
}

pub(crate) fn milliseconds(nanos: u64) -> String {
    format!("{:.1} ms", nanos as f64 / 1e6)
}

/// Formats a percentage, rounding down so that it never rounds up to 100.
pub(crate) fn percent(value: f64) -> String {
    let floor = (value * 1000.0).floor() / 1000.0;
    if floor >= 100.0 { "100 %".to_owned() } else { format!("{floor:.3} %") }
}
