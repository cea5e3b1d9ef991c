//! Starts the control plane and waits until its nodes are Ready.

use std::{collections::BTreeMap, iter, process::Child, time::Duration};

use anyhow::{Context, bail, ensure};
use futures::future::{try_join, try_join_all};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    Component, ControlPlane, Master, STOP_TIMEOUT, arguments, binaries::Binary, files,
    stop_processes,
};
use crate::{
    cluster_dir::{ClusterDir, State},
    detached,
    kubectl::Kubectl,
    up::{launch::last_log, log::Log},
};

/// Readiness timeout, applied separately to API servers and nodes. Both are slow on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(180);

/// Interval between readiness checks. Each check spawns `kubectl`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// API server readiness probe. It passes only once every default RBAC role has been created or
/// checked, which takes about 30 s at intercontinental latency.
const READYZ: &str = "/readyz";
const READYZ_SKIP_RBAC: &str = "/readyz?exclude=poststarthook/rbac/bootstrap-roles";

/// Starts the stopped components in dependency order and waits until they are ready. On failure,
/// stops the ones it started.
pub(super) async fn start(
    output: &ClusterDir,
    state: &State,
    plane: &ControlPlane,
    log: &Log,
) -> anyhow::Result<()> {
    // A previous run has already created the default roles.
    let probe = if output.path(files::KWOK).exists() { READYZ_SKIP_RBAC } else { READYZ };
    files::write(output, state, plane)?;
    let regions: Vec<&str> = plane.masters.iter().map(|master| master.region.as_str()).collect();
    log.info(&format!("Starting a Kubernetes API server in {}", regions.join(", ")));
    let Some((first, others)) = plane.masters.split_first() else { return Ok(()) };
    let mut started = Vec::new();
    let startup = async {
        // Start one API server first, so that they do not all initialize storage concurrently.
        let server = Component { binary: Binary::ApiServer, master: first };
        start_all(output, state, plane, iter::once(server), &mut started)?;
        let serving = wait_ready(output, state, first, probe);
        fail_on_exit(output, &mut started, serving).await?;
        start_all(output, state, plane, plane.components(), &mut started)?;
        let others = others.iter().map(|m| wait_ready(output, state, m, READYZ_SKIP_RBAC));
        let all = try_join(try_join_all(others), ensure_nodes(output, state, plane, first));
        let (_, count) = fail_on_exit(output, &mut started, all).await?;
        log.info(&format!("{count} nodes are Ready"));
        anyhow::Ok(())
    };
    let outcome = startup.await;
    if outcome.is_err() {
        stop_processes(output, started.into_iter().map(|(name, _)| name), STOP_TIMEOUT)?;
    }
    outcome
}

/// Starts the stopped components that match `filter`, without waiting for them.
pub(crate) fn start_missing(
    output: &ClusterDir,
    state: &State,
    filter: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    let Some(plane) = &state.kubernetes else { return Ok(()) };
    let selected = plane.components().filter(|component| filter(&component.name()));
    start_all(output, state, plane, selected, &mut Vec::new())
}

fn start_all<'a>(
    output: &ClusterDir,
    state: &State,
    plane: &ControlPlane,
    components: impl Iterator<Item = Component<'a>>,
    started: &mut Vec<(String, Child)>,
) -> anyhow::Result<()> {
    for component in components {
        let name = component.name();
        let is_started = started.iter().any(|(other, _)| *other == name);
        if !is_started && output.running(&name)?.is_none() {
            let arguments = arguments::for_component(output, state, plane, component);
            let child = detached::logged_command(output, &name, None, arguments)?.spawn();
            let child = child.with_context(|| name.clone())?;
            started.push((name, child));
        }
    }
    Ok(())
}

/// Awaits `ready`, but fails as soon as one of the `started` processes exits.
async fn fail_on_exit<T>(
    output: &ClusterDir,
    started: &mut [(String, Child)],
    ready: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let any_exit = async {
        loop {
            for (name, child) in started.iter_mut() {
                if let Some(status) = child.try_wait()? {
                    let last_log = last_log(&output.log(name));
                    bail!("{name} exited during startup ({status}): {last_log}");
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        ready = ready => ready,
        exit = any_exit => exit,
    }
}

async fn wait_ready(
    output: &ClusterDir,
    state: &State,
    master: &Master,
    probe: &str,
) -> anyhow::Result<()> {
    let kubectl = kubectl(output, state, master);
    let ready = retry(async || Ok(kubectl.run(&["get", "--raw", probe], &[]).await?)).await;
    ready.map(drop).with_context(|| format!("the API server of {} is not ready", master.region))
}

/// Creates missing nodes and waits until all are Ready. Returns the node count.
async fn ensure_nodes(
    output: &ClusterDir,
    state: &State,
    plane: &ControlPlane,
    master: &Master,
) -> anyhow::Result<usize> {
    let kubectl = kubectl(output, state, master);
    let desired = || plane.pools.iter().flat_map(|pool| pool.nodes().map(move |name| (pool, name)));
    let reconcile = async || {
        let nodes = kubectl.nodes().await?;
        let nodes: BTreeMap<&str, bool> =
            nodes.iter().map(|node| (node.name.as_str(), node.is_ready)).collect();
        let missing = desired().filter(|(_, name)| !nodes.contains_key(name.as_str()));
        let missing: Vec<Value> = missing.map(|(pool, name)| pool.node(&name)).collect();
        if !missing.is_empty() {
            let list = json!({"apiVersion": "v1", "kind": "List", "items": missing}).to_string();
            kubectl.run(&["create", "--validate=false", "--filename=-"], list.as_bytes()).await?;
        }
        let ready = desired().filter(|(_, name)| nodes.get(name.as_str()) == Some(&true)).count();
        let count = desired().count();
        ensure!(ready == count, "{ready} of {count} ready");
        Ok(count)
    };
    retry(reconcile).await.context("not all nodes are Ready")
}

fn kubectl(output: &ClusterDir, state: &State, master: &Master) -> Kubectl {
    let kubeconfig = output.path(files::kubeconfig(&master.region));
    Kubectl::new(output, state, &kubeconfig).with_server(master.url())
}

/// Retries `attempt` until it succeeds or [`READY_TIMEOUT`] elapses.
async fn retry<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result.with_context(|| format!("after {READY_TIMEOUT:?}")),
        }
    }
}
