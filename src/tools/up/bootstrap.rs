//! Telling a new cluster its account: which regions there are, and in which order they lead; and
//! seeing to it that the leader is where the account wants it.

use std::time::Duration;

use anyhow::Context;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, transport::Channel};

use super::{account::Account as Planned, change::Change};
use crate::cluster_dir::{Output, State};
use base::proto::{
    etcdserverpb::{MoveLeaderRequest, maintenance_client::MaintenanceClient},
    region::{
        Account as Shared, Location, RegionMember, RegionsConfigureRequest, RegionsShowRequest,
        RegionsShowResponse, regions_client::RegionsClient,
    },
};

/// How long the leader may take to reach the write region. What has just started needs an election
/// or two, on a machine with much else to do.
const PLACE_TIMEOUT: Duration = Duration::from_secs(30);

/// Between two looks where the leader is.
const PAUSE: Duration = Duration::from_millis(100);

/// How the cluster's own account relates to the plan's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Account {
    Founded,
    /// There was one: what has been changed since stays.
    Kept,
    /// Users have been made since, and this client may not look.
    Hidden,
    /// Members of another server have none.
    None,
}

/// Tells the cluster its account, through the first member that takes it.
///
/// # Errors
/// None did; the last one's reason is told.
pub(super) async fn found(output: &Output, state: &State) -> anyhow::Result<Account> {
    if state.plan.server.is_some() {
        return Ok(Account::None);
    }
    let found = output.by_any(state, async |channel| {
        let mut client = RegionsClient::new(channel);
        match client.show(RegionsShowRequest {}).await {
            Ok(shown) if shown.get_ref().account.is_some() => return Ok(Account::Kept),
            Ok(_) => {}
            Err(status) if is_for_users(&status) => return Ok(Account::Hidden),
            Err(status) => return Err(status.into()),
        }
        let account = &state.plan.account;
        client.configure(as_asked(account, true, true)).await?;
        Ok(Account::Founded)
    });
    found.await.context("cannot tell the cluster its account")
}

/// Whether authentication has been enabled since, so that others than this client decide.
pub(super) fn is_for_users(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument)
}

fn as_asked(account: &Planned, locations: bool, failover: bool) -> RegionsConfigureRequest {
    let location = |location: &super::account::Location| Location {
        location_name: location.location_name.clone(),
        failover_priority: location.failover_priority,
        offline: false,
    };
    let locations = account.locations.iter().filter(|_| locations).map(location);
    RegionsConfigureRequest {
        locations: locations.collect(),
        enable_automatic_failover: failover.then_some(account.enable_automatic_failover),
        failback: None,
    }
}

/// Tells the cluster what a change of its plan says of the account, and nothing else.
///
/// # Errors
/// It does not take that.
pub(super) async fn follow(output: &Output, state: &State, change: &Change) -> anyhow::Result<()> {
    let (before, after) = (&state.plan.account, &change.plan.account);
    let failover = before.enable_automatic_failover != after.enable_automatic_failover;
    let request = as_asked(after, change.moves_locations, failover);
    if request == RegionsConfigureRequest::default() || state.plan.server.is_some() {
        return Ok(());
    }
    let told = output.by_any(state, async |channel| {
        Ok(RegionsClient::new(channel).configure(request.clone()).await?)
    });
    told.await.context("cannot tell the cluster its account").map(drop)
}

/// Brings the leader to the write region, to a member that stays, and returns that region. By
/// itself it would go there only once it has seen the members there in good health for some
/// seconds.
///
/// # Errors
/// It is not there in time.
pub(super) async fn place(output: &Output, state: &State) -> anyhow::Result<String> {
    let placed = async {
        loop {
            let shown = output.by_any(state, show).await;
            if let Ok(shown) = shown {
                let write = shown.account.as_ref().map_or("", write_region);
                let leader = shown.members.iter().find(|member| member.id == shown.leader);
                if leader.is_some_and(|it| it.region == write && !state.is_leaving(&it.name)) {
                    return write.to_owned();
                }
                // The leader itself says what is in the way, in its log.
                let _ = hand_over(output, state, &shown, write).await;
            }
            sleep(PAUSE).await;
        }
    };
    let about = || format!("the leader was not in the write region within {PLACE_TIMEOUT:?}");
    timeout(PLACE_TIMEOUT, placed).await.with_context(about)
}

/// The state with the priorities that regions have now: people may have changed them since.
pub(crate) async fn as_it_leads(output: &Output, state: State) -> State {
    let shown = match state.plan.server {
        None => output.by_any(&state, show).await.ok(),
        Some(_) => None,
    };
    let Some(account) = shown.and_then(|shown| shown.account) else { return state };
    let location = |location: Location| super::account::Location {
        location_name: location.location_name,
        failover_priority: location.failover_priority,
    };
    let mut state = state;
    state.plan.account.locations = account.locations.into_iter().map(location).collect();
    state
}

async fn show(channel: Channel) -> anyhow::Result<RegionsShowResponse> {
    Ok(RegionsClient::new(channel).show(RegionsShowRequest {}).await?.into_inner())
}

fn write_region(account: &Shared) -> &str {
    let online = account.locations.iter().find(|location| !location.offline);
    online.map_or("", |location| &location.location_name)
}

/// Tells the leader to hand over to a voter of this region.
async fn hand_over(
    output: &Output,
    state: &State,
    shown: &RegionsShowResponse,
    region: &str,
) -> anyhow::Result<()> {
    let leader = shown.members.iter().find(|member| member.id == shown.leader);
    let leader = leader.context("there is no leader")?;
    let mut members = shown.members.iter();
    let can_lead = |it: &&RegionMember| {
        it.region == region && !it.is_learner && it.connected && !state.is_leaving(&it.name)
    };
    let target = members.find(can_lead);
    let request = MoveLeaderRequest { target_id: target.context("no member is there")?.id };
    let endpoints = state.endpoints(&leader.region);
    let endpoint = endpoints.iter().find(|endpoint| endpoint.member == leader.name);
    let channel = output.connect(&endpoint.context("it is not ours")?.url).await?;
    MaintenanceClient::new(channel).move_leader(request).await?;
    Ok(())
}
