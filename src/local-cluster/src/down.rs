//! `orrery down`: stops the processes that `orrery up` started and removes its files.

use std::{ffi::OsString, fs, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context, anyhow};
use clap::Parser;

use super::{
    chaos,
    cluster_dir::{self, ClusterDir, State, stop},
    sla::journal::JOURNAL,
    up::{certificate_files, compose, kubernetes},
};
use orrery_cli::{Invocation, parse};
use orrery_fs::ignore_not_found;

/// Long enough for a member to transfer leadership and flush.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Long enough to revert a fault, which may involve restarting members.
const REVERT_TIMEOUT: Duration = Duration::from_secs(60);

/// Stop a local cluster created by `orrery up` and remove its files.
#[derive(Debug, Parser)]
#[command(name = "orrery down")]
pub(super) struct Arguments {
    /// Cluster directory created by `orrery up`.
    #[arg(long, short = 'o', value_name = "DIR", default_value = cluster_dir::DIRECTORY)]
    #[arg(alias = "output-directory", visible_alias = "dir")]
    output: PathBuf,

    /// Stop the processes but keep all files, so that `orrery up` can resume the cluster.
    #[arg(long)]
    keep_data: bool,
}

/// Runs the command. `args` must start with `down`.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let args: Arguments = match parse(args).map_err(|err| anyhow!("down: {}", err.message))? {
        Invocation::Print(text) => return Ok(orrery_cli::succeed(&text)),
        Invocation::Run(args) => args,
    };
    let output = ClusterDir::new(&args.output).context("down")?;
    let text = down(&output, args.keep_data).context("down")?;
    Ok(orrery_cli::succeed(&text))
}

pub(super) fn down(output: &ClusterDir, keep_data: bool) -> anyhow::Result<String> {
    output.load_state()?;
    // Stop the chaos workers first: reverting a fault restarts killed processes and needs the lock.
    stop(&chaos::running_workers(output)?, REVERT_TIMEOUT);
    let lock = output.lock()?;
    // Read the state under the lock, because the previous holder may have changed it.
    let state = output.load_state()?;
    let (stopped, killed) = stop_all(output, &state)?;
    let kind = if state.is_contained { "containers" } else { "processes" };
    let mut text = format!("stopped {stopped} {kind}");
    if killed > 0 {
        text.push_str(&format!(" ({killed} had to be killed)"));
    }
    let dir = output.dir().display();
    if keep_data {
        text.push_str(&format!("; kept all files in {dir}\n"));
        return Ok(text);
    }
    let rest = remove(output, &state)?;
    drop(lock);
    match rest.as_slice() {
        [] => text.push_str(&format!("; removed {dir}\n")),
        rest => text.push_str(&format!("; kept unrelated files in {dir}: {}\n", rest.join(", "))),
    }
    Ok(text)
}

/// Stops all processes. Returns how many were running and how many had to be killed.
pub(super) fn stop_all(output: &ClusterDir, state: &State) -> anyhow::Result<(usize, usize)> {
    let (network, members): (Vec<&str>, Vec<&str>) =
        state.processes().partition(|name| *name == cluster_dir::NETWORK);
    // Stop the members' clients first.
    let mut counts = kubernetes::stop_all(output, state, STOP_TIMEOUT)?;
    // Stop the members before the WAN, so that they can still communicate while shutting down.
    for names in [members, network] {
        let running = output.all_running(names)?;
        counts.0 += running.len();
        counts.1 += stop(&running, STOP_TIMEOUT);
    }
    if state.is_contained && output.path(cluster_dir::COMPOSE).exists() {
        compose::down(output, state)?;
    }
    Ok(counts)
}

/// Removes the files that `up` creates, and the directory if it is then empty. Returns the
/// remaining file names.
pub(super) fn remove(output: &ClusterDir, state: &State) -> anyhow::Result<Vec<String>> {
    let dirs = [cluster_dir::DATA, cluster_dir::LOGS, cluster_dir::RUNNING, cluster_dir::IMAGE];
    for name in dirs.into_iter().chain(state.has_backup.then_some(cluster_dir::BACKUP)) {
        let path = output.path(name);
        ignore_not_found(fs::remove_dir_all(&path)).with_context(|| path.display().to_string())?;
    }
    kubernetes::remove(output, state)?;
    let files = certificate_files(state);
    // Remove the state file last, because it marks the directory as created by `up`.
    let others = [
        cluster_dir::TOPOLOGY,
        JOURNAL,
        cluster_dir::CONTROL,
        cluster_dir::ENDPOINTS,
        cluster_dir::ENVIRONMENT,
        cluster_dir::API_MODEL,
        cluster_dir::COMPOSE,
        cluster_dir::STATE,
        cluster_dir::LOCK,
    ];
    let master_key = state.is_encrypted.then_some(cluster_dir::MASTER_KEY);
    let keys = master_key.into_iter().chain(state.has_backup.then_some(cluster_dir::BACKUP_KEY));
    for name in files.iter().map(String::as_str).chain(keys).chain(others) {
        let path = output.path(name);
        ignore_not_found(fs::remove_file(&path)).with_context(|| path.display().to_string())?;
    }
    let rest: Vec<String> = fs::read_dir(output.dir())?
        .filter_map(Result::ok)
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    if rest.is_empty() {
        fs::remove_dir(output.dir()).with_context(|| output.dir().display().to_string())?;
    }
    Ok(rest)
}
