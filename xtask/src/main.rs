//! Builds, tests, measures and releases Orrery. `make TASK` runs one task; see `xtask/run`.

#![expect(clippy::print_stdout, reason = "this is a command-line tool")]

mod bench;
mod checks;
mod local;
mod optimised;
mod release;
mod rocksdb;
mod suites;
mod task;
mod tools;

use std::{env, process::ExitCode};

use anyhow::{Context, bail};

use crate::task::{Task, task};

// It only selects features, which cargo would report as unused.
#[cfg(test)]
use orrery_workspace_hack as _;

/// All tasks, by subject.
const GROUPS: &[(&str, &[Task])] = &[
    ("Running", local::TASKS),
    ("Building", optimised::TASKS),
    ("Releasing", release::TASKS),
    ("Tools", tools::TASKS),
    ("Test suites", suites::TASKS),
    ("Lints", checks::lints::TASKS),
    ("Rust tests", checks::rust::TASKS),
    ("Clients and the manual", checks::clients::TASKS),
    ("Deployments", checks::deployments::TASKS),
    ("Kubernetes", checks::kubernetes::TASKS),
    ("Benchmarks", bench::TASKS),
    ("Help", &[task("tasks", "this list", |_| list())]),
];

fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("Error: {error:#}");
    ExitCode::FAILURE
}

fn run() -> anyhow::Result<()> {
    let arguments = Vec::from_iter(env::args().skip(1));
    let [name] = arguments.as_slice() else { bail!("usage: make TASK [OPTION=VALUE...]") };
    (find(name)?.run)(&task::shell()?)
}

fn find(name: &str) -> anyhow::Result<&'static Task> {
    let found = all().find(|task| task.name == name);
    found.with_context(|| format!("unknown task {name:?}; `make tasks` lists them"))
}

fn all() -> impl Iterator<Item = &'static Task> {
    GROUPS.iter().flat_map(|(_, tasks)| *tasks)
}

fn list() -> anyhow::Result<()> {
    for (subject, tasks) in GROUPS {
        println!("{subject}:");
        tasks.iter().for_each(|task| println!("  {:<26} {}", task.name, task.about));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique() {
        assert_eq!(BTreeSet::from_iter(all().map(|task| task.name)).len(), all().count());
    }

    #[test]
    fn names_an_unknown_task() {
        let error = find("tset").err().unwrap().to_string();
        assert_eq!(error, "unknown task \"tset\"; `make tasks` lists them");
    }
}
