//! The benchmark suites whose results are saved, and the command of each scenario.

use std::{env, path};

use anyhow::{Context, ensure};
use xshell::{Cmd, Shell, cmd};

use super::speed_program;
use crate::{
    checks::{etcd, kubernetes, peers, rust, shipped},
    task::{flag, option, option_or, subtask, target, words},
    tools::{self, go},
};

/// Scenarios whose results share a file in `benches/results`.
pub(super) struct Suite {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    /// Lists the scenarios that run unless `ROWS` names some.
    pub(super) scenarios: fn(&Shell) -> anyhow::Result<Vec<String>>,
    pub(super) command: for<'a> fn(&'a Shell, &str) -> anyhow::Result<Cmd<'a>>,
    /// The options that depart from the documented method. With any of them, nothing is saved.
    pub(super) variations: &'static [&'static str],
}

/// Without `SUITE`, this leaves out the scenarios that take hours. `ARGS` adds flags of `speed`.
pub(super) const PERFORMANCE: Suite = Suite {
    name: "performance",
    about: "throughput, latency, CPU time and memory",
    scenarios: |sh| {
        let length = option(sh, "SHORT").map(|_| "seconds");
        let length = length.or(option(sh, "SUITE").map(|_| "hours")).unwrap_or("minutes");
        Ok(names(&speed(sh)?.args(["--list", "--length", length]).read()?))
    },
    command: |sh, scenario| {
        let size = option(sh, "SHORT").map(|_| "--size=brief");
        let options = [flag(sh, "--rounds", "ROUNDS"), words(sh, "ARGS")].concat();
        Ok(speed(sh)?.args(size).args(options).arg(scenario))
    },
    variations: &["SHORT", "ETCD", "ARGS"],
};

pub(super) const SUITES: &[Suite] = &[
    PERFORMANCE,
    Suite {
        name: "availability",
        about: "failovers across regions",
        scenarios: |sh| {
            let mut all = names("start switch kill isolate reads members restarts faults drill");
            all.extend(option(sh, "QUICK").is_none().then(|| "stability".to_owned()));
            Ok(all)
        },
        command: |sh, scenario| match scenario {
            "stability" => Ok(subtask(sh, scenario)),
            _ => Ok(regions(sh)?.args(option(sh, "QUICK").map(|_| "--quick")).arg(scenario)),
        },
        variations: &["QUICK", "MINUTES"],
    },
    Suite {
        name: "gray-failures",
        about: "degraded members",
        scenarios: |sh| gray_scenarios(sh, "gray-failures"),
        command: |sh, scenario| gray(sh, "gray-failures", scenario),
        variations: &["QUICK", "MINUTES"],
    },
    Suite {
        name: "wan",
        about: "latency across regions",
        scenarios: |sh| gray_scenarios(sh, "wan"),
        command: |sh, scenario| gray(sh, "wan", scenario),
        variations: &["QUICK", "MINUTES", "ROUNDS"],
    },
    Suite {
        name: "backup-restore",
        about: "backups and restores",
        scenarios: |_| Ok(names("lost azure google large undo heal page cost")),
        command: |sh, scenario| match scenario {
            "cost" => Ok(subtask(sh, "backup-cost")),
            _ => Ok(on_control_plane(sh, "backup")?.args(flag(sh, "-home", "KEEP")).arg(scenario)),
        },
        variations: &["ROUNDS"],
    },
    Suite {
        name: "migration",
        about: "migration from and to etcd",
        scenarios: |_| Ok(names("switch whole kills copy prefix")),
        command: |sh, scenario| {
            let etcd = peers(sh)?.join("etcd");
            Ok(on_control_plane(sh, "migration")?.arg("-etcd").arg(etcd).arg(scenario))
        },
        variations: &[],
    },
    Suite {
        name: "rate-limits",
        about: "the isolation of tenants (SEED=1; ROWS=cost compares with BASELINE)",
        scenarios: |_| Ok(names("tenants api-server prices")),
        command: rate_limits,
        variations: &[],
    },
    Suite {
        name: "security",
        about: "auditing and encryption (ROWS=neither compares with BASELINE)",
        scenarios: |_| Ok(names("audit audit-log encryption cold-get")),
        command: rate_limits,
        variations: &[],
    },
    Suite {
        name: "kubernetes",
        about: "the load of Kubernetes",
        scenarios: |_| Ok(kubernetes::BENCHMARKS.map(str::to_owned).into()),
        command: kubernetes::benchmark,
        variations: &["LOAD", "ARGS", "ETCD"],
    },
];

