//! Copies the figures that users need from `benches/results/` into the manual.
//!
//! The saved results also have the targets, and everything else that a run printed.

mod kubernetes;
mod performance;
mod plots;
mod readme;
mod wan;

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Context, ensure};
use orrery_jepsen::matrix;
use orrery_testkit::results::{Block, Table};

use crate::{
    in_checkout,
    lookup::{Report, Suite},
    markdown::{origins, with_section},
    results_file,
};

/// The columns of a saved table that its page omits.
const OMITTED: [&str; 2] = ["target", "verdict"];

/// The start of the head of a table with one figure and its target in each row.
const FIGURES: &[&str] = &["measurement", "result"];

/// The generated sections of a page, by name.
type Sections = BTreeMap<&'static str, Vec<Block>>;

/// The pages of `docs/reference/benchmarks/`, by name.
struct Pages(BTreeMap<&'static str, Sections>);

impl Pages {
    fn from_results() -> anyhow::Result<Pages> {
        let whole = |name, heads: &[&[&str]]| -> anyhow::Result<_> {
            Ok((name, Sections::from([("results", whole_tables(&Suite::read(name)?, heads))])))
        };
        let availability = Suite::read("availability")?.0.into_iter();
        let (stability, regions) = availability.partition(|it| it.scenario == "stability");
        let availability = Sections::from([
            ("results", whole_tables(&Suite(regions), &[&["measurement"]])),
            ("stability", whole_tables(&Suite(stability), &[FIGURES])),
        ]);
        let (verdict, fault_tests) = matrix::sections(&results_file("fault-tests"))?;
        Ok(Pages(BTreeMap::from([
            ("availability", availability),
            whole("backup-restore", &[FIGURES])?,
            ("fault-tests", [("verdict", vec![verdict]), ("results", fault_tests)].into()),
            whole("gray-failures", &[&["fault"], &["fault under Kubernetes"], FIGURES])?,
            ("kubernetes", kubernetes::sections(&Suite::read("kubernetes")?)),
            whole("migration", &[FIGURES])?,
            ("performance", performance::sections(&Suite::read("performance")?)),
            whole("rate-limits", &[FIGURES])?,
            whole("security", &[FIGURES])?,
            ("wan", wan::sections(&Suite::read("wan")?)),
        ])))
    }

    fn section(&self, page: &str, section: &str) -> Report<'_> {
        Report(&self.0[page][section])
    }
}

/// Returns the path and the current text of each file that has generated figures.
///
/// # Errors
/// Fails if the results or a page cannot be read, or a page lacks a section or its plot.
pub(crate) fn generate() -> anyhow::Result<Vec<(PathBuf, String)>> {
    let pages = Pages::from_results()?;
    let path = |file: &str| in_checkout(&format!("docs/reference/benchmarks/{file}"));
    let comparison = Sections::from([("comparison", readme::comparison(&pages)?)]);
    let mut files = vec![updated(in_checkout("README.md"), &comparison)?];
    for (name, sections) in &pages.0 {
        let page = updated(path(&format!("{name}.md")), sections)?;
        if let Some(plot) = plots::draw(&pages, name) {
            let file = format!("plots/{name}.svg");
            ensure!(page.1.contains(&file), "the page {name} does not show {file}");
            files.push((path(&file), plot));
        }
        files.push(page);
    }
    Ok(files)
}

fn updated(path: PathBuf, sections: &Sections) -> anyhow::Result<(PathBuf, String)> {
    let context = || path.display().to_string();
    let mut page = fs::read_to_string(&path).with_context(context)?;
    for (name, content) in sections {
        page = with_section(&page, name, content).with_context(context)?;
    }
    Ok((path, page))
}

/// Returns the origins of a suite, and then its tables whose heads start with each of `heads`.
fn whole_tables(suite: &Suite, heads: &[&[&str]]) -> Vec<Block> {
    let tables = heads.iter().map(|columns| {
        let Table { head, rows } = suite.joined(columns);
        let head = head.iter().map(String::as_str).take_while(|name| !OMITTED.contains(name));
        let head = Vec::from_iter(head);
        Table::new(&head, rows.iter().map(|row| &row[..head.len()])).into()
    });
    [origins(&suite.0)].into_iter().chain(tables).collect()
}

#[test]
fn pages_are_current() {
    for (path, text) in generate().unwrap() {
        let is_current = fs::read_to_string(&path).is_ok_and(|stored| stored == text);
        assert!(is_current, "{} is stale; run `make docs`", path.display());
    }
}
