//! Starting a control plane, and waiting until its nodes are Ready.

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

/// How long API servers may take, and how long nodes: both are slow on a machine with much else to
/// do.
const PATIENCE: Duration = Duration::from_secs(180);

/// Between two questions, each of which is a process.
const PAUSE: Duration = Duration::from_millis(500);

/// Whether an API server serves. It is ready when it has made the default roles, or has looked at
/// each of them, which takes half a minute where every look crosses an ocean.
const READY: &str = "/readyz";
const READY_BUT_FOR_ROLES: &str = "/readyz?exclude=poststarthook/rbac/bootstrap-roles";

/// Starts what does not run, in the order of dependencies, and waits for all of it. What has been
/// started is ended again when that fails.
pub(super) async fn start(
    output: &Output,
    state: &State,
    plane: &Plane,
    log: &Log,
) -> anyhow::Result<()> {
    // What was there before has filled the storage already.
    let question = if output.path(files::KWOK).exists() { READY_BUT_FOR_ROLES } else { READY };
    files::write(output, state, plane)?;
    let regions: Vec<&str> = plane.masters.iter().map(|master| master.region.as_str()).collect();
    log.info(&format!("Starting a Kubernetes API server in {}", regions.join(", ")));
    let Some((first, others)) = plane.masters.split_first() else { return Ok(()) };
    let mut started = Vec::new();
    let all_is_ready = async {
        // The first one fills an empty storage, which others would do at the same time.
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

/// Starts those that are meant and do not run, and waits for nothing.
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

/// Waits for something, unless one of these ends.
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
                    bail!("{name} ended at its start ({status}): {said}");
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

/// Makes the nodes that are missing, and waits for all; returns how many there are.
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
        ensure!(ready == count, "{ready} of {count} are");
        Ok(count)
    };
    until(all_are_ready).await.context("not all nodes are Ready")
}

fn kubectl(output: &Output, state: &State, master: &Master) -> Kubectl {
    let kubeconfig = output.path(files::kubeconfig(&master.region));
    Kubectl::new(output, state, &kubeconfig).at(master.url())
}

/// Tries again and again until [`PATIENCE`] is over.
async fn until<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(PAUSE).await,
            done => return done.with_context(|| format!("after {PATIENCE:?}")),
        }
    }
}
