//! Tests of `orrery up --kubernetes`.

use std::{fs, io::Write, os::unix::fs::PermissionsExt, path::PathBuf};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tempfile::TempDir;

use super::{Cluster, orrery, runs, text};

const PROGRAMS: [&str; 5] =
    ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kwok", "kubectl"];

/// Returns the directory in `KUBE_BIN`, or the one built by tests/kubernetes/build.sh.
fn programs() -> Option<PathBuf> {
    let cached = || {
        let peers = PathBuf::from(std::env::var_os("HOME")?).join(".cache/orrery/peers");
        let folders = fs::read_dir(peers).ok()?.filter_map(Result::ok);
        let mut folders = folders.map(|folder| folder.path());
        folders.find(|folder| PROGRAMS.iter().all(|name| folder.join(name).is_file()))
    };
    let named = std::env::var_os("KUBE_BIN").filter(|named| !named.is_empty()).map(PathBuf::from);
    let found = named.or_else(cached);
    if found.is_none() {
        // Write to stderr directly, because a passing test's output is captured.
        let why = "no Kubernetes binaries (run tests/kubernetes/build.sh)";
        let _ = writeln!(std::io::stderr(), "SKIPPED control plane test: {why}");
    }
    found
}

/// Returns a directory with a stub script for each Kubernetes binary.
fn scripts(of: impl Fn(&str) -> &'static str) -> TempDir {
    let folder = TempDir::new().unwrap();
    for name in PROGRAMS {
        let file = folder.path().join(name);
        fs::write(&file, format!("#!/bin/sh\n{}\n", of(name))).unwrap();
        fs::set_permissions(file, PermissionsExt::from_mode(0o755)).unwrap();
    }
    folder
}

const SMALL: [&str; 4] = ["--regions", "eastus", "--members-per-region", "1"];

#[test]
fn programs_that_are_missing_are_named_before_anything_starts() {
    let folder = scripts(|_| "exit 1");
    for name in ["kwok", "kube-scheduler"] {
        fs::remove_file(folder.path().join(name)).unwrap();
    }
    let dir = TempDir::new().unwrap();
    let named = folder.path().to_str().unwrap();
    let output = orrery(dir.path(), &["up", "--kubernetes", "--kubernetes-programs", named]);
    let expected =
        format!("Error: up: --kubernetes-programs {named}: missing kube-scheduler, kwok\n");
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(1), expected));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn an_api_server_that_cannot_start_is_quoted_and_leaves_nothing() {
    let folder = scripts(|name| match name {
        "kube-apiserver" => "echo unknown flag: --etcd-servers >&2; exit 1",
        _ => "exit 1",
    });
    let programs = ["--kubernetes", "--kubernetes-programs", folder.path().to_str().unwrap()];
    let refused = |cluster: &Cluster, arguments: &[&str]| {
        let output = orrery(cluster.dir.path(), &[&["up"], arguments, &programs].concat());
        let said = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{said}");
        let words = "kube-apiserver-eastus-0 exited during startup (exit status: 1): unknown \
             flag: --etcd-servers";
        assert!(said.contains(words), "{said}");
    };
    let cluster = Cluster { dir: TempDir::new().unwrap() };
    refused(&cluster, &[&["--port", "0"], &SMALL[..]].concat());
    assert_eq!(fs::read_dir(cluster.dir.path()).unwrap().count(), 0);

    // An existing cluster keeps running, without a control plane.
    let cluster = Cluster::up(&SMALL);
    let (before, state) = (cluster.processes(), cluster.json("orrery.json"));
    refused(&cluster, &[]);
    assert!(before.values().all(|pid| runs(*pid)));
    assert_eq!(cluster.json("orrery.json"), state);
    assert!(!cluster.path("kubernetes").exists() && !cluster.path("kubeconfig").exists());
    cluster.runs(&["up"]);
}

#[test]
fn nodes_are_ready_and_the_control_plane_comes_back_and_goes() {
    let Some(programs) = programs() else { return };
    let programs = programs.to_str().unwrap();
    let cluster = Cluster::up(&SMALL);
    let said = cluster.runs(&["up", "--kubernetes", "--kubernetes-programs", programs]);
    let kubeconfig = "_output/kubeconfig/kubeconfig.eastus.json";
    assert!(said.contains(&format!("KUBECONFIG={kubeconfig} ")), "{said}");
    let nodes = || {
        let report: Value = serde_json::from_str(&cluster.runs(&["verify", "-w", "json"])).unwrap();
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
    cluster.runs(&["up"]);
    for (name, pid) in cluster.processes() {
        assert_eq!(pid != before[&name], name == server, "{name}");
    }
    assert_eq!(nodes(), ready);

    let now = cluster.processes();
    let said = cluster.runs(&["down"]);
    assert!(said.contains("stopped 6 processes; removed"), "{said}");
    assert!(now.values().all(|pid| !runs(*pid)));
}
