//! Looks up figures in saved results and in generated tables.
//!
//! Every lookup panics if its text is missing, so that a renamed row cannot go unnoticed.

use orrery_testkit::results::{self, Block, Table};

use crate::{Measurement, results_file};

/// The saved results of a suite.
pub(crate) struct Suite(pub(crate) Vec<Measurement>);

/// The output of a scenario, or a section of a page, or its end.
#[derive(Clone, Copy)]
pub(crate) struct Report<'a>(pub(crate) &'a [Block]);

impl Suite {
    pub(crate) fn read(name: &str) -> anyhow::Result<Suite> {
        results::read(&results_file(name)).map(Suite)
    }

    #[track_caller]
    pub(crate) fn get(&self, scenario: &str) -> &Measurement {
        let found = self.0.iter().find(|measurement| measurement.scenario == scenario);
        found.unwrap_or_else(|| panic!("the scenario {scenario} has no result"))
    }

    #[track_caller]
    pub(crate) fn report(&self, scenario: &str) -> Report<'_> {
        Report(&self.get(scenario).result)
    }

    /// Joins the tables of all scenarios whose head starts with `columns`.
    #[track_caller]
    pub(crate) fn joined(&self, columns: &[&str]) -> Table {
        let tables = self.0.iter().flat_map(|it| Report(&it.result).tables());
        let tables = tables.filter(|table| table.head.iter().take(columns.len()).eq(columns));
        let joined = tables.cloned().reduce(|mut joined, table| {
            joined.rows.extend(table.rows);
            joined
        });
        joined.unwrap_or_else(|| panic!("no table has the columns {columns:?}"))
    }
}

impl<'a> Report<'a> {
    /// Returns the part from the first line that has `text`, or the first table that is named so.
    #[track_caller]
    pub(crate) fn from(self, text: &str) -> Report<'a> {
        let start = self.0.iter().position(|block| match block {
            Block::Text(line) => line.contains(text),
            Block::Table(table) => table.head[0].contains(text),
        });
        Report(&self.0[start.unwrap_or_else(|| panic!("there is no {text:?}"))..])
    }

    pub(crate) fn tables(self) -> impl Iterator<Item = &'a Table> {
        self.0.iter().filter_map(Block::table)
    }

    /// Returns a cell of the row `name`, or else of the first row whose name begins so, in the
    /// first table that has either. Columns count from 0.
    #[track_caller]
    pub(crate) fn cell(self, name: &str, column: usize) -> &'a str {
        let row = self.tables().find_map(|table| {
            let exact = table.rows.iter().find(|row| row[0] == name);
            exact.or_else(|| table.rows.iter().find(|row| row[0].starts_with(name)))
        });
        &row.unwrap_or_else(|| panic!("there is no row {name:?}"))[column]
    }
}

/// Returns one of the figures in a cell such as `190 ms / 0.40 s of 100`, or `3 kB / 4 kB (0.75)`.
pub(crate) fn part(cell: &str, position: usize) -> &str {
    let part = cell.split(" / ").nth(position);
    let part = part.unwrap_or_else(|| panic!("no figure {position} in {cell:?}"));
    [" (", " of ", ", "].iter().fold(part, |part, end| part.split(end).next().unwrap_or(part))
}

/// Parses a figure such as `190 ms`. Times become seconds, and sizes bytes.
pub(crate) fn number(figure: &str) -> f64 {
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
