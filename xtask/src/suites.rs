//! The steps of `make test` and `make test-system`, which every change must pass.

mod long;
mod report;
mod step;
#[cfg(test)]
mod tests;

use std::{path::Path, process::Command, thread, time::Instant};

use anyhow::{Context, ensure};
use xshell::{Cmd, Shell, cmd};

use self::{
    report::Report,
    step::{Output, Runner},
};
use crate::{
    task::{Task, option, option_or, own_program, subtask, target, task, with_huge_pages},
    tools::{self, go},
};

pub(crate) const TASKS: &[Task] = &[
    task("test", "formatting, clippy and the core tests, which need neither root nor Go", |sh| {
        run_suite(sh, "test", core)
    }),
    task("test-system", "real processes, real clients, the manual and the other lints", |sh| {
        run_suite(sh, "test-system", system)
    }),
    task("test-long", "the long tests, which take hours (STEPS=a,b; RESUME=1)", |sh| {
        run_suite(sh, "test-long", long::run)
    }),
];

/// The parts that may be skipped with `CI=true`.
const EXPECTED_SKIPS: &str = include_str!("../../tests/expected-skips.txt");

/// The modules and tests of `tests/processes` that `make test` runs, as the starts of their names.
/// None of them needs root, Go or etcd.
const CORE_PROCESS_TESTS: &[&str] = &[
    // The manual's generated pages and links.
    "links::",
    "reference::",
    // Recorded conformance with etcd.
    "command_line::golden::",
    "conformance::single_member_conforms",
    "conformance::state_machine_conforms",
    "gateway::responses_match_golden_file",
    // Stored formats.
    "data_fixture::",
    // Failover, crashes, membership, access and backups on real members.
    "cluster::data_dir::",
    "cluster::first_start::",
    "cluster::kills::",
    "cluster::leases::streams_that_are_not_read_block_no_renewal",
    "cluster::limits::",
    "cluster::membership::member_api_matches_etcd",
    "cluster::membership::move_leader_transfers_leadership",
    "cluster::membership::shrinks_to_one_by_removing_leader",
    "cluster::restarts::",
    "cluster::restore::repeated_restores",
    "regions::planned_failover_loses_no_writes",
    "secure_clients::denies_unpermitted_requests",
    "secure_clients::tokens_leases_and_watches_survive_leader_loss",
    "status::works_without_a_quorum",
    "up::up_verify_restart_and_down",
];

/// The unit tests that depend on the machine: on Go, and on the file system of `TMPDIR`.
const SYSTEM_UNIT_TESTS: &str = "test(go_test_script) | test(detects_page_cache_miss)";

/// The fixed seeds of the simulation's variants, such as a witness or another read mode. `make test`
/// has those of three voters, and all scenarios.
const SIMULATION_VARIANTS: &str = "binary(simulation) \
    & test(/invariants_hold|state_never_regresses|tolerates_wrong/) \
    & not test(invariants_hold_with_three_members)";

/// The packages of the fault tests, the benchmarks and fuzzing, which `make test-system` checks.
const HARNESSES: [&str; 5] =
    ["orrery-jepsen", "orrery-clockshim", "orrery-report", "orrery-speed", "orrery-fuzz"];

/// Runs `steps`, and prints their summary.
fn run_suite(
    sh: &Shell,
    name: &str,
    steps: fn(&Shell, &Runner) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let start = Instant::now();
    tools::setup(sh)?;
    tools::nextest(sh)?;
    let runner = Runner::new()?;
    steps(sh, &runner)?;
    let is_ci = option(sh, "CI").as_deref() == Some("true");
    let report = Report::new(runner.into_outcomes(), is_ci.then_some(EXPECTED_SKIPS));
    print!("\n{}", report.render(&format!("make {name}"), start.elapsed()));
    ensure!(report.has_passed(), "`make {name}` has failed");
    Ok(())
}

/// Runs `make test`: the fast, deterministic core.
fn core(sh: &Shell, runner: &Runner) -> anyhow::Result<()> {
    runner.run("format", cmd!(sh, "cargo fmt --all --check").into(), Output::Live)?;
    let packages = core_packages();
    let packages = &packages[..];
    let clippy = cmd!(sh, "cargo clippy {packages...} --all-targets -- -D warnings");
    runner.run("clippy", with_huge_pages(clippy).into(), Output::Live)?;
    if build_tests(sh, runner, packages)? {
        let tests = rust_tests(sh, &format!("not ({})", system_tests()))
            .env("PACKAGES", packages.join(" "));
        runner.run("tests", tests.into(), Output::Live)?;
    }
    Ok(())
}

