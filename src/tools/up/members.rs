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
    bootstrap::{self, Account, is_for_users},
    certificates,
    change::lost_majority,
    compose, files, launch,
    log::Log,
    plan::Role,
};
use crate::cluster_dir::{self, Output, State, engine, stop};
use base::{
    data_dir,
    proto::etcdserverpb::{
        Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
        StatusRequest, cluster_client::ClusterClient, maintenance_client::MaintenanceClient,
    },
};

/// Retry timeout for adding or removing a member. The cluster rejects changes until its members
/// have been connected for 5 s.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time allowed for a new member to catch up, possibly over the WAN, and serve requests.
const ARRIVE_TIMEOUT: Duration = Duration::from_secs(600);

/// Time allowed for a member to report a leader.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for a removed member to exit.
const END_TIMEOUT: Duration = Duration::from_secs(30);

const PAUSE: Duration = Duration::from_millis(200);

/// Returns the members that a forced recovery evicted. They must rejoin with empty data.
pub(super) fn given_up(output: &Output, state: &State) -> Vec<String> {
    let names = state.plan.members.iter().map(|seat| seat.name.clone());
    let data = output.path(cluster_dir::DATA);
    let (names, dirs): (Vec<_>, Vec<_>) = names.map(|name| (name.clone(), data.join(name))).unzip();
    let given_up = data_dir::given_up(&dirs);
    names.into_iter().zip(given_up).filter_map(|(name, is_it)| is_it.then_some(name)).collect()
}

/// Renames a member's data directory so that it can rejoin, and returns the new path if there was
/// data. Stops the member first, since it still runs if it was only partitioned.
pub(super) fn set_aside(
    output: &Output,
    state: &State,
    name: &str,
) -> anyhow::Result<Option<PathBuf>> {
    if let Some(instance) = output.running(name)? {
        stop(&[instance], END_TIMEOUT);
    }
    if state.is_contained {
        // The old container would restart with its old configuration.
        let _ = engine(["rm", "--force", &compose::container(state, name).container]);
    }
    let data = output.path(cluster_dir::DATA);
    let free = (1..).map(|number| data.join(format!("{name}.lost{number}")));
    let aside = free.into_iter().find(|path| !path.exists()).unwrap_or_default();
    match fs::rename(data.join(name), &aside) {
        Ok(()) => Ok(Some(aside)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| aside.display().to_string()),
    }
}

/// Rejects a change that would lose quorum.
///
/// # Errors
/// Fails with the names of the unreachable voters.
pub(super) async fn check_majority(output: &Output, state: &State) -> anyhow::Result<()> {
    let members = list(output, state).await.context("cannot list the cluster's members")?;
    let voters = members.iter().filter(|member| !member.is_learner);
    let asking = voters.map(|member| async {
        let at = state.plan.members.iter().position(|seat| seat.name == member.name);
        // Members added outside `orrery up` cannot be probed; assume they are live.
        let takes_part = match at {
            Some(at) => timeout(STATUS_TIMEOUT, is_led(output, &state.client_url(at))).await,
            None => Ok(Ok(())),
        };
        (member.name.clone(), matches!(takes_part, Ok(Ok(()))))
    });
    let voters = join_all(asking).await;
    match lost_majority(state, &voters) {
        Some(lost) => bail!("{lost}"),
        None => Ok(()),
    }
}

