//! Writes the state, topology, endpoint and environment files in the cluster directory.

use serde::Serialize;

use super::{model::Model, plan::Role};
use crate::{
    cluster_dir::{
        API_MODEL, CONTROL, ENDPOINTS, ENVIRONMENT, Endpoint, Output, STATE, State, TOPOLOGY,
    },
    wan::topology::{Region, Relay, Seat, Topology},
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
pub(super) fn write(output: &Output, state: &State, model: Option<&Model>) -> anyhow::Result<()> {
    output.write_json(STATE, state)?;
    output.write_json(TOPOLOGY, &topology(state))?;
    output.write_json(ENDPOINTS, &endpoints(state))?;
    output.write(ENVIRONMENT, &environment(output))?;
    if let Some(model) = model {
        let goal = state.goal();
        let filled_in = model.filled_in(&goal.cluster, goal.api_servers(), &goal.account);
        // The model may contain passwords, although Orrery does not use them.
        output.write_secret_json(API_MODEL, &filled_in)?;
    }
    Ok(())
}

/// Returns the topology for the WAN emulator.
pub(super) fn topology(state: &State) -> Topology {
    let State { plan, ports, .. } = state;
    let local = |port: u16| (state.address(), port).into();
    let regions = plan.regions().into_iter().zip(&ports.proxies);
    let port_of = |member: &str| {
        let at = plan.members.iter().position(|seat| seat.name == member);
        at.map(|at| ports.members[at].client)
    };
    let relays = ports.relays.iter().filter_map(|relay| {
        let (region, member) = (relay.region.clone(), relay.member.clone());
        Some(Relay { region, port: port_of(&member)?, member, listen: local(relay.port) })
    });
    let seat = |seat: &super::plan::Seat| Seat {
        name: seat.name.clone(),
        region: seat.region.clone(),
        zone: seat.zone.clone(),
        // Containers are addressed by service name.
        host: if state.is_contained { seat.name.clone() } else { "127.0.0.1".to_owned() },
    };
    Topology {
        cluster: plan.cluster.clone(),
        control: CONTROL.into(),
        regions: regions.map(|(name, port)| Region { name, proxy: local(*port) }).collect(),
        members: plan.members.iter().map(seat).collect(),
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
    let members = members.filter(|(_, seat)| !state.is_joining(&seat.name));
    let members = members.map(|(at, seat)| MemberEndpoints {
        member: &seat.name,
        region: &seat.region,
        zone: &seat.zone,
        role: seat.role,
        client: state.client_url(at),
        peer: state.peer_url(at),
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
fn environment(output: &Output) -> String {
    let authority = output.path("ca.crt").display().to_string();
    format!(
        "# Environment for etcdctl; also pass --cert, --key and --endpoints.\nexport \
         ETCDCTL_CACERT={}\n",
        quoted(&authority)
    )
}

/// Quotes `text` as a single shell word.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_one_word_to_a_shell() {
        assert_eq!(quoted("/a b/c"), "'/a b/c'");
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
