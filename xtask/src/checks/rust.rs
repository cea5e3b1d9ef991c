//! The tests that cargo builds: unit and process tests, simulations, fuzzing and the fault tests.

use std::path::PathBuf;

use xshell::{Cmd, Shell, cmd};

use super::{etcd, peers, shipped};
use crate::{
    bench, local,
    task::{Task, flag, new_seed, option, option_or, target, task},
    tools,
};

pub(crate) const TASKS: &[Task] = &[
    task(
        "rust-tests",
        "all that are not marked `long` (TESTS takes a nextest filter, PACKAGES cargo's flags; SEED=1)",
        |sh| {
            let tests = nextest(sh)?.env("PROPTEST_RNG_SEED", option_or(sh, "SEED", "1"));
            Ok(tests.args(flag(sh, "-E", "TESTS")).run()?)
        },
    ),
    task("rust-tests-long", "those marked `long`", |sh| {
        nextest(sh)?.args(["--profile", "long", "--run-ignored", "only"]).run()?;
        let bbolt = nextest(sh)?.args(["--lib", "-E", "test(/^bbolt::/)"]);
        Ok(bbolt.env("PROPTEST_CASES", "5000").run()?)
    }),
    task("docs", "regenerate the reference pages, and the benchmark tables and plots", |sh| {
        bench::report(sh)?.arg("pages").run()?;
        Ok(processes(sh, "reference::")?.env("ORRERY_UPDATE_DOCS", "1").run()?)
    }),
    task("simulate", "three members with faults (SEEDS=2000, or SEED=7 to replay one)", |sh| {
        simulate(sh, "2000", "three_members")
    }),
    task("simulate-witness", "the same with a witness", |sh| simulate(sh, "2000", "with_witness")),
    task("simulate-gray", "the same with a degraded member, checking liveness", |sh| {
        simulate(sh, "300", "with_gray_failure")
    }),
    task("simulate-joining", "the same with a member that loses its disk", |sh| {
        simulate(sh, "5000", "with_rejoin")
    }),
    task("simulate-read-modes", "the same with the leader lease, and with commit wait", |sh| {
        simulate(sh, "2000", "with_leader_lease")?;
        simulate(sh, "2000", "with_commit_wait")
    }),
    task("simulate-batching", "the same with held proposals and deferred writes", |sh| {
        simulate(sh, "300", "--ignored with_held_proposals")
    }),
    task("simulate-bootstrap", "bootstrap under wiped disks, and two deliberate bugs", |sh| {
        simulate(sh, "5000", "during_bootstrap")?;
        for bug in ["silence_taken_for_empty", "bootstrap_without_agreement"] {
            simulation(sh, &format!("--ignored detects_{bug}"))?.run()?;
        }
        Ok(())
    }),
    task("fuzz", "each decoder (SECONDS_EACH=300)", |sh| {
        tools::setup(sh)?;
        Ok(cmd!(sh, "fuzz/run").run()?)
    }),
    task("conformance", "the scripts in tests/conformance, also on a real etcd", |sh| {
        Ok(conformance(sh, "_conforms")?.run()?)
    }),
    task("conformance-fuzz", "random programs against etcd (SECONDS=1800, SEED=first)", |sh| {
        sh.set_var("ORRERY_FUZZ_SECONDS", option_or(sh, "SECONDS", "1800"));
        sh.set_var("ORRERY_FUZZ_SEED", new_seed(sh));
        Ok(conformance(sh, "random_programs")?.run()?)
    }),
    task("golden", "recorded flags and errors against etcd (ORRERY_GOLDEN_RECORD=1)", |sh| {
        Ok(processes(sh, "--ignored command_line::golden::")?.env("ETCD", etcd(sh)?).run()?)
    }),
    task("prometheus-test", "the alerts and the dashboard on a real Prometheus", |sh| {
        Ok(processes(sh, "prometheus:: --include-ignored --nocapture")?.run()?)
    }),
    task("cluster-tests", "kills, stops and power loss under load", |sh| {
        Ok(processes(sh, CLUSTER_TESTS)?.run()?)
    }),
    task("cluster-tests-etcd", "the same on a real etcd, which validates them", |sh| {
        Ok(processes(sh, CLUSTER_TESTS)?.env("ORRERY_BIN", peers(sh)?.join("etcd")).run()?)
    }),
    task("fault-rounds", "20 rounds of kills and 10 of power loss", |sh| {
        for (rounds, tests) in
            [("20", "--include-ignored cluster::kills::"), ("10", "cluster::power_loss::")]
        {
            let tests = processes(sh, tests)?.args(["--nocapture", "--test-threads=1"]);
            tests.env("ORRERY_FAULT_ROUNDS", rounds).run()?;
        }
        Ok(())
    }),
    task("big-restart", "time and memory of a start after SIGKILL with 1 GiB of data", |sh| {
        Ok(processes(sh, "--ignored --nocapture --test-threads=1 cluster::big_restart::")?.run()?)
    }),
    task("memory-limit", "1 million keys on members limited to 256 MiB (root)", |sh| {
        let test = processes(sh, "--nocapture cluster::memory::limited")?;
        Ok(test.env("ORRERY_BIN", shipped(sh)?).env("ORRERY_MEMORY_KEYS", "1000000").run()?)
    }),
    task(
        "memory-stress",
        "bursts of every method (root; SECONDS=1800, MIB=256, SCALE=1, SEED=7, first ROUND=0)",
        |sh| {
            for name in ["SECONDS", "MIB", "SCALE", "ROUND"] {
                if let Some(value) = option(sh, name) {
                    sh.set_var(format!("ORRERY_STRESS_{name}"), value);
                }
            }
            let test = processes(sh, "--ignored --nocapture cluster::memory::stress")?;
            let test = test.env("ORRERY_STRESS_SEED", new_seed(sh));
            Ok(test.env("ORRERY_BIN", shipped(sh)?).run()?)
        },
    ),
    task("jepsen-build", "the fault test harness; see jepsen/README.md", |sh| jepsen(sh).map(drop)),
    task("jepsen-probe", "list the faults that this machine can inject (root)", |sh| {
        Ok(jepsen(sh)?.arg("probe").run()?)
    }),
    task("jepsen-smoke", "short runs, and every deliberate bug (root; SEED=1, SAMPLE=1)", |sh| {
        let sample = option(sh, "SAMPLE").map(|_| "--sample");
        Ok(jepsen(sh)?.arg("smoke").args(flag(sh, "--seed", "SEED")).args(sample).run()?)
    }),
    task("jepsen-matrix", "cells without a result (root; CELLS=5, NEMESES=kill, JOBS=3)", matrix),
    task("jepsen-soak", "all faults at once (root; HOURS=1)", |sh| {
        Ok(jepsen(sh)?.args(["soak", "--hours", &option_or(sh, "HOURS", "1")]).run()?)
    }),
];

