//! The benchmarks: `make bench SUITE=name`, where `ROWS=a,b` selects scenarios.
//!
//! Each runs under `benches/report`, which prints its tables and saves them in `benches/results`.
//! `make docs` then updates the README, and the page of the suite's name in
//! `docs/reference/benchmarks`, which lists its options.

mod derived;
mod suites;

use std::{
    path::{self, PathBuf},
    process::Command,
};

use anyhow::{Context, bail, ensure};
use xshell::{Cmd, Shell, cmd};

use self::suites::{PERFORMANCE, SUITES, Suite};
use crate::{
    checks::{kubernetes, rust},
    rocksdb::{self, Compiler, SourceBuild},
    task::{Task, cache, flag, items, option, target, task, words},
    tools::{self, go},
};

pub(crate) const TASKS: &[Task] = &[
    task("bench", "compare performance with etcd (SHORT=1: 5 minutes), or run SUITE=...", bench),
    task("bench-smoke", "run every performance scenario briefly", |sh| {
        let trial = ["--length", "hours", "--size", "trial", "--rounds", "1"];
        render(sh, suites::speed(sh)?.args(trial).args(words(sh, "ROWS")))
    }),
    task("results", "print all saved figures of SUITE", |sh| {
        let suite = option(sh, "SUITE").context("SUITE must name a suite")?;
        Ok(report(sh)?.args(["show", &suite]).run()?)
    }),
    task("region-chart", "regenerate docs/region-lost.svg from a two-minute run", |sh| {
        Ok(suites::regions(sh)?.arg("--picture").run()?)
    }),
    task("backup-cost", "the scenario `cost` of the suite backup-restore", derived::backup_cost),
    task("stability", "that scenario of the suite availability (root)", derived::stability),
];

/// The suites that `benches/report` does not save.
const OTHER_SUITES: &[Task] = &[
    task("fault-tests", "the matrix of faults", rust::matrix),
    task("builds", "this build against BASELINE, in paired clusters (ROUNDS=6)", |sh| {
        let baseline = option(sh, "BASELINE").context("BASELINE must name a binary")?;
        let baseline = path::absolute(baseline)?.display().to_string();
        let options = [flag(sh, "-workloads", "ROWS"), flag(sh, "-pairs", "ROUNDS")].concat();
        let options = options.iter().map(String::as_str);
        let arguments = ["builds", "-baseline", &baseline].into_iter().chain(options);
        render(sh, kubernetes::load(sh, &Vec::from_iter(arguments))?)
    }),
    task("micro", "apply, range reads and log appends", micro),
];

/// Builds the program in `benches/speed`, and returns its path.
pub(crate) fn speed_program(sh: &Shell) -> anyhow::Result<PathBuf> {
    tools::setup(sh)?;
    // It shares the cores with the servers, so all of its code must be optimized.
    let settings = ["opt-level=3", "codegen-units=1", "incremental=false"];
    let settings = settings.map(|setting| format!("--config=profile.dev.{setting}"));
    cmd!(sh, "cargo build --quiet -p orrery-speed {settings...}").quiet().run()?;
    Ok(target(sh, "debug/speed"))
}

/// Builds the program in `benches/report`, and returns its command.
pub(crate) fn report(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    tools::setup(sh)?;
    cmd!(sh, "cargo build --quiet -p orrery-report -p orrery-workspace-hack").quiet().run()?;
    Ok(sh.cmd(target(sh, "debug/report")).quiet())
}

/// Runs a program that prints its tables as JSON lines, and shows them.
pub(crate) fn render(sh: &Shell, benchmark: Cmd) -> anyhow::Result<()> {
    run_reported(report(sh)?.arg("run"), benchmark)
}

fn run_reported(report: Cmd, benchmark: Cmd) -> anyhow::Result<()> {
    let benchmark = Command::from(benchmark);
    let variables = benchmark.get_envs().filter_map(|(name, value)| Some((name, value?)));
    let command = report.envs(variables).arg("--").arg(benchmark.get_program());
    Ok(command.args(benchmark.get_args()).run()?)
}

fn bench(sh: &Shell) -> anyhow::Result<()> {
    let Some(name) = option(sh, "SUITE") else { return run_suite(sh, &PERFORMANCE, &[]) };
    go::install(sh)?;
    if let Some(suite) = SUITES.iter().find(|suite| suite.name == name) {
        return run_suite(sh, suite, &["--targets"]);
    }
    let Some(suite) = OTHER_SUITES.iter().find(|suite| suite.name == name) else {
        let all = SUITES.iter().map(|suite| (suite.name, suite.about));
        let all = all.chain(OTHER_SUITES.iter().map(|suite| (suite.name, suite.about)));
        let valid = String::from_iter(all.map(|(name, about)| format!("\n  {name:<16} {about}")));
        bail!("unknown suite {name:?}; valid suites:{valid}");
    };
    (suite.run)(sh)
}

/// Runs the scenarios in `ROWS`, or else those that have no result for this commit.
fn run_suite(sh: &Shell, suite: &Suite, report_flags: &[&str]) -> anyhow::Result<()> {
    let named = items(sh, "ROWS");
    let resume = named.is_empty().then_some("--resume");
    let scenarios = if named.is_empty() { (suite.scenarios)(sh)? } else { named };
    let is_saved = suite.variations.iter().all(|name| option(sh, name).is_none());
    let mut failed = Vec::new();
    for scenario in &scenarios {
        let mut report = report(sh)?.arg("run").args(report_flags);
        if is_saved {
            report = report.args(["--suite", suite.name, "--scenario", scenario]).args(resume);
        }
        if run_reported(report, (suite.command)(sh, scenario)?).is_err() {
            failed.push(scenario.as_str());
        }
    }
    ensure!(failed.is_empty(), "failed, or missed a target: {}", failed.join(", "));
    Ok(())
}

/// These link RocksDB from source, never the prebuilt one.
fn micro(sh: &Shell) -> anyhow::Result<()> {
    tools::setup(sh)?;
    if rocksdb::is_wanted(sh) {
        let build = SourceBuild::new(sh, Compiler::of_system(sh), &cache("rocksdb"))?;
        build.run()?;
        sh.set_var("ROCKSDB_LIB_DIR", build.dir);
    }
    Ok(cmd!(sh, "cargo bench --bench apply --bench range --bench log_append").run()?)
}
