//! Copies the figures that users need from `benches/results/` into the manual.
//!
//! The stored results also have the targets, and everything else that a run printed.

mod kubernetes;
mod readme;
mod wan;

use testkit::results::{origins, table, updated_page};

use super::{
    check_file,
    report::{Report, row_origin},
};

/// The columns of a stored table that its page omits.
const OMITTED: [&str; 4] = ["target", "verdict", "commit", "machine"];

#[track_caller]
fn check_sections(path: &str, sections: &[(&str, String)]) {
    let sections: Vec<_> = sections.iter().map(|(name, text)| (*name, &**text)).collect();
    check_file(path, &updated_page(path.as_ref(), &sections).unwrap());
}

#[track_caller]
fn check_page(name: &str, sections: &[(&str, String)]) {
    check_sections(&format!("docs/reference/benchmarks/{name}.md"), sections);
}

/// Returns the origin of the stored tables with these first columns, and then the tables.
fn whole_tables(stored: &str, first_columns: &[&str]) -> String {
    let report = Report::stored(stored);
    let (mut records, mut tables) = (Vec::new(), Vec::new());
    for column in first_columns {
        let mut rows = report.rows_from(&format!("{column} |"));
        let head = rows.remove(0);
        records.extend(rows.iter().map(|row| row_origin(row)));
        let head: Vec<_> = head.iter().map(|s| &**s).take_while(|s| !OMITTED.contains(s)).collect();
        tables.push(table(&head, rows.iter().map(|row| &row[..head.len()])));
    }
    format!("{}\n\n{}", origins(&records), tables.join("\n"))
}

#[test]
fn benchmark_tables_are_current() {
    for name in ["backup-restore", "migration", "rate-limits", "security"] {
        check_page(name, &[("results", whole_tables(name, &["measurement"]))]);
    }
    let gray = whole_tables("gray-failures", &["fault", "fault under Kubernetes", "measurement"]);
    check_page("gray-failures", &[("results", gray)]);
    check_page("availability", &[("stability", whole_tables("stability", &["measurement"]))]);
    check_page("wan", &wan::sections());
    check_page("kubernetes", &kubernetes::sections());
    // These two read the pages.
    check_sections("README.md", &[("comparison", readme::comparison())]);
    super::plots::check_all();
}