const CLUSTER_TESTS: &str =
    "cluster:: --include-ignored --skip big_restart:: --skip memory::stress --test-threads=1";

/// The crates that a simulation spends its time in, without their prefix `orrery-`.
const SIMULATED: &str =
    "proto raft-log storage tables state-machine watch-hub raft requests member";

/// Runs the cells of the fault tests' matrix that have no stored result.
pub(crate) fn matrix(sh: &Shell) -> anyhow::Result<()> {
    let options = [("--cells", "CELLS"), ("--nemeses", "NEMESES"), ("--jobs", "JOBS")];
    let matrix = jepsen(sh)?.arg("matrix").args(options.map(|it| flag(sh, it.0, it.1)).concat());
    Ok(matrix.env("ETCD", etcd(sh)?).run()?)
}

fn nextest(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    tools::setup(sh)?;
    let packages = option_or(sh, "PACKAGES", "--workspace");
    Ok(sh.cmd(tools::nextest(sh)?).args(["nextest", "run"]).args(packages.split(' ')).quiet())
}

/// Returns the command that runs the process tests with the words of `arguments`.
fn processes<'a>(sh: &'a Shell, arguments: &str) -> anyhow::Result<Cmd<'a>> {
    tools::setup(sh)?;
    Ok(cmd!(sh, "cargo test --test processes --").args(arguments.split(' ')))
}

fn conformance<'a>(sh: &'a Shell, tests: &str) -> anyhow::Result<Cmd<'a>> {
    Ok(processes(sh, tests)?.args(["--include-ignored", "--nocapture"]).env("ETCD", etcd(sh)?))
}

/// Runs the simulation `tests` from `SEED`, or from `SEEDS` or else `seeds` seeds.
fn simulate(sh: &Shell, seeds: &str, tests: &str) -> anyhow::Result<()> {
    let run = simulation(sh, tests)?.env("ORRERY_SIM_SEED", option_or(sh, "SEED", ""));
    Ok(run.env("ORRERY_SIM_SEEDS", option_or(sh, "SEEDS", seeds)).run()?)
}

fn simulation<'a>(sh: &'a Shell, tests: &str) -> anyhow::Result<Cmd<'a>> {
    tools::setup(sh)?;
    // Generic code, such as tokio's, is compiled with the test that instantiates it.
    let own = "--config=profile.dev.package.orrery.opt-level=2";
    let optimised = local::optimise(SIMULATED);
    let test = cmd!(sh, "cargo test {own} {optimised...} --test simulation -- --nocapture");
    Ok(test.args(tests.split(' ')).quiet())
}

/// Builds the fault test harness, and returns its path.
pub(crate) fn jepsen_program(sh: &Shell) -> anyhow::Result<PathBuf> {
    tools::setup(sh)?;
    tools::install(sh, tools::FAULT_TOOLS)?;
    let packages = ["jepsen", "clockshim", "workspace-hack"].map(|name| format!("-porrery-{name}"));
    // Its checkers search many states.
    let optimised = "--config=profile.dev.package.orrery-jepsen.opt-level=1";
    cmd!(sh, "cargo build --quiet {optimised} {packages...}").quiet().run()?;
    Ok(target(sh, "debug/jepsen"))
}

/// Builds the fault test harness and the server's test build, and returns the harness's command.
pub(crate) fn jepsen(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    let harness = jepsen_program(sh)?;
    cmd!(sh, "cargo test --quiet --no-run --test tidy").run()?;
    Ok(sh.cmd(harness))
}