/// Waits until the member reports a leader. It has none briefly during an election, and
/// indefinitely while partitioned.
async fn is_led(output: &Output, url: &str) -> anyhow::Result<()> {
    let mut client = MaintenanceClient::new(output.connect(url).await?);
    while client.status(StatusRequest {}).await?.into_inner().leader == 0 {
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Applies the plan: adds new members, updates the region policy, then removes old members.
/// Progress is persisted after each step.
///
/// # Errors
/// Stops at the first failed step. The next run resumes from there.
pub(super) async fn settle(
    output: &Output,
    state: &mut State,
    log: &Log,
) -> anyhow::Result<Account> {
    for name in state.joining.clone() {
        if !state.is_leaving(&name) {
            join(output, state, &name).await.with_context(|| format!("failed to add {name}"))?;
            log.info(&format!("{name} has joined"));
        }
    }
    // The policy is rejected until a member in each of its regions has published its location.
    let telling = until_done(CHANGE_TIMEOUT, async || bootstrap::found(output, state).await);
    let account = telling.await?;
    if account == Account::Founded {
        let order = state.plan.account.write_regions();
        log.info(&format!("The write region is {}", order.join(", then ")));
    }
    let Some(change) = state.change.clone() else { return Ok(account) };
    bootstrap::follow(output, state, &change).await?;
    let leaving = state.plan.members.iter().map(|seat| seat.name.clone());
    for name in leaving.filter(|name| state.is_leaving(name)).collect::<Vec<_>>() {
        leave(output, state, &name).await.with_context(|| format!("failed to remove {name}"))?;
        *state = state.without(&name);
        files::write(output, state, None)?;
        log.info(&format!("{name} has left"));
    }
    *state = state.changed();
    files::write(output, state, None)?;
    launch::network_knows(output, state).await?;
    Ok(account)
}

async fn list(output: &Output, state: &State) -> anyhow::Result<Vec<Member>> {
    let asked = output.by_any(state, async |channel| {
        let request = MemberListRequest { linearizable: true };
        Ok(ClusterClient::new(channel).member_list(request).await?.into_inner().members)
    });
    asked.await
}

/// Finds a member by peer URL, because a new member has no name yet.
async fn find(output: &Output, state: &State, url: &str) -> anyhow::Result<Option<Member>> {
    let mut members = list(output, state).await?.into_iter();
    Ok(members.find(|member| member.peer_ur_ls.iter().any(|own| own == url)))
}

/// Retries `op` for up to `limit`. Authentication errors are not retried.
async fn until_done<T>(
    patience: Duration,
    work: impl AsyncFn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + patience;
    loop {
        match work().await {
            Ok(done) => return Ok(done),
            Err(error) => {
                let is_final = error.downcast_ref::<Status>().is_some_and(is_for_users);
                if is_final || Instant::now() >= deadline {
                    return Err(error);
                }
            }
        }
        sleep(PAUSE).await;
    }
}

/// Adds a member, first as a learner so that it counts towards quorum only once it has caught up.
async fn join(output: &Output, state: &mut State, name: &str) -> anyhow::Result<()> {
    let at = state.plan.members.iter().position(|seat| seat.name == name).context("no member")?;
    let url = state.peer_url(at);
    // A witness has no data to catch up on, so it joins as a voter.
    let is_learner = state.plan.members[at].role != Role::Witness;
    let adding = async || add(output, state, name, (url.as_str(), is_learner)).await;
    until_done(CHANGE_TIMEOUT, adding).await?;
    let mut child = match output.running(name)? {
        Some(_) => None,
        None => {
            state.ports.check(&state.plan, Some(at))?;
            launch::start(output, state, name)?
        }
    };
    let seat = &state.plan.members[at];
    let arrives = async || {
        if seat.role != Role::Read {
            promote(output, state, &url).await?;
        }
        if seat.role != Role::Witness {
            launch::write_through(output, &state.client_url(at), &seat.region).await?;
        }
        Ok(())
    };
    tokio::select! {
        arrived = until_done(ARRIVE_TIMEOUT, arrives) => arrived?,
        ended = ends(output, name, child.as_mut()) => return Err(ended?),
    }
    state.joining.retain(|joining| joining != name);
    files::write(output, state, None)
}

/// Promotes a learner. Fails until it has caught up.
async fn promote(output: &Output, state: &State, url: &str) -> anyhow::Result<()> {
    let member = find(output, state, url).await?.context("member was removed")?;
    ensure!(!member.name.is_empty(), "member has not published its name yet");
    if member.is_learner {
        let promoted = output.by_any(state, async |channel| {
            let request = MemberPromoteRequest { id: member.id };
            Ok(ClusterClient::new(channel).member_promote(request).await?)
        });
        promoted.await?;
    }
    Ok(())
}

async fn add(
    output: &Output,
    state: &State,
    name: &str,
    (url, is_learner): (&str, bool),
) -> anyhow::Result<()> {
    if find(output, state, url).await?.is_some() {
        return Ok(());
    }
    // Data left by an earlier member with this name would prevent startup.
    remove_all(&output.path(cluster_dir::DATA).join(name))?;
    let added = output.by_any(state, async |channel| {
        let request = MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner };
        Ok(ClusterClient::new(channel).member_add(request).await?)
    });
    added.await.map(drop)
}

/// Waits until a joining member's process exits, and returns an error with its last log message.
async fn ends(
    output: &Output,
    name: &str,
    mut child: Option<&mut Child>,
) -> anyhow::Result<anyhow::Error> {
    loop {
        match &mut child {
            Some(child) => {
                if let Some(status) = child.try_wait()? {
                    return Ok(launch::ended_early(output, name, status));
                }
            }
            None => ensure!(output.running(name)?.is_some(), "member process exited"),
        }
        sleep(PAUSE).await;
    }
}

/// Transfers leadership away from a member, removes it, stops its process and deletes its files.
async fn leave(output: &Output, state: &State, name: &str) -> anyhow::Result<()> {
    let at = state.plan.members.iter().position(|seat| seat.name == name).context("no member")?;
    let url = state.peer_url(at);
    // Best effort: a leader also transfers leadership when it is removed, as etcd always does.
    if state.plan.server.is_none() {
        let _ = bootstrap::place(output, state).await;
    }
    let remove = async || {
        let Some(member) = find(output, state, &url).await? else { return Ok(()) };
        let removed = output.by_any(state, async |channel| {
            let request = MemberRemoveRequest { id: member.id };
            Ok(ClusterClient::new(channel).member_remove(request).await?)
        });
        removed.await.map(drop)
    };
    until_done(CHANGE_TIMEOUT, remove).await?;
    if let Some(instance) = output.running(name)? {
        stop(&[instance], END_TIMEOUT);
    }
    if state.is_contained {
        let _ = engine(["rm", "--force", &compose::container(state, name).container]);
    }
    let certificate = certificates::peer(state.certificate(at));
    for file in [format!("{certificate}.crt"), format!("{certificate}.key")] {
        remove_all(&output.path(&file))?;
    }
    remove_all(&output.record(name))?;
    remove_all(&output.path(cluster_dir::DATA).join(name))
}

/// Removes a file or a directory tree, if it exists.
fn remove_all(path: &Path) -> anyhow::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| path.display().to_string())
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