fn names(list: &str) -> Vec<String> {
    list.split_whitespace().map(str::to_owned).collect()
}

/// Returns the command of the performance benchmark, with both servers.
pub(super) fn speed(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    let (server, peers) = (shipped(sh)?, go::peers(sh, Some("benchmark"))?);
    let (speed, etcd) = (speed_program(sh)?, etcd(sh)?);
    Ok(cmd!(sh, "{speed} --ours {server} --other {etcd} --benchmark {peers}/benchmark"))
}

/// Returns the command of the multi-region benchmark, with both servers.
pub(super) fn regions(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    tools::setup(sh)?;
    // Otherwise the build would count as load on the measured machine.
    cmd!(sh, "cargo bench --quiet --profile dev --bench regions --no-run").quiet().run()?;
    let bench = cmd!(sh, "cargo bench --quiet --profile dev --bench regions --");
    Ok(bench.env("ORRERY_BIN", shipped(sh)?).env("ETCD_BIN", peers(sh)?.join("etcd")))
}

/// Returns the start of a command that holds the machine-wide lock of benchmarks and fault tests.
fn exclusive(sh: &Shell) -> Cmd<'_> {
    cmd!(sh, "flock --no-fork").arg(env::temp_dir().join("orrery-heavy.lock"))
}

/// Returns the command of a program in `tests/kubernetes`.
fn on_control_plane<'a>(sh: &'a Shell, program: &str) -> anyhow::Result<Cmd<'a>> {
    Ok(exclusive(sh).args(["tests/kubernetes/run.sh", program, "-server"]).arg(shipped(sh)?))
}

fn rate_limits<'a>(sh: &'a Shell, scenario: &str) -> anyhow::Result<Cmd<'a>> {
    let mut command = on_control_plane(sh, "ratelimit")?.arg("-etcd").arg(peers(sh)?.join("etcd"));
    if matches!(scenario, "cost" | "neither") {
        let baseline = option(sh, "BASELINE").context("BASELINE must name a binary")?;
        command = command.arg("-before").arg(path::absolute(baseline)?);
    }
    Ok(command.args(["-seed", &option_or(sh, "SEED", "1"), scenario]))
}

fn gray_program(sh: &Shell) -> anyhow::Result<path::PathBuf> {
    let program = target(sh, "go/gray");
    cmd!(sh, "go build -C tests -trimpath -o {program} ./gray").quiet().run()?;
    Ok(program)
}

fn gray_scenarios(sh: &Shell, page: &str) -> anyhow::Result<Vec<String>> {
    Ok(names(&sh.cmd(gray_program(sh)?).args(["-page", page, "-list"]).read()?))
}

fn gray<'a>(sh: &'a Shell, page: &str, scenario: &str) -> anyhow::Result<Cmd<'a>> {
    let is_root = cmd!(sh, "id -u").read()? == "0";
    ensure!(is_root, "this benchmark needs root, for network namespaces and loop devices");
    let mut command = exclusive(sh)
        .args(["unshare", "--net", "--mount"])
        .arg(gray_program(sh)?)
        .args(["-page", page, "-server"])
        .arg(shipped(sh)?)
        .args([flag(sh, "-rounds", "ROUNDS"), flag(sh, "-logs", "LOGS")].concat())
        .args(option(sh, "MINUTES").map(|minutes| format!("-load-time={minutes}m")))
        .env("JEPSEN", rust::jepsen_program(sh)?);
    if option(sh, "QUICK").is_none() {
        command = command.arg("-etcd").arg(peers(sh)?.join("etcd"));
    }
    if scenario.starts_with("kubernetes-") || scenario == "apiserver" {
        command = command.args(["-kubernetes", &kubernetes::programs(sh)?]);
    }
    Ok(command.arg(scenario))
}
