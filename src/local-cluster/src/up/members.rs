//! Online membership changes. Members are added and removed one at a time, in steps that a later
//! run can resume.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Child,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{
    bootstrap::{self, PolicyStatus, is_auth_error},
    certificates,
    change::quorum_loss,
    compose, files, launch,
    log::Log,
    plan::Role,
};
use crate::cluster_dir::{self, ClusterDir, State, engine, stop};
use orrery_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    StatusRequest, cluster_client::ClusterClient, maintenance_client::MaintenanceClient,
};

/// Retry timeout for adding or removing a member. The cluster rejects changes until its members
/// have been connected for 5 s.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time allowed for a new member to catch up, possibly over the WAN, and serve requests.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

/// Time allowed for a member to report a leader.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for a removed member to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the members that a forced recovery evicted. They must rejoin with empty data.
pub(super) fn evicted(output: &ClusterDir, state: &State) -> Vec<String> {
    let names = state.plan.members.iter().map(|m| m.name.clone());
    let data = output.path(cluster_dir::DATA);
    let (names, dirs): (Vec<_>, Vec<_>) = names.map(|name| (name.clone(), data.join(name))).unzip();
    let evicted = orrery_data_dir::find_abandoned(&dirs);
    names.into_iter().zip(evicted).filter_map(|(name, is_out)| is_out.then_some(name)).collect()
}

/// Renames a member's data directory so that it can rejoin, and returns the new path if there was
/// data. Stops the member first, since it still runs if it was only partitioned.
pub(super) fn quarantine(
    output: &ClusterDir,
    state: &State,
    name: &str,
) -> anyhow::Result<Option<PathBuf>> {
    stop_member(output, state, name)?;
    let data = output.path(cluster_dir::DATA);
    let candidates = (1..).map(|number| data.join(format!("{name}.lost{number}")));
    let dest = candidates.into_iter().find(|path| !path.exists()).unwrap_or_default();
    match fs::rename(data.join(name), &dest) {
        Ok(()) => Ok(Some(dest)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| dest.display().to_string()),
    }
}

/// Stops a member and removes its container, if it has one.
fn stop_member(output: &ClusterDir, state: &State, name: &str) -> anyhow::Result<()> {
    if let Some(instance) = output.running(name)? {
        stop(&[instance], EXIT_TIMEOUT);
    }
    if state.is_contained {
        // The old container would restart with its old configuration.
        let _ = engine(["rm", "--force", &compose::container(state, name).container]);
    }
    Ok(())
}

/// Rejects a change that would lose quorum.
///
/// # Errors
/// Fails with the names of the unreachable voters.
pub(super) async fn check_quorum(output: &ClusterDir, state: &State) -> anyhow::Result<()> {
    let members = list(output, state).await.context("cannot list the cluster's members")?;
    let voters = members.iter().filter(|member| !member.is_learner);
    let probes = voters.map(|member| async {
        // Members added outside `orrery up` cannot be probed; assume they are live.
        let status = match state.plan.position(&member.name) {
            Some(i) => timeout(STATUS_TIMEOUT, wait_leader(output, &state.client_url(i))).await,
            None => Ok(Ok(())),
        };
        (member.name.clone(), matches!(status, Ok(Ok(()))))
    });
    let voters = join_all(probes).await;
    match quorum_loss(state, &voters) {
        Some(reason) => bail!("{reason}"),
        None => Ok(()),
    }
}

