//! Writes the state, topology, endpoint and environment files in the cluster directory.

use serde::Serialize;

use super::{model::ApiModel, plan::Role};
use crate::{
    cluster_dir::{
        API_MODEL, CONTROL, ClusterDir, ENDPOINTS, ENVIRONMENT, Endpoint, STATE, State, TOPOLOGY,
    },
    wan::topology::{Member, Region, Relay, Topology},
};

/// Appended to the cluster name to form the equivalent Cosmos DB account name.
const ACCOUNT_SUFFIX: &str = "k8s";

/// `endpoints.json`: the client endpoints for each region.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Endpoints<'a> {
    cluster: &'a str,
    account: String,
    control: &'a str,
    regions: Vec<RegionEndpoints>,
    members: Vec<MemberEndpoints<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RegionEndpoints {
    region: String,
    /// An HTTP proxy that resolves `NAME.REGION.CLUSTER.test`.
    proxy: String,
    endpoints: Vec<Endpoint>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberEndpoints<'a> {
    member: &'a str,
    region: &'a str,
    zone: &'a str,
    role: Role,
    client: String,
    peer: String,
}

/// Writes all files. The state file goes first because it marks the directory as created by `up`.
/// `apimodel.json` is rewritten only if `model` is given.
pub(super) fn write(
    output: &ClusterDir,
    state: &State,
    model: Option<&ApiModel>,
) -> anyhow::Result<()> {
    output.write_json(STATE, state)?;
    output.write_json(TOPOLOGY, &topology(state))?;
    output.write_json(ENDPOINTS, &endpoints(state))?;
    output.write(ENVIRONMENT, &environment(output))?;
    if let Some(model) = model {
        let plan = state.target_plan();
        let document = model.with_defaults(&plan.cluster, plan.api_servers(), &plan.account);
        // The model may contain passwords, although Orrery does not use them.
        output.write_secret_json(API_MODEL, &document)?;
    }
    Ok(())
}

/// Returns the topology for the WAN emulator.
pub(super) fn topology(state: &State) -> Topology {
    let State { plan, ports, .. } = state;
    let local = |port: u16| (state.address(), port).into();
    let regions = plan.regions().into_iter().zip(&ports.proxies);
    let port_of = |member: &str| plan.position(member).map(|i| ports.members[i].client);
    let relays = ports.relays.iter().filter_map(|relay| {
        let (region, member) = (relay.region.clone(), relay.member.clone());
        Some(Relay { region, port: port_of(&member)?, member, listen: local(relay.port) })
    });
    let member = |member: &super::plan::MemberSpec| Member {
        name: member.name.clone(),
        region: member.region.clone(),
        zone: member.zone.clone(),
        // Containers are addressed by service name.
        host: if state.is_contained { member.name.clone() } else { "127.0.0.1".to_owned() },
    };
    Topology {
        cluster: plan.cluster.clone(),
        control: CONTROL.into(),
        regions: regions.map(|(name, port)| Region { name, proxy: local(*port) }).collect(),
        members: plan.members.iter().map(member).collect(),
        relays: relays.collect(),
        matrix: plan.matrix.clone(),
    }
}

fn endpoints(state: &State) -> Endpoints<'_> {
    let State { plan, ports, .. } = state;
    let regions = plan.regions().into_iter().zip(&ports.proxies);
    let regions = regions.map(|(region, proxy)| RegionEndpoints {
        proxy: format!("http://127.0.0.1:{proxy}"),
        endpoints: state.endpoints(&region),
        region,
    });
    let members = plan.members.iter().enumerate();
    let members = members.filter(|(_, member)| !state.is_joining(&member.name));
    let members = members.map(|(i, member)| MemberEndpoints {
        member: &member.name,
        region: &member.region,
        zone: &member.zone,
        role: member.role,
        client: state.client_url(i),
        peer: state.peer_url(i),
    });
    Endpoints {
        cluster: &plan.cluster,
        account: format!("{}{ACCOUNT_SUFFIX}", plan.cluster),
        control: CONTROL,
        regions: regions.collect(),
        members: members.collect(),
    }
}

/// Renders the environment file. It sets only the option that the etcdctl commands in the
/// aks-engine articles omit, because etcdctl rejects an environment variable combined with its
/// flag.
fn environment(output: &ClusterDir) -> String {
    format!(
        "# Environment for etcdctl; also pass --cert, --key and --endpoints.\nexport \
         ETCDCTL_CACERT={}\n",
        orrery_types::shell::quote(output.path("ca.crt"))
    )
}
