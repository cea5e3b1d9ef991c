//! Builds a server quickly, and runs it on this machine.

use std::{
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use xshell::{Shell, cmd};

use crate::{
    rocksdb,
    task::{Task, cache, option, subtask, target, task, with_huge_pages},
    tools::{self, go},
};

pub(crate) const TASKS: &[Task] = &[
    task("run", "start one member on 127.0.0.1:2379, with data in default.orrery/", run),
    task("cluster", "start three members on loopback; Ctrl-C stops them", cluster),
    task("compose", "start three members with mutual TLS in containers", |sh| {
        Err(Command::from(cmd!(sh, "docker compose -f deploy/compose.yml up --build")).exec())
            .context("starting docker")
    }),
    task("demo", "compare three regions of Orrery and of etcd under the same faults", |sh| {
        let server =
            option(sh, "ORRERY_BIN").map_or_else(|| build(sh), |given| Ok(given.into()))?;
        let peers = go::peers(sh, None)?;
        Ok(cmd!(sh, "deploy/demo.sh {server} {peers}/etcd deploy/out/demo").run()?)
    }),
    task("quick", "install an unoptimized binary in ~/.cache/orrery/bin", |sh| {
        prepare(sh)?;
        let (built, installed) = (target(sh, "debug/orrery"), cache("bin/orrery"));
        cmd!(sh, "cargo build --bin orrery").run()?;
        Ok(cmd!(sh, "install -D {built} {installed}").run()?)
    }),
    task("run-build", "only build the binary of `make run`", |sh| build(sh).map(drop)),
    task("etcdctl", "put etcdctl beside the binary of `make run`", link_etcdctl),
];

/// The crates that requests spend their time in, without their prefix `orrery-`. The generic and
/// `#[inline]` functions of other crates are optimized with them.
const REQUEST_PATH: &str = "raft-log storage tables state-machine watch-hub raft requests api";

/// The client and peer ports of `make cluster`, modelled on etcd's Procfile.
const PORTS: [(u16, u16); 3] = [(2379, 2380), (22379, 22380), (32379, 32380)];

/// Returns cargo's flags to optimize `crates` in a development build. Unlike another profile, this
/// keeps the compiled dependencies.
pub(crate) fn optimise(crates: &str) -> Vec<String> {
    let settings = crates.split(' ').flat_map(|name| {
        // Functions are inlined only within a unit. Few crates are compiled beside `api`.
        let units = if name == "api" { 4 } else { 1 };
        ["opt-level=2".to_owned(), format!("codegen-units={units}"), "incremental=false".to_owned()]
            .map(|setting| format!("--config=profile.dev.package.orrery-{name}.{setting}"))
    });
    settings.collect()
}

fn prepare(sh: &Shell) -> anyhow::Result<()> {
    tools::install_compilers(sh)?;
    rocksdb::configure_checkout(sh)
}

/// Builds and installs the binary of `make run`, and returns its path.
fn build(sh: &Shell) -> anyhow::Result<PathBuf> {
    prepare(sh)?;
    // The binary goes to a directory of its own, since tests may be running theirs.
    let dir = target(sh, "run");
    with_huge_pages(cmd!(sh, "cargo build -p orrery -p orrery-workspace-hack --bin orrery"))
        .arg("--no-default-features")
        .args(["--target-dir".as_ref(), dir.as_os_str()])
        .args(
            ["debug", "debug-assertions", "incremental"]
                .map(|setting| format!("--config=profile.dev.{setting}=false")),
        )
        .args(optimise(REQUEST_PATH))
        // openraft's validation of its state would take a tenth of the time of a put.
        .arg("--config=profile.dev.package.validit.debug-assertions=false")
        .env("CARGO_BUILD_BUILD_DIR", target(sh, ""))
        .quiet()
        .run()?;
    let installed = cache("run/orrery");
    cmd!(sh, "install -CD {dir}/debug/orrery {installed}").quiet().run()?;
    Ok(installed)
}

fn run(sh: &Shell) -> anyhow::Result<()> {
    let server = build(sh)?;
    introduce(sh, &["etcdctl put greeting hello", "etcdctl get greeting"])?;
    Err(Command::new(server).exec()).context("starting the server")
}

fn cluster(sh: &Shell) -> anyhow::Result<()> {
    let server = build(sh)?;
    let etcdctl = PORTS.map(|(client, _)| format!("127.0.0.1:{client}")).join(",");
    let etcdctl = format!("etcdctl --endpoints={etcdctl}");
    let status = format!("{etcdctl} endpoint status -w table");
    introduce(sh, &[&format!("{etcdctl} put greeting hello"), &status])?;

    let is_stopping = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, is_stopping.clone())?;
    }
    let url = |port| format!("http://127.0.0.1:{port}");
    let all = Vec::from_iter((1..).zip(PORTS).map(|(i, (_, peer))| format!("m{i}={}", url(peer))));
    let all = all.join(",");
    let mut members: Vec<Child> = Vec::new();
    for (i, (client, peer)) in (1..).zip(PORTS) {
        let (name, client, peer) = (format!("m{i}"), url(client), url(peer));
        let member = cmd!(sh, "{server} --name {name} --data-dir {name}.orrery")
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &all, "--initial-cluster-token", "orrery-loopback"]);
        // Ctrl-C must reach a member only once, through this process.
        members.push(Command::from(member).process_group(0).spawn()?);
    }
    // The others keep running if one is killed, to show a failover.
    while !is_stopping.load(Ordering::Relaxed) {
        members.retain_mut(|member| matches!(member.try_wait(), Ok(None)));
        ensure!(!members.is_empty(), "all members have stopped");
        thread::sleep(Duration::from_millis(50));
    }
    for member in &members {
        kill(Pid::from_raw(member.id().try_into()?), Signal::SIGTERM)?;
    }
    members.iter_mut().try_for_each(|member| member.wait().map(drop))?;
    Ok(())
}

/// Prints `examples` to try, and starts to build the etcdctl that they need.
fn introduce(sh: &Shell, examples: &[&str]) -> anyhow::Result<()> {
    // This may ask for a password, which must not get lost in the server's log.
    let has_go = go::install_any(sh).is_ok();
    println!("\nThis binary is quick to build. To measure performance, use that of `make build`.");
    println!("Try, in another terminal:\n  export PATH=\"{}:$PATH\"", cache("run").display());
    examples.iter().for_each(|example| println!("  {example}"));
    if !cache("run/etcdctl").exists() {
        if has_go {
            println!(
                "etcdctl is built now, which takes a minute or two. A line says when it is ready."
            );
            // It outlives this program, and Ctrl-C stops it with the server.
            Command::from(subtask(sh, "etcdctl")).spawn()?;
        } else {
            println!(
                "etcdctl cannot be built without Go. Install version 3.6 or later of etcdctl."
            );
        }
    }
    println!();
    Ok(())
}

fn link_etcdctl(sh: &Shell) -> anyhow::Result<()> {
    let id = std::process::id().to_string();
    cmd!(sh, "renice -n 19 -p {id}").quiet().ignore_stdout().ignore_status().run()?;
    let peers = go::peers(sh, Some("etcdctl"))
        .context("etcdctl could not be built; install version 3.6 or later to follow the manual")?;
    let dir = sh.create_dir(cache("run"))?;
    cmd!(sh, "ln -sf {peers}/etcdctl {dir}").quiet().run()?;
    println!("etcdctl is ready in {}", dir.display());
    Ok(())
}