/// Waits until the member reports a leader. It has none briefly during an election, and
/// indefinitely while partitioned.
async fn wait_leader(output: &ClusterDir, url: &str) -> anyhow::Result<()> {
    let mut client = MaintenanceClient::new(output.connect(url).await?);
    while client.status(StatusRequest {}).await?.into_inner().leader == 0 {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Applies the plan: adds new members, updates the region policy, then removes old members.
/// Progress is persisted after each step.
///
/// # Errors
/// Stops at the first failed step. The next run resumes from there.
pub(super) async fn reconcile(
    output: &ClusterDir,
    state: &mut State,
    log: &Log,
) -> anyhow::Result<PolicyStatus> {
    for name in state.joining.clone() {
        if !state.is_leaving(&name) {
            join(output, state, &name).await.with_context(|| format!("failed to add {name}"))?;
            log.info(&format!("{name} has joined"));
        }
    }
    // The policy is rejected until a member in each of its regions has published its location.
    let init = retry(CHANGE_TIMEOUT, async || bootstrap::init_policy(output, state).await);
    let policy = init.await?;
    if policy == PolicyStatus::Created {
        let order = state.plan.account.write_regions();
        log.info(&format!("The write region is {}", order.join(", then ")));
    }
    let Some(change) = state.change.clone() else { return Ok(policy) };
    bootstrap::update_policy(output, state, &change).await?;
    let leaving = state.plan.members.iter().map(|m| m.name.clone());
    for name in leaving.filter(|name| state.is_leaving(name)).collect::<Vec<_>>() {
        leave(output, state, &name).await.with_context(|| format!("failed to remove {name}"))?;
        *state = state.without(&name);
        files::write(output, state, None)?;
        log.info(&format!("{name} has left"));
    }
    *state = state.finish_change();
    files::write(output, state, None)?;
    launch::load_topology(output, state).await?;
    Ok(policy)
}

async fn list(output: &ClusterDir, state: &State) -> anyhow::Result<Vec<Member>> {
    let call = output.try_members(state, async |channel| {
        let request = MemberListRequest { linearizable: true };
        Ok(ClusterClient::new(channel).member_list(request).await?.into_inner().members)
    });
    call.await
}

/// Finds a member by peer URL, because a new member has no name yet.
async fn find(output: &ClusterDir, state: &State, url: &str) -> anyhow::Result<Option<Member>> {
    let mut members = list(output, state).await?.into_iter();
    Ok(members.find(|member| member.peer_ur_ls.iter().any(|peer| peer == url)))
}

/// Retries `op` for up to `limit`. Authentication errors are not retried.
async fn retry<T>(limit: Duration, op: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        match op().await {
            Ok(value) => return Ok(value),
            Err(error) => {
                let is_fatal = error.downcast_ref::<Status>().is_some_and(is_auth_error);
                if is_fatal || Instant::now() >= deadline {
                    return Err(error);
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Adds a member, first as a learner so that it counts towards quorum only once it has caught up.
async fn join(output: &ClusterDir, state: &mut State, name: &str) -> anyhow::Result<()> {
    let i = state.plan.position(name).context("no member")?;
    let url = state.peer_url(i);
    // A witness has no data to catch up on, so it joins as a voter.
    let is_learner = state.plan.members[i].role != Role::Witness;
    let try_add = async || add(output, state, name, (url.as_str(), is_learner)).await;
    retry(CHANGE_TIMEOUT, try_add).await?;
    let mut child = match output.running(name)? {
        Some(_) => None,
        None => {
            state.ports.check(&state.plan, Some(i))?;
            launch::start(output, state, name)?
        }
    };
    let member = &state.plan.members[i];
    let catch_up = async || {
        if member.role != Role::Read {
            promote(output, state, &url).await?;
        }
        if member.role != Role::Witness {
            launch::test_write(output, &state.client_url(i), &member.region).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = retry(CATCH_UP_TIMEOUT, catch_up) => result?,
        exit = wait_exit(output, name, child.as_mut()) => return Err(exit?),
    }
    state.joining.retain(|joining| joining != name);
    files::write(output, state, None)
}

/// Promotes a learner. Fails until it has caught up.
async fn promote(output: &ClusterDir, state: &State, url: &str) -> anyhow::Result<()> {
    let member = find(output, state, url).await?.context("member was removed")?;
    ensure!(!member.name.is_empty(), "member has not published its name yet");
    if member.is_learner {
        let call = output.try_members(state, async |channel| {
            let request = MemberPromoteRequest { id: member.id };
            Ok(ClusterClient::new(channel).member_promote(request).await?)
        });
        call.await?;
    }
    Ok(())
}

async fn add(
    output: &ClusterDir,
    state: &State,
    name: &str,
    (url, is_learner): (&str, bool),
) -> anyhow::Result<()> {
    if find(output, state, url).await?.is_some() {
        return Ok(());
    }
    // Data left by an earlier member with this name would prevent startup.
    remove_all(&output.path(cluster_dir::DATA).join(name))?;
    let call = output.try_members(state, async |channel| {
        let request = MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner };
        Ok(ClusterClient::new(channel).member_add(request).await?)
    });
    call.await.map(drop)
}

/// Waits until a joining member's process exits, and returns an error with its last log message.
async fn wait_exit(
    output: &ClusterDir,
    name: &str,
    mut child: Option<&mut Child>,
) -> anyhow::Result<anyhow::Error> {
    loop {
        match &mut child {
            Some(child) => {
                if let Some(status) = child.try_wait()? {
                    return Ok(launch::early_exit_error(output, name, status));
                }
            }
            None => ensure!(output.running(name)?.is_some(), "member process exited"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Transfers leadership away from a member, removes it, stops its process and deletes its files.
async fn leave(output: &ClusterDir, state: &State, name: &str) -> anyhow::Result<()> {
    let i = state.plan.position(name).context("no member")?;
    let url = state.peer_url(i);
    // Best effort: a leader also transfers leadership when it is removed, as etcd always does.
    if state.plan.server.is_none() {
        let _ = bootstrap::place_leader(output, state).await;
    }
    let remove = async || {
        let Some(member) = find(output, state, &url).await? else { return Ok(()) };
        let call = output.try_members(state, async |channel| {
            let request = MemberRemoveRequest { id: member.id };
            Ok(ClusterClient::new(channel).member_remove(request).await?)
        });
        call.await.map(drop)
    };
    retry(CHANGE_TIMEOUT, remove).await?;
    stop_member(output, state, name)?;
    let certificate = certificates::peer(state.certificate(i));
    for file in [format!("{certificate}.crt"), format!("{certificate}.key")] {
        remove_all(&output.path(&file))?;
    }
    remove_all(&output.record(name))?;
    remove_all(&output.path(cluster_dir::DATA).join(name))
}

/// Removes a file or a directory tree, if it exists.
fn remove_all(path: &Path) -> anyhow::Result<()> {
    let result = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    orrery_fs::ignore_not_found(result).with_context(|| path.display().to_string())
}
