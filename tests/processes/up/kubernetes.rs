//! Tests of `orrery up --kubernetes`.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tempfile::TempDir;

use super::{Cluster, is_running, orrery, text};

const BINARIES: [&str; 5] =
    ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kwok", "kubectl"];

/// Returns the directory in `KUBE_BIN`, or the one built by tests/kubernetes/build.sh.
fn find_binaries() -> Option<PathBuf> {
    let cached = || {
        let peers = PathBuf::from(std::env::var_os("HOME")?).join(".cache/orrery/peers");
        let dirs = fs::read_dir(peers).ok()?.filter_map(Result::ok);
        let mut dirs = dirs.map(|bin| bin.path());
        dirs.find(|bin| BINARIES.iter().all(|name| bin.join(name).is_file()))
    };
    let path = std::env::var_os("KUBE_BIN").filter(|path| !path.is_empty()).map(PathBuf::from);
    let bin = path.or_else(cached);
    if bin.is_none() {
        orrery_testkit::machine::skip("no Kubernetes binaries (run tests/kubernetes/build.sh)");
    }
    bin
}

/// Returns a directory with a stub script for each Kubernetes binary.
fn stubs(script: impl Fn(&str) -> &'static str) -> TempDir {
    let bin = TempDir::new().unwrap();
    for name in BINARIES {
        let file = bin.path().join(name);
        fs::write(&file, format!("#!/bin/sh\n{}\n", script(name))).unwrap();
        fs::set_permissions(file, PermissionsExt::from_mode(0o755)).unwrap();
    }
    bin
}

const SMALL: [&str; 4] = ["--regions", "eastus", "--members-per-region", "1"];

#[test]
fn reports_missing_binaries_before_starting() {
    let bin = stubs(|_| "exit 1");
    for name in ["kwok", "kube-scheduler"] {
        fs::remove_file(bin.path().join(name)).unwrap();
    }
    let dir = TempDir::new().unwrap();
    let path = bin.path().to_str().unwrap();
    let output = orrery(dir.path(), &["up", "--kubernetes", "--kubernetes-programs", path]);
    let expected =
        format!("Error: up: --kubernetes-programs {path}: missing kube-scheduler, kwok\n");
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(1), expected));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn failed_api_server_is_reported_and_cleaned_up() {
    let bin = stubs(|name| match name {
        "kube-apiserver" => "echo unknown flag: --etcd-servers >&2; exit 1",
        _ => "exit 1",
    });
    let flags = ["--kubernetes", "--kubernetes-programs", bin.path().to_str().unwrap()];
    let assert_fails = |cluster: &Cluster, arguments: &[&str]| {
        let output = orrery(cluster.dir.path(), &[&["up"], arguments, &flags].concat());
        let out = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{out}");
        let expected = "kube-apiserver-eastus-0 exited during startup (exit status: 1): unknown \
             flag: --etcd-servers";
        assert!(out.contains(expected), "{out}");
    };
    let cluster = Cluster { dir: TempDir::new().unwrap() };
    assert_fails(&cluster, &[&["--port", "0"], &SMALL[..]].concat());
    assert_eq!(fs::read_dir(cluster.dir.path()).unwrap().count(), 0);

    // An existing cluster keeps running, without a control plane.
    let cluster = Cluster::up(&SMALL);
    let (before, state) = (cluster.processes(), cluster.json("orrery.json"));
    assert_fails(&cluster, &[]);
    assert!(before.values().all(|pid| is_running(*pid)));
    assert_eq!(cluster.json("orrery.json"), state);
    assert!(!cluster.path("kubernetes").exists() && !cluster.path("kubeconfig").exists());
    cluster.run(&["up"]);
}

#[test]
fn control_plane_starts_restarts_and_stops() {
    let Some(bin) = find_binaries() else { return };
    let bin = bin.to_str().unwrap();
    let cluster = Cluster::up(&SMALL);
    let out = cluster.run(&["up", "--kubernetes", "--kubernetes-programs", bin]);
    let kubeconfig = "_output/kubeconfig/kubeconfig.eastus.json";
    assert!(out.contains(&format!("KUBECONFIG={kubeconfig} ")), "{out}");
    let nodes = || {
        let report: Value = serde_json::from_str(&cluster.run(&["verify", "-w", "json"])).unwrap();
        let mut checks = report["checks"].as_array().unwrap().iter();
        let check = checks.find(|check| check["check"] == "kubectl get nodes").unwrap();
        (check["region"].clone(), check["outcome"].clone(), check["detail"].clone())
    };
    let ready = ("eastus".into(), "ok".into(), "3 of 3 nodes are Ready".into());
    assert_eq!(nodes(), ready);

    // A repeated `up` restarts only the stopped processes.
    let before = cluster.processes();
    let server = "kube-apiserver-eastus-0";
    kill(Pid::from_raw(before[server]), Signal::SIGKILL).unwrap();
    cluster.run(&["up"]);
    for (name, pid) in cluster.processes() {
        assert_eq!(pid != before[&name], name == server, "{name}");
    }
    assert_eq!(nodes(), ready);

    let pids = cluster.processes();
    let out = cluster.run(&["down"]);
    assert!(out.contains("stopped 6 processes; removed"), "{out}");
    assert!(pids.values().all(|pid| !is_running(*pid)));
}
