//! Looks up figures in the Markdown tables of a benchmark page, or of a stored result.
//!
//! Every lookup panics if its text is missing, so that a renamed row cannot go unnoticed.

use std::fs;

use testkit::results::Record;

/// A Markdown file, or its end.
pub(super) struct Report {
    path: String,
    text: String,
}

impl Report {
    /// Reads a page of `docs/reference/benchmarks/`.
    pub(super) fn page(name: &str) -> Report {
        Report::read(format!("docs/reference/benchmarks/{name}.md"))
    }

    /// Reads a file of `benches/results/`.
    pub(super) fn stored(name: &str) -> Report {
        Report::read(format!("benches/results/{name}.md"))
    }

    fn read(path: String) -> Report {
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
        Report { path, text }
    }

    /// Returns what follows the first occurrence of `text`.
    pub(super) fn after(&self, text: &str) -> Report {
        let Report { path, .. } = self;
        let (_, rest) = self.text.split_once(text).unwrap_or_else(|| panic!("{path}: no {text:?}"));
        Report { path: path.clone(), text: rest.to_owned() }
    }

    /// Returns the cells of the first row that begins with `start`, and of the rest of its table.
    pub(super) fn rows_from(&self, start: &str) -> Vec<Vec<String>> {
        let start = format!("| {start}");
        let lines = self.text.lines().skip_while(|line| !line.starts_with(&start));
        let rows = lines.map_while(|line| line.strip_prefix('|')?.strip_suffix('|'));
        let rows = rows.filter(|row| !row.starts_with(" --"));
        let cells = |row: &str| row.split('|').map(|cell| cell.trim().to_owned()).collect();
        let rows: Vec<_> = rows.map(cells).collect();
        assert!(!rows.is_empty(), "{}: no row {start:?}", self.path);
        rows
    }

    /// Returns the cells of the first row that begins with `start`.
    pub(super) fn row(&self, start: &str) -> Vec<String> {
        self.rows_from(start).swap_remove(0)
    }

    /// Returns a cell of the first row that begins with `start`. Columns count from 0.
    pub(super) fn cell(&self, start: &str, column: usize) -> String {
        self.row(start).swap_remove(column)
    }

    /// Returns the origin on the first line, as `benches/kubernetes.sh` writes it.
    pub(super) fn origin(&self, scenario: &str) -> Record<()> {
        let line = self.text.lines().next().and_then(|line| line.strip_prefix("Measured at "));
        let origin = line.and_then(|line| line.strip_suffix('.')?.split_once(", on "));
        let (commit, machine) = origin.unwrap_or_else(|| panic!("{}: no origin", self.path));
        record(scenario, commit, machine)
    }
}

/// Returns the origin of a row, which `benches/update-rows.sh` writes into its last two cells.
pub(super) fn row_origin(row: &[String]) -> Record<()> {
    let [name, .., commit, machine] = row else { panic!("no origin in {row:?}") };
    record(name, commit, machine)
}

fn record(scenario: &str, commit: &str, machine: &str) -> Record<()> {
    let [scenario, commit, machine] = [scenario, commit, machine].map(str::to_owned);
    Record { scenario, commit, machine, result: () }
}

/// Returns one of the figures in a cell such as `190 ms / 0.40 s of 100`, or `3 kB / 4 kB (0.75)`.
pub(super) fn part(cell: &str, position: usize) -> &str {
    let part = cell.split(" / ").nth(position);
    let part = part.unwrap_or_else(|| panic!("no figure {position} in {cell:?}"));
    [" (", " of ", ", "].iter().fold(part, |part, end| part.split(end).next().unwrap_or(part))
}

/// Parses a figure such as `190 ms`. Times become seconds, and sizes bytes.
pub(super) fn number(figure: &str) -> f64 {
    let (digits, unit) = figure.split_once(' ').unwrap_or((figure, ""));
    let number = digits.replace(',', "").parse::<f64>();
    let number = number.unwrap_or_else(|_| panic!("{figure:?} is not a number"));
    match unit {
        "µs" => number / 1e6,
        "ms" => number / 1e3,
        "kB" => number * 1e3,
        "MB" => number * 1e6,
        "GB" => number * 1e9,
        _ => number,
    }
}

#[test]
fn figures_are_read_with_their_units() {
    let figure = |cell, position| number(part(cell, position)).to_string();
    assert_eq!(figure("190 ms / 0.40 s of 100", 0), "0.19");
    assert_eq!(figure("190 ms / 0.40 s of 100", 1), "0.4");
    assert_eq!(figure("900 MB / 1.5 GB (0.60)", 1), "1500000000");
    assert_eq!(figure("1,500 µs", 0), "0.0015");
    assert_eq!(figure("+5.0 %", 0), "5");
}