/// Returns cargo's flags for the packages of `make test`. Like `make run`, it leaves out jemalloc.
fn core_packages() -> Vec<&'static str> {
    let excluded = HARNESSES.iter().flat_map(|name| ["--exclude", name]);
    ["--workspace", "--no-default-features"].into_iter().chain(excluded).collect()
}

/// Runs `make test-system`: the other process tests, real clients, the manual and the other lints.
fn system(sh: &Shell, runner: &Runner) -> anyhow::Result<()> {
    go::install(sh).context("Go cannot be installed")?;
    // The tests of power loss use some of these tools, and say what they skip without them.
    if let Err(error) = tools::install(sh, tools::FAULT_TOOLS) {
        eprintln!("{error:#}");
    }
    provide_prometheus(sh);
    runner.run("peers", subtask(sh, "peers").into(), Output::Live)?;
    if !build_tests(sh, runner, &["--workspace"])? {
        return Ok(());
    }
    let harnesses = HARNESSES.map(|name| format!("package({name})")).join(" | ");
    let tests = rust_tests(sh, &format!("{} | {harnesses}", system_tests()));
    runner.run("tests", tests.into(), Output::Live)?;

    // Cargo replaces its binary whenever it runs.
    let server = runner.scratch().join("orrery");
    sh.copy_file(target(sh, "debug/orrery"), &server)?;
    // The clients' tests mostly wait, so the lints use the idle CPU time.
    thread::scope(|scope| {
        let lints = scope.spawn(|| lints(runner));
        client_tests(sh, runner, &server).and(lints.join().expect("the lints do not panic"))
    })
}

/// Names a Prometheus to the alert tests. Without one, they say what they skip.
fn provide_prometheus(sh: &Shell) {
    if option(sh, "PROMETHEUS").is_none() {
        match tools::prometheus(sh) {
            Ok(path) => sh.set_var("PROMETHEUS", path),
            Err(error) => eprintln!("{error:#}"),
        }
    }
}

/// Returns the nextest filter of the Rust tests that `make test` leaves to `make test-system`.
fn system_tests() -> String {
    let core = CORE_PROCESS_TESTS.join("|");
    format!(
        "(binary(processes) & not test(/^({core})/)) | {SYSTEM_UNIT_TESTS} | ({SIMULATION_VARIANTS})"
    )
}

/// Builds the Rust tests of `packages`, and returns whether that has succeeded.
fn build_tests(sh: &Shell, runner: &Runner, packages: &[&str]) -> anyhow::Result<bool> {
    let build = with_huge_pages(cmd!(sh, "cargo test --no-run {packages...}"));
    Ok(!runner.run("build", build.into(), Output::Live)?.has_failed)
}

fn rust_tests<'a>(sh: &'a Shell, filter: &str) -> Cmd<'a> {
    subtask(sh, "rust-tests").env("TESTS", filter)
}

fn lints(runner: &Runner) -> anyhow::Result<()> {
    for name in ["lints", "go-check"] {
        let mut nice = Command::new("nice");
        nice.args(["-n", "19"]).arg(own_program()).arg(name);
        runner.run(name, nice, Output::Held)?;
    }
    Ok(())
}

/// These do not run cargo, so they need not wait for the lints' lock on the build directory.
fn client_tests(sh: &Shell, runner: &Runner, server: &Path) -> anyhow::Result<()> {
    for name in ["go-helpers", "interop", "manual-test", "formats-test"] {
        runner.run(name, subtask(sh, name).env("ORRERY_BIN", server).into(), Output::Live)?;
    }
    // The commands of the released builds, and their members beside members of this build.
    let cases = Path::new(&option_or(sh, "CASES", "../shared/cases")).join("run");
    if !cases.exists() {
        runner.skip("released", "CASES names no directory with its cases");
        return Ok(());
    }
    runner.run("released", cmd!(sh, "{cases} {server} released").into(), Output::Live).map(drop)
}
