//! Initializes a new cluster's region policy (regions and failover order) and moves the leader to
//! the write region.

use std::time::Duration;

use anyhow::Context;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, transport::Channel};

use super::{account::Account, change::Change};
use crate::cluster_dir::{ClusterDir, State};
use orrery_proto::{
    etcdserverpb::{MoveLeaderRequest, maintenance_client::MaintenanceClient},
    region::{
        Account as PolicyProto, Location, RegionMember, RegionsConfigureRequest,
        RegionsShowRequest, RegionsShowResponse, regions_client::RegionsClient,
    },
};

/// Timeout for moving the leader to the write region. A freshly started cluster may need one or two
/// elections on a busy machine.
const PLACE_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks of the leader's region.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The outcome of initializing the region policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PolicyStatus {
    Created,
    /// A policy already existed and was left unchanged.
    Existing,
    /// Authentication has been enabled, and this client cannot read the policy.
    Denied,
    /// The members run another server (`--server`), which has no region policy.
    Unsupported,
}

/// Sets the initial region policy through the first member that accepts it.
///
/// # Errors
/// Fails with the last member's error if no member accepts it.
pub(super) async fn init_policy(
    output: &ClusterDir,
    state: &State,
) -> anyhow::Result<PolicyStatus> {
    if state.plan.server.is_some() {
        return Ok(PolicyStatus::Unsupported);
    }
    let result = output.try_members(state, async |channel| {
        let mut client = RegionsClient::new(channel);
        match client.show(RegionsShowRequest {}).await {
            Ok(resp) if resp.get_ref().account.is_some() => return Ok(PolicyStatus::Existing),
            Ok(_) => {}
            Err(status) if is_auth_error(&status) => return Ok(PolicyStatus::Denied),
            Err(status) => return Err(status.into()),
        }
        let account = &state.plan.account;
        client.configure(configure_request(account, true, true)).await?;
        Ok(PolicyStatus::Created)
    });
    result.await.context("failed to set the region policy")
}

/// Returns true if `status` shows that authentication has been enabled and this client lacks
/// permission.
pub(super) fn is_auth_error(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument)
}

fn configure_request(
    account: &Account,
    locations: bool,
    failover: bool,
) -> RegionsConfigureRequest {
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
pub(super) async fn update_policy(
    output: &ClusterDir,
    state: &State,
    change: &Change,
) -> anyhow::Result<()> {
    let (before, after) = (&state.plan.account, &change.plan.account);
    let failover = before.enable_automatic_failover != after.enable_automatic_failover;
    let request = configure_request(after, change.moves_locations, failover);
    if request == RegionsConfigureRequest::default() || state.plan.server.is_some() {
        return Ok(());
    }
    let result = output.try_members(state, async |channel| {
        Ok(RegionsClient::new(channel).configure(request.clone()).await?)
    });
    result.await.context("failed to set the region policy").map(drop)
}

/// Transfers leadership to a remaining member in the write region, and returns that region.
/// Automatic placement would first wait until those members had been healthy for several seconds.
///
/// # Errors
/// Fails if the leader is not in the write region within `PLACE_TIMEOUT`.
pub(super) async fn place_leader(output: &ClusterDir, state: &State) -> anyhow::Result<String> {
    let placement = async {
        loop {
            if let Ok(resp) = output.try_members(state, show).await {
                let write = resp.account.as_ref().map_or("", write_region);
                let leader = resp.members.iter().find(|member| member.id == resp.leader);
                if leader.is_some_and(|m| m.region == write && !state.is_leaving(&m.name)) {
                    return write.to_owned();
                }
                // The leader logs the reason for a failed transfer.
                let _ = transfer_leader(output, state, &resp, write).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let context = || format!("the leader was not in the write region within {PLACE_TIMEOUT:?}");
    timeout(PLACE_TIMEOUT, placement).await.with_context(context)
}

/// Returns `state` with the cluster's current region priorities, which operators may have changed.
pub(crate) async fn refresh_priorities(output: &ClusterDir, mut state: State) -> State {
    let resp = match state.plan.server {
        None => output.try_members(&state, show).await.ok(),
        Some(_) => None,
    };
    let Some(policy) = resp.and_then(|resp| resp.account) else { return state };
    let location = |location: Location| super::account::Location {
        location_name: location.location_name,
        failover_priority: location.failover_priority,
    };
    state.plan.account.locations = policy.locations.into_iter().map(location).collect();
    state
}

async fn show(channel: Channel) -> anyhow::Result<RegionsShowResponse> {
    Ok(RegionsClient::new(channel).show(RegionsShowRequest {}).await?.into_inner())
}

fn write_region(policy: &PolicyProto) -> &str {
    let online = policy.locations.iter().find(|location| !location.offline);
    online.map_or("", |location| &location.location_name)
}

/// Transfers leadership to a voter in `region`.
async fn transfer_leader(
    output: &ClusterDir,
    state: &State,
    resp: &RegionsShowResponse,
    region: &str,
) -> anyhow::Result<()> {
    let leader = resp.members.iter().find(|member| member.id == resp.leader);
    let leader = leader.context("no leader")?;
    let can_lead = |m: &&RegionMember| {
        m.region == region && !m.is_learner && m.connected && !state.is_leaving(&m.name)
    };
    let target = resp.members.iter().find(can_lead);
    let request = MoveLeaderRequest { target_id: target.context("no eligible member")?.id };
    let endpoints = state.endpoints(&leader.region);
    let endpoint = endpoints.iter().find(|endpoint| endpoint.member == leader.name);
    let channel = output.connect(&endpoint.context("unknown leader")?.url).await?;
    MaintenanceClient::new(channel).move_leader(request).await?;
    Ok(())
}
