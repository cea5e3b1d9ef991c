//! Starts the control plane and waits until its nodes are Ready.

use std::{collections::BTreeMap, iter, process::Child, time::Duration};

use anyhow::{Context, bail, ensure};
use futures::future::{try_join, try_join_all};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    Component, Master, Plane, STOP_TIMEOUT, arguments, binaries::Program, files, stop_these,
};
use crate::{
    cluster_dir::{Output, State},
    detached,
    kubectl::Kubectl,
    up::{launch::last_words, log::Log},
};

/// Readiness timeout, applied separately to API servers and nodes. Both are slow on a busy machine.
const PATIENCE: Duration = Duration::from_secs(180);

/// Interval between readiness checks. Each check spawns `kubectl`.
const PAUSE: Duration = Duration::from_millis(500);

/// API server readiness probe. It passes only once every default RBAC role has been created or
/// checked, which takes about 30 s at intercontinental latency.
const READY: &str = "/readyz";
const READY_BUT_FOR_ROLES: &str = "/readyz?exclude=poststarthook/rbac/bootstrap-roles";

/// Starts the stopped components in dependency order and waits until they are ready. On failure,
/// stops the ones it started.
pub(super) async fn start(
    output: &Output,
    state: &State,
    plane: &Plane,
    log: &Log,
) -> anyhow::Result<()> {
    // A previous run has already created the default roles.
    let question = if output.path(files::KWOK).exists() { READY_BUT_FOR_ROLES } else { READY };
    files::write(output, state, plane)?;
    let regions: Vec<&str> = plane.masters.iter().map(|master| master.region.as_str()).collect();
    log.info(&format!("Starting a Kubernetes API server in {}", regions.join(", ")));
    let Some((first, others)) = plane.masters.split_first() else { return Ok(()) };
    let mut started = Vec::new();
    let all_is_ready = async {
        // Start one API server first, so that they do not all initialize storage concurrently.
        let server = Component { program: Program::ApiServer, master: first };
        start_all(output, state, plane, iter::once(server), &mut started)?;
        let serving = serves(output, state, first, question);
        unless_one_ends(output, &mut started, serving).await?;
        start_all(output, state, plane, plane.components(), &mut started)?;
        let others = others.iter().map(|it| serves(output, state, it, READY_BUT_FOR_ROLES));
        let all = try_join(try_join_all(others), nodes(output, state, plane, first));
        let (_, count) = unless_one_ends(output, &mut started, all).await?;
        log.info(&format!("{count} nodes are Ready"));
        anyhow::Ok(())
    };
    let outcome = all_is_ready.await;
    if outcome.is_err() {
        stop_these(output, started.into_iter().map(|(name, _)| name), STOP_TIMEOUT)?;
    }
    outcome
}

/// Starts the stopped components that match `filter`, without waiting for them.
pub(crate) fn start_missing(
    output: &Output,
    state: &State,
    is_meant: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    let Some(plane) = &state.kubernetes else { return Ok(()) };
    let meant = plane.components().filter(|component| is_meant(&component.name()));
    start_all(output, state, plane, meant, &mut Vec::new())
}

fn start_all<'a>(
    output: &Output,
    state: &State,
    plane: &Plane,
    components: impl Iterator<Item = Component<'a>>,
    started: &mut Vec<(String, Child)>,
) -> anyhow::Result<()> {
    for component in components {
        let name = component.name();
        let is_started = started.iter().any(|(known, _)| *known == name);
        if !is_started && output.running(&name)?.is_none() {
            let arguments = arguments::of(output, state, plane, component);
            let child = detached::logged(output, &name, None, arguments)?.spawn();
            let child = child.with_context(|| name.clone())?;
            started.push((name, child));
        }
    }
    Ok(())
}

/// Awaits `ready`, but fails as soon as one of the `started` processes exits.
async fn unless_one_ends<T>(
    output: &Output,
    started: &mut [(String, Child)],
    ready: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let one_ends = async {
        loop {
            for (name, child) in started.iter_mut() {
                if let Some(status) = child.try_wait()? {
                    let said = last_words(&output.log(name));
                    bail!("{name} exited during startup ({status}): {said}");
                }
            }
            sleep(PAUSE).await;
        }
    };
    tokio::select! {
        ready = ready => ready,
        ended = one_ends => ended,
    }
}

async fn serves(
    output: &Output,
    state: &State,
    master: &Master,
    question: &str,
) -> anyhow::Result<()> {
    let kubectl = kubectl(output, state, master);
    let ready = until(async || Ok(kubectl.ask(&["get", "--raw", question], &[]).await?)).await;
    ready.map(drop).with_context(|| format!("the API server of {} is not ready", master.region))
}

/// Creates missing nodes and waits until all are Ready. Returns the node count.
async fn nodes(
    output: &Output,
    state: &State,
    plane: &Plane,
    master: &Master,
) -> anyhow::Result<usize> {
    let kubectl = kubectl(output, state, master);
    let wanted = || plane.pools.iter().flat_map(|pool| pool.nodes().map(move |it| (pool, it)));
    let all_are_ready = async || {
        let found = kubectl.nodes().await?;
        let found: BTreeMap<&str, bool> =
            found.iter().map(|node| (node.name.as_str(), node.is_ready)).collect();
        let missing = wanted().filter(|(_, name)| !found.contains_key(name.as_str()));
        let missing: Vec<Value> = missing.map(|(pool, name)| pool.node(&name)).collect();
        if !missing.is_empty() {
            let list = json!({"apiVersion": "v1", "kind": "List", "items": missing}).to_string();
            kubectl.ask(&["create", "--validate=false", "--filename=-"], list.as_bytes()).await?;
        }
        let ready = wanted().filter(|(_, name)| found.get(name.as_str()) == Some(&true)).count();
        let count = wanted().count();
        ensure!(ready == count, "{ready} of {count} ready");
        Ok(count)
    };
    until(all_are_ready).await.context("not all nodes are Ready")
}

fn kubectl(output: &Output, state: &State, master: &Master) -> Kubectl {
    let kubeconfig = output.path(files::kubeconfig(&master.region));
    Kubectl::new(output, state, &kubeconfig).at(master.url())
}

/// Retries `attempt` until it succeeds or [`READY_TIMEOUT`] elapses.
async fn until<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(PAUSE).await,
            done => return done.with_context(|| format!("after {PATIENCE:?}")),
        }
    }
}
