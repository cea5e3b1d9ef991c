//! Stored benchmark results, and the tables that are generated from them.
//!
//! Each suite that is written in Rust has one file in `benches/results/`, with one [`Record`] per
//! line as JSON. Deleting a line marks its scenario as not measured.

use std::{cmp::Reverse, collections::BTreeMap, fmt::Write as _, fs, io, path::Path};

use anyhow::{Context, Result};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

/// Ends a generated section of a page.
const END: &str = "<!-- end generated -->\n";

/// The latest result of one scenario.
#[derive(Debug, Serialize, Deserialize)]
pub struct Record<T> {
    pub scenario: String,
    /// The commit and the machine are empty if they were not recorded.
    pub commit: String,
    pub machine: String,
    pub result: T,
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

/// Adds `record` to `file`, or replaces that of the same scenario.
///
/// # Errors
/// Fails like [`read`], or if the file cannot be written.
pub fn save<T: Serialize>(file: &Path, record: &Record<T>) -> Result<()> {
    let text = read_text(file)?;
    let old = text.lines().zip(read::<IgnoredAny>(file)?);
    let kept = old.filter(|(_, old)| old.scenario != record.scenario).map(|(line, _)| line);
    let new = serde_json::to_string(record)?;
    let mut lines: Vec<&str> = kept.chain([&*new]).collect();
    lines.sort_unstable();
    base::fs::write_atomic(file, lines.join("\n") + "\n", 0o644)
        .with_context(|| file.display().to_string())
}

/// Replaces the generated sections of `page`, each given as its name and text, or creates the page.
///
/// # Errors
/// Fails if an existing page lacks a section's markers, or cannot be read or written.
pub fn update_page(page: &Path, sections: &[(&str, &str)]) -> Result<()> {
    Ok(fs::write(page, updated_page(page, sections)?)?)
}

/// Returns the text that [`update_page`] would write.
///
/// # Errors
/// Fails if an existing page lacks a section's markers, or cannot be read.
pub fn updated_page(page: &Path, sections: &[(&str, &str)]) -> Result<String> {
    let begin = |name| format!("<!-- begin generated: {name} -->\n");
    let mut text = read_text(page)?;
    if text.is_empty() {
        text = sections.iter().map(|(name, _)| begin(name) + END).collect();
    }
    for (name, section) in sections {
        let missing = || format!("{} has no generated section {name}", page.display());
        let (before, rest) = text.split_once(&begin(name)).with_context(missing)?;
        let (_, after) = rest.split_once(END).with_context(missing)?;
        text = format!("{before}{}\n{}\n\n{END}{after}", begin(name), section.trim());
    }
    Ok(text)
}

/// Says at which commit and on which machine most records were measured, and lists the others.
pub fn origins<T>(records: &[Record<T>]) -> String {
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Record { scenario, commit, machine, .. } in records {
        let commit = if commit.is_empty() { "an unrecorded commit" } else { commit };
        let names = groups.entry(format!("at {commit}, on {machine}")).or_default();
        let name = format!("`{scenario}`");
        if !names.contains(&name) {
            names.push(name);
        }
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, names)| Reverse(names.len()));
    match groups.as_slice() {
        [] => "Nothing has been measured yet.".to_owned(),
        [(origin, _)] => format!("Measured {origin}."),
        [(origin, _), others @ ..] => {
            let mut text = format!("Measured {origin}, except:\n");
            for (origin, names) in others {
                let _ = write!(text, "\n- {}: {origin}.", names.join(", "));
            }
            text
        }
    }
}

/// Renders a Markdown table. Columns are aligned, since it is also printed to terminals.
///
/// # Panics
/// If the head and the rows differ in length.
pub fn table<'a>(
    head: impl AsRef<[&'a str]>,
    rows: impl IntoIterator<Item = impl Into<Vec<String>>>,
) -> String {
    let head = head.as_ref();
    let top = [head, &vec!["---"; head.len()]].map(|row| row.iter().map(|&s| s.into()).collect());
    let rows: Vec<Vec<String>> = top.into_iter().chain(rows.into_iter().map(Into::into)).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let mut text = String::new();
    for row in &rows {
        for (column, cell) in row.iter().enumerate() {
            let _ = write!(text, "| {cell:0$} ", width(column).unwrap_or_default());
        }
        text.push_str("|\n");
    }
    text
}

fn read_text(file: &Path) -> Result<String> {
    match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => text.with_context(|| file.display().to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_keeps_the_text_around_the_markers() {
        let page = tempfile::NamedTempFile::new().unwrap();
        let text = |first: &str| {
            let section = |name, text| format!("<!-- begin generated: {name} -->\n{text}{END}");
            format!("intro\n{}method\n{}notes\n", section("a", first), section("b", "kept\n"))
        };
        fs::write(&page, text("old\n")).unwrap();
        update_page(page.path(), &[("a", &table(["a"], [["1".to_owned()]]))]).unwrap();
        assert_eq!(fs::read_to_string(&page).unwrap(), text("\n| a   |\n| --- |\n| 1   |\n\n"));

        update_page(page.path(), &[("c", "new")]).unwrap_err();
    }

    #[test]
    fn results_of_another_commit_or_machine_stand_apart() {
        let record = |[scenario, commit, machine]: [&str; 3]| Record {
            scenario: scenario.to_owned(),
            commit: commit.to_owned(),
            machine: machine.to_owned(),
            result: (),
        };
        let (old, elsewhere) = (["a", "1", "x"], ["d", "2", "y"]);
        let records = [old, ["b", "2", "x"], ["c", "2", "x"], elsewhere, old].map(record);
        assert_eq!(origins(&records[1..3]), "Measured at 2, on x.");
        let mixed = "Measured at 2, on x, except:\n\n- `a`: at 1, on x.\n- `d`: at 2, on y.";
        assert_eq!(origins(&records), mixed);
    }
}
