//! The summary at the end of a suite: what was skipped, how long each step took, and what failed.

use std::{collections::BTreeSet, time::Duration};

use super::step::Outcome;

/// The last lines of a failed step are repeated, since they may be far from the end of a CI log.
const REPEATED_LINES: usize = 15;

/// How the lines begin in which Go and nextest name a failed test.
const FAILED_TEST_PREFIXES: [&str; 2] = ["--- FAIL:", "FAIL ["];

/// The result of a suite.
pub(crate) struct Report {
    outcomes: Vec<Outcome>,
    skips: BTreeSet<String>,
    /// The skips that fail the run.
    unexpected: Vec<String>,
}

impl Report {
    /// With `expected_skips`, a skip fails the run unless it contains one of those lines.
    pub(crate) fn new(outcomes: Vec<Outcome>, expected_skips: Option<&str>) -> Report {
        let skips = BTreeSet::from_iter(outcomes.iter().flat_map(|outcome| outcome.skips.clone()));
        let is_unexpected = |skip: &&String| {
            expected_skips.is_some_and(|expected| {
                let mut texts =
                    expected.lines().filter(|it| !it.is_empty() && !it.starts_with('#'));
                !texts.any(|text| skip.contains(text))
            })
        };
        let unexpected = skips.iter().filter(is_unexpected).cloned().collect();
        Report { outcomes, skips, unexpected }
    }

    /// Returns whether every step has passed, and nothing was skipped unexpectedly.
    pub(crate) fn has_passed(&self) -> bool {
        self.failed().next().is_none() && self.unexpected.is_empty()
    }

    /// Returns the text of the summary, for the suite `title` that took `wall`.
    pub(crate) fn render(&self, title: &str, wall: Duration) -> String {
        let mut lines = Vec::new();
        if !self.skips.is_empty() {
            lines.push(format!("NOT TESTED HERE, {} parts:", self.skips.len()));
            lines.extend(self.skips.iter().map(|skip| format!("  - {skip}")));
        }
        lines.extend(self.outcomes.iter().map(table_row));
        let mut failures = Vec::new();
        for Outcome { name, output, .. } in self.failed() {
            lines.push(format!("=== last lines of {name}"));
            lines.extend_from_slice(&output[output.len().saturating_sub(REPEATED_LINES)..]);
            failures.extend(output.iter().filter(|line| describes_failure(line)).cloned());
        }
        let mut seen = BTreeSet::new();
        lines.extend(failures.into_iter().filter(|line| seen.insert(line.clone())));
        let mut failed = Vec::from_iter(self.failed().map(|outcome| outcome.name.as_str()));
        if !self.unexpected.is_empty() {
            lines.push("=== skipped, but not in tests/expected-skips.txt".to_owned());
            lines.extend_from_slice(&self.unexpected);
            failed.push("unexpected-skips");
        }
        lines.push(format!(
            "{title}: {} min {} s; {} parts skipped; failed: {}\n",
            wall.as_secs() / 60,
            wall.as_secs() % 60,
            self.skips.len(),
            if failed.is_empty() { "nothing".to_owned() } else { failed.join(" ") }
        ));
        lines.join("\n")
    }

    fn failed(&self) -> impl Iterator<Item = &Outcome> {
        self.outcomes.iter().filter(|outcome| outcome.has_failed)
    }
}

fn table_row(outcome: &Outcome) -> String {
    let Outcome { name, wall, cpu, .. } = outcome;
    let result = if outcome.has_failed {
        "FAILED"
    } else if wall.is_zero() {
        "skipped"
    } else {
        "passed"
    };
    format!("  {name:<26} {:6} s {:6} s of CPU  {result}", wall.as_secs(), cpu.as_secs())
}

/// Returns whether `line` names a failed test, or starts a message of a failed Go test. The logs
/// of that test's members follow its messages, and hide them from the last lines.
fn describes_failure(line: &str) -> bool {
    let line = line.trim_start();
    FAILED_TEST_PREFIXES.iter().any(|prefix| line.starts_with(prefix))
        || line.split(' ').next().is_some_and(|place| place.contains("_test.go:"))
}
