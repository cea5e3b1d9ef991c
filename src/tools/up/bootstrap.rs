//! Initializes a new cluster's region policy (regions and failover order) and moves the leader to
//! the write region.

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

/// Timeout for moving the leader to the write region. A freshly started cluster may need one or two
/// elections on a busy machine.
const PLACE_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks of the leader's region.
const PAUSE: Duration = Duration::from_millis(100);

/// The outcome of initializing the region policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Account {
    Founded,
    /// A policy already existed and was left unchanged.
    Kept,
    /// Authentication has been enabled, and this client cannot read the policy.
    Hidden,
    /// The members run another server (`--server`), which has no region policy.
    None,
}

/// Sets the initial region policy through the first member that accepts it.
///
/// # Errors
/// Fails with the last member's error if no member accepts it.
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
    found.await.context("failed to set the region policy")
}

/// Returns true if `status` shows that authentication has been enabled and this client lacks
/// permission.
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

/// Updates only the parts of the region policy that `change` modifies.
///
/// # Errors
/// Fails if the cluster rejects the update.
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
    told.await.context("failed to set the region policy").map(drop)
}

/// Transfers leadership to a remaining member in the write region, and returns that region.
/// Automatic placement would first wait until those members had been healthy for several seconds.
///
/// # Errors
/// Fails if the leader is not in the write region within `PLACE_TIMEOUT`.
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
                // The leader logs the reason for a failed transfer.
                let _ = hand_over(output, state, &shown, write).await;
            }
            sleep(PAUSE).await;
        }
    };
    let about = || format!("the leader was not in the write region within {PLACE_TIMEOUT:?}");
    timeout(PLACE_TIMEOUT, placed).await.with_context(about)
}

/// Returns `state` with the cluster's current region priorities, which operators may have changed.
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

/// Transfers leadership to a voter in `region`.
async fn hand_over(
    output: &Output,
    state: &State,
    shown: &RegionsShowResponse,
    region: &str,
) -> anyhow::Result<()> {
    let leader = shown.members.iter().find(|member| member.id == shown.leader);
    let leader = leader.context("no leader")?;
    let mut members = shown.members.iter();
    let can_lead = |it: &&RegionMember| {
        it.region == region && !it.is_learner && it.connected && !state.is_leaving(&it.name)
    };
    let target = members.find(can_lead);
    let request = MoveLeaderRequest { target_id: target.context("no eligible member")?.id };
    let endpoints = state.endpoints(&leader.region);
    let endpoint = endpoints.iter().find(|endpoint| endpoint.member == leader.name);
    let channel = output.connect(&endpoint.context("unknown leader")?.url).await?;
    MaintenanceClient::new(channel).move_leader(request).await?;
    Ok(())
}
