//! Members that come and go while the cluster serves: one at a time, and in steps that another run
//! can take up when one is left half done.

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

/// How long the cluster may refuse to add or remove a member. It wants to have seen its members
/// connected for five seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a new member may take to get all data, which may cross an ocean, and to serve.
const ARRIVE_TIMEOUT: Duration = Duration::from_secs(600);

/// Longer than a member takes to say whether it has a leader.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than a member that was removed takes to end.
const END_TIMEOUT: Duration = Duration::from_secs(30);

const PAUSE: Duration = Duration::from_millis(200);

/// The members that were given up when another one was told to go on without them. They have to
/// join anew.
pub(super) fn given_up(output: &Output, state: &State) -> Vec<String> {
    let names = state.plan.members.iter().map(|seat| seat.name.clone());
    let data = output.path(cluster_dir::DATA);
    let (names, dirs): (Vec<_>, Vec<_>) = names.map(|name| (name.clone(), data.join(name))).unzip();
    let given_up = data_dir::given_up(&dirs);
    names.into_iter().zip(given_up).filter_map(|(name, is_it)| is_it.then_some(name)).collect()
}

/// Makes room for a member's new data; the old data stay next to it. Returns where, if it had any.
/// One that was only cut off still runs, and is stopped.
pub(super) fn set_aside(
    output: &Output,
    state: &State,
    name: &str,
) -> anyhow::Result<Option<PathBuf>> {
    if let Some(instance) = output.running(name)? {
        stop(&[instance], END_TIMEOUT);
    }
    if state.is_contained {
        // It would start again as it was.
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

/// Refuses a change that would leave members without a majority.
///
/// # Errors
/// Says which are missing.
pub(super) async fn check_majority(output: &Output, state: &State) -> anyhow::Result<()> {
    let members = list(output, state).await.context("cannot list the cluster's members")?;
    let voters = members.iter().filter(|member| !member.is_learner);
    let asking = voters.map(|member| async {
        let at = state.plan.members.iter().position(|seat| seat.name == member.name);
        // Nothing is known here of members that were added by other means.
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

/// Returns when the member has a leader: it has none for a moment between two, and for good when it
/// is cut off from the others.
async fn is_led(output: &Output, url: &str) -> anyhow::Result<()> {
    let mut client = MaintenanceClient::new(output.connect(url).await?);
    while client.status(StatusRequest {}).await?.into_inner().leader == 0 {
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Changes the cluster as planned: new members join, the account follows, members that are no
/// longer wanted leave. The state says how far it has come, at each step.
///
/// # Errors
/// The change stops there, and another run goes on with it.
pub(super) async fn settle(
    output: &Output,
    state: &mut State,
    log: &Log,
) -> anyhow::Result<Account> {
    for name in state.joining.clone() {
        if !state.is_leaving(&name) {
            join(output, state, &name).await.with_context(|| format!("{name} can't join"))?;
            log.info(&format!("{name} has joined"));
        }
    }
    // Refused until members in all regions that it names have said where they are.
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
        leave(output, state, &name).await.with_context(|| format!("{name} can't leave"))?;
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

/// The member with this peer URL; a new one has no name yet.
async fn find(output: &Output, state: &State, url: &str) -> anyhow::Result<Option<Member>> {
    let mut members = list(output, state).await?.into_iter();
    Ok(members.find(|member| member.peer_ur_ls.iter().any(|own| own == url)))
}

/// Tries again what the cluster may refuse for a while.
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

/// As a learner first: it counts for quorums only once it has all data.
async fn join(output: &Output, state: &mut State, name: &str) -> anyhow::Result<()> {
    let at = state.plan.members.iter().position(|seat| seat.name == name).context("no member")?;
    let url = state.peer_url(at);
    // A witness has no data to wait for: it is a voter from the beginning.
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

/// Refused until the member has all data.
async fn promote(output: &Output, state: &State, url: &str) -> anyhow::Result<()> {
    let member = find(output, state, url).await?.context("it has been removed")?;
    ensure!(!member.name.is_empty(), "it has not published its name yet");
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
    // What another member of that name has left would keep this one from starting.
    remove_all(&output.path(cluster_dir::DATA).join(name))?;
    let added = output.by_any(state, async |channel| {
        let request = MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner };
        Ok(ClusterClient::new(channel).member_add(request).await?)
    });
    added.await.map(drop)
}

/// Returns when the process of a member that is to join has ended, with what it said.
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
            None => ensure!(output.running(name)?.is_some(), "its process has ended"),
        }
        sleep(PAUSE).await;
    }
}

/// Leadership first, then the membership, then the process, then all that it had.
async fn leave(output: &Output, state: &State, name: &str) -> anyhow::Result<()> {
    let at = state.plan.members.iter().position(|seat| seat.name == name).context("no member")?;
    let url = state.peer_url(at);
    // If it leads all the same, it hands over when it is removed, as an etcd always does.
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

/// A file, or a directory with all that is in it; it may be gone already.
fn remove_all(path: &Path) -> anyhow::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| path.display().to_string())
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
