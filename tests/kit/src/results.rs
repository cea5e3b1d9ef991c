//! The format of benchmark results, which `benches/report` renders.
//!
//! A benchmark prints each [`Table`] as one line of JSON; its other lines are text. Each suite has
//! one file in `benches/results/`, with one [`Record`] per line. Deleting a line marks its scenario
//! as not measured.

use std::{fs, io, path::Path};

use anyhow::{Context, Result};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

/// The cell that fails a suite.
pub const MISSED: &str = "MISSED";

/// Figures, formatted with their units. The first cell of a row names it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Table {
    pub head: Vec<String>,
    pub rows: Vec<Vec<String>>,
}

/// A part of a benchmark's output, or of a page.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Block {
    Text(String),
    Table(Table),
}

/// The latest result of one scenario.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record<T> {
    pub scenario: String,
    /// The commit and the machine are empty if they were not recorded.
    pub commit: String,
    pub machine: String,
    pub result: T,
}

impl Table {
    /// Returns a table with the column names `head`.
    pub fn new<'a>(
        head: impl AsRef<[&'a str]>,
        rows: impl IntoIterator<Item = impl Into<Vec<String>>>,
    ) -> Table {
        let head = head.as_ref().iter().map(|name| (*name).to_owned()).collect();
        Table { head, rows: rows.into_iter().map(Into::into).collect() }
    }

    /// Prints the table as a line of JSON.
    pub fn print(&self) {
        println!("{}", serde_json::json!(self));
    }
}

impl Block {
    /// Returns the table, unless this is text.
    pub fn table(&self) -> Option<&Table> {
        match self {
            Block::Table(table) => Some(table),
            Block::Text(_) => None,
        }
    }
}

impl From<Table> for Block {
    fn from(table: Table) -> Block {
        Block::Table(table)
    }
}

/// Returns the cell that says whether a target is met.
pub fn verdict(is_met: bool) -> String {
    if is_met { "met" } else { MISSED }.to_owned()
}

/// Returns the records in `file`, which need not exist.
///
/// # Errors
/// Fails if the file cannot be read or a line is malformed.
pub fn read<T: DeserializeOwned>(file: &Path) -> Result<Vec<Record<T>>> {
    let parse = |(index, line): (usize, &str)| {
        serde_json::from_str(line).with_context(|| format!("{}:{}", file.display(), index + 1))
    };
    read_text(file)?.lines().enumerate().map(parse).collect()
}

/// Replaces the record of the same scenario in `file`, or else appends `record`. Pages list the
/// scenarios in the order of the file.
///
/// # Errors
/// Fails like [`read`], or if the file cannot be written.
pub fn save<T: Serialize>(file: &Path, record: &Record<T>) -> Result<()> {
    let mut lines = Vec::from_iter(read_text(file)?.lines().map(str::to_owned));
    let line = serde_json::to_string(record)?;
    match read::<IgnoredAny>(file)?.iter().position(|old| old.scenario == record.scenario) {
        Some(index) => lines[index] = line,
        None => lines.push(line),
    }
    orrery_fs::write_atomic(file, lines.join("\n") + "\n", 0o644)
        .with_context(|| file.display().to_string())
}

fn read_text(file: &Path) -> Result<String> {
    match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => text.with_context(|| file.display().to_string()),
    }
}
