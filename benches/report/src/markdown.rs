//! Renders results as Markdown, for terminals and for the manual.

use std::{cmp::Reverse, collections::BTreeMap, fmt::Write as _};

use anyhow::Context;
use orrery_testkit::results::{Block, Record, Table};

use crate::Measurement;

/// Ends a generated section of a page.
const END: &str = "<!-- end generated -->\n";

/// Longer cells are not aligned, since their table would be several screens wide.
const WIDTH_MAX: usize = 64;

/// Renders a table with aligned columns.
pub(crate) fn table(table: &Table) -> String {
    let rule = vec!["---".to_owned(); table.head.len()];
    let rows = Vec::from_iter([&table.head, &rule].into_iter().chain(&table.rows));
    let width = |column: usize| {
        let widths = rows.iter().filter_map(|row| Some(row.get(column)?.chars().count()));
        widths.filter(|width| *width <= WIDTH_MAX).max().unwrap_or_default()
    };
    let mut text = String::new();
    for row in &rows {
        for (column, cell) in row.iter().enumerate() {
            let _ = write!(text, "| {cell:0$} ", width(column));
        }
        text.push_str("|\n");
    }
    text
}

/// Renders each block as a paragraph.
pub(crate) fn blocks(blocks: &[Block]) -> String {
    let render = |block: &Block| match block {
        Block::Text(text) => format!("{text}\n"),
        Block::Table(rows) => table(rows),
    };
    Vec::from_iter(blocks.iter().map(render)).join("\n")
}

/// Renders a saved result under its name and origin.
pub(crate) fn measurement(Record { scenario, commit, machine, result }: &Measurement) -> String {
    format!("## {scenario}\n\nMeasured at {commit}, on {machine}.\n\n{}", blocks(result))
}

/// Returns `page` with `content` between the markers of the generated section `name`.
///
/// # Errors
/// Fails if the page lacks the markers.
pub(crate) fn with_section(page: &str, name: &str, content: &[Block]) -> anyhow::Result<String> {
    let begin = format!("<!-- begin generated: {name} -->\n");
    let missing = || format!("there is no generated section {name}");
    let (before, rest) = page.split_once(&begin).with_context(missing)?;
    let (_, after) = rest.split_once(END).with_context(missing)?;
    Ok(format!("{before}{begin}\n{}\n{END}{after}", blocks(content)))
}

/// Says at which commit and on which machine most scenarios were measured, and lists the others.
pub(crate) fn origins<'a>(measurements: impl IntoIterator<Item = &'a Measurement>) -> Block {
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Record { scenario, commit, machine, .. } in measurements {
        let commit = if commit.is_empty() { "an unrecorded commit" } else { commit };
        let names = groups.entry(format!("at {commit}, on {machine}")).or_default();
        let name = format!("`{scenario}`");
        if !names.contains(&name) {
            names.push(name);
        }
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, names)| Reverse(names.len()));
    Block::Text(match groups.as_slice() {
        [] => "Nothing has been measured yet.".to_owned(),
        [(origin, _)] => format!("Measured {origin}."),
        [(origin, _), others @ ..] => {
            let mut text = format!("Measured {origin}, except:\n");
            for (origin, names) in others {
                let _ = write!(text, "\n- {}: {origin}.", names.join(", "));
            }
            text
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_keeps_the_text_around_the_markers() {
        let page = |first: &str| {
            let section = |name, text| format!("<!-- begin generated: {name} -->\n{text}{END}");
            format!("intro\n{}method\n{}notes\n", section("a", first), section("b", "kept\n"))
        };
        let content = [Table::new(["a"], [["1".to_owned()]]).into()];
        let updated = with_section(&page("old\n"), "a", &content).unwrap();
        assert_eq!(updated, page("\n| a   |\n| --- |\n| 1   |\n\n"));
        with_section(&updated, "c", &content).unwrap_err();
    }

    #[test]
    fn results_of_another_commit_or_machine_stand_apart() {
        let record = |[scenario, commit, machine]: [&str; 3]| Record {
            scenario: scenario.to_owned(),
            commit: commit.to_owned(),
            machine: machine.to_owned(),
            result: Vec::new(),
        };
        let (old, elsewhere) = (["a", "1", "x"], ["d", "2", "y"]);
        let records = [old, ["b", "2", "x"], ["c", "2", "x"], elsewhere, old].map(record);
        assert_eq!(blocks(&[origins(&records[1..3])]), "Measured at 2, on x.\n");
        let mixed = "Measured at 2, on x, except:\n\n- `a`: at 1, on x.\n- `d`: at 2, on y.\n";
        assert_eq!(blocks(&[origins(&records)]), mixed);
    }
}
