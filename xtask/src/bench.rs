//! The benchmarks: `make bench SUITE=name`, where `ROWS=a,b` selects scenarios.
//!
//! Most suites save their results in `benches/results`. `make docs` then updates the README, and
//! the page of the suite's name in `docs/reference/benchmarks`, which lists its options.

use std::path::{self, PathBuf};

use anyhow::Context;
use xshell::{Cmd, Shell, cmd};

use crate::{
    checks::{etcd, kubernetes, peers, rust, shipped},
    rocksdb::{self, Compiler, SourceBuild},
    task::{Task, cache, flag, items, option, target, task, words},
    tools::{self, go},
};

pub(crate) const TASKS: &[Task] = &[
    task("bench", "compare performance with etcd (SHORT=1: 5 minutes), or run SUITE=...", bench),
    task("bench-smoke", "run every performance scenario briefly", |sh| {
        let trial = ["--length", "hours", "--size", "trial", "--rounds", "1"];
        Ok(speed(sh)?.args(trial).args(words(sh, "ROWS")).run()?)
    }),
    task("bench-regions", "the multi-region scenarios of the availability suite (QUICK=1)", |sh| {
        Ok(regions(sh)?
            .args(option(sh, "QUICK").map(|_| "--quick"))
            .args(words(sh, "ROWS"))
            .run()?)
    }),
    task("performance-tables", "regenerate the performance page from the results", |sh| {
        let speed = speed_program(sh)?;
        Ok(cmd!(sh, "{speed} --tables --ours - --other - --benchmark -").run()?)
    }),
    task("region-tables", "regenerate the availability page from the results", |sh| {
        Ok(cargo_bench(sh, "regions")?.arg("--tables").run()?)
    }),
    task("region-chart", "regenerate docs/region-lost.svg from a two-minute run", |sh| {
        Ok(regions(sh)?.arg("--picture").run()?)
    }),
];

const SUITES: &[Task] = &[
    task("performance", "throughput, latency, CPU time and memory", |sh| {
        compare(sh, &["--length", "hours", "--targets"])
    }),
    task("availability", "failovers across regions", |sh| script(sh, "availability", &[])),
    task("gray-failures", "degraded members", |sh| gray_failures(sh, "gray-failures")),
    task("wan", "latency across regions", |sh| gray_failures(sh, "wan")),
    task("backup-restore", "backups and restores", |sh| {
        script(sh, "backup-restore", &[shipped(sh)?])
    }),
    task("migration", "migration from and to etcd", |sh| beside_etcd(sh, "migration")),
    task("rate-limits", "the isolation of tenants", |sh| beside_etcd(sh, "rate-limits")),
    task("security", "auditing and encryption", |sh| script(sh, "security", &[shipped(sh)?])),
    task("kubernetes", "the load of Kubernetes", |sh| script(sh, "kubernetes", &[])),
    task("fault-tests", "the matrix of faults", rust::matrix),
    // These only print their results.
    task("builds", "this build against BASELINE, in paired clusters (ROUNDS=6)", |sh| {
        let baseline = option(sh, "BASELINE").context("BASELINE must name a binary")?;
        let baseline = path::absolute(baseline)?.display().to_string();
        let options = [flag(sh, "-workloads", "ROWS"), flag(sh, "-pairs", "ROUNDS")].concat();
        let options = options.iter().map(String::as_str);
        kubernetes::load(
            sh,
            &Vec::from_iter(["builds", "-baseline", &baseline].into_iter().chain(options)),
        )
    }),
    task("micro", "apply, range reads and log appends", micro),
];

/// Returns the commit under which results are saved.
pub(crate) fn measured_commit(sh: &Shell) -> anyhow::Result<String> {
    Ok(cmd!(sh, "benches/origin.sh commit").read()?)
}

/// Builds the program in `benches/speed`, and returns its path.
pub(crate) fn speed_program(sh: &Shell) -> anyhow::Result<PathBuf> {
    tools::setup(sh)?;
    // It shares the cores with the servers, so all of its code must be optimized.
    let settings = ["opt-level=3", "codegen-units=1", "incremental=false"];
    let settings = settings.map(|setting| format!("--config=profile.dev.{setting}"));
    cmd!(sh, "cargo build --quiet -p orrery-speed {settings...}").run()?;
    Ok(target(sh, "debug/speed"))
}

fn bench(sh: &Shell) -> anyhow::Result<()> {
    let Some(name) = option(sh, "SUITE") else {
        let short = ["--length", "seconds", "--size", "brief"];
        return compare(sh, if option(sh, "SHORT").is_some() { &short } else { &[] });
    };
    let suite = SUITES.iter().find(|suite| suite.name == name).with_context(|| {
        let valid = SUITES.iter().map(|suite| format!("\n  {:<16} {}", suite.name, suite.about));
        format!("unknown suite {name:?}; valid suites:{}", String::from_iter(valid))
    })?;
    go::install(sh)?;
    (suite.run)(sh)
}

fn speed(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    let (server, peers) = (shipped(sh)?, go::peers(sh, Some("benchmark"))?);
    let (speed, etcd) = (speed_program(sh)?, etcd(sh)?);
    Ok(cmd!(sh, "{speed} --ours {server} --other {etcd} --benchmark {peers}/benchmark"))
}

/// Results are saved only if the run follows the documented method. `ARGS=--help` lists the flags.
fn compare(sh: &Shell, flags: &[&str]) -> anyhow::Result<()> {
    let mut command = speed(sh)?.args(flags);
    if ["SHORT", "ETCD", "ARGS"].iter().all(|name| option(sh, name).is_none()) {
        command = command.arg("--keep").arg(measured_commit(sh)?);
    }
    let options = [flag(sh, "--rounds", "ROUNDS"), words(sh, "ARGS"), words(sh, "ROWS")];
    Ok(command.args(options.concat()).run()?)
}

fn script(sh: &Shell, name: &str, programs: &[PathBuf]) -> anyhow::Result<()> {
    Ok(cmd!(sh, "benches/{name}.sh {programs...}").args(items(sh, "ROWS")).run()?)
}

fn beside_etcd(sh: &Shell, name: &str) -> anyhow::Result<()> {
    script(sh, name, &[shipped(sh)?, peers(sh)?.join("etcd")])
}

fn gray_failures(sh: &Shell, page: &str) -> anyhow::Result<()> {
    sh.set_var("PAGE", page);
    if option(sh, "QUICK").is_some() {
        return script(sh, "gray-failures", &[shipped(sh)?, "-".into()]);
    }
    beside_etcd(sh, "gray-failures")
}

fn cargo_bench<'a>(sh: &'a Shell, name: &str) -> anyhow::Result<Cmd<'a>> {
    tools::setup(sh)?;
    Ok(cmd!(sh, "cargo bench --profile dev --bench {name} --"))
}

fn regions(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    let bench = cargo_bench(sh, "regions")?.env("COMMIT", measured_commit(sh)?);
    Ok(bench.env("ORRERY_BIN", shipped(sh)?).env("ETCD_BIN", peers(sh)?.join("etcd")))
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
