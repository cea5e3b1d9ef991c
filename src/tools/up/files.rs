//! What `up` writes besides certificates and data.

use serde::Serialize;

use super::{model::Model, plan::Role};
use crate::{
    cluster_dir::{
        API_MODEL, CONTROL, ENDPOINTS, ENVIRONMENT, Endpoint, Output, STATE, State, TOPOLOGY,
    },
    wan::topology::{Region, Relay, Seat, Topology},
};

/// The name that an account in Cosmos DB would have had.
const ACCOUNT_SUFFIX: &str = "k8s";

/// `endpoints.json`: where clients in each region connect.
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
    /// An HTTP proxy that knows `NAME.REGION.CLUSTER.test`.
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

/// The state comes first: a directory that has it was made by `up`. A model makes `apimodel.json`,
/// which the cluster then keeps.
pub(super) fn write(output: &Output, state: &State, model: Option<&Model>) -> anyhow::Result<()> {
    output.write_json(STATE, state)?;
    output.write_json(TOPOLOGY, &topology(state))?;
    output.write_json(ENDPOINTS, &endpoints(state))?;
    output.write(ENVIRONMENT, &environment(output))?;
    if let Some(model) = model {
        let goal = state.goal();
        let filled_in = model.filled_in(&goal.cluster, goal.api_servers(), &goal.account);
        // It may have passwords that have no meaning here.
        output.write_secret_json(API_MODEL, &filled_in)?;
    }
    Ok(())
}

/// What the network has to play.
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
        // A container is known by its service's name.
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

/// What the articles' lines of etcdctl leave out. Nothing else: etcdctl refuses a variable together
/// with its flag.
fn environment(output: &Output) -> String {
    let authority = output.path("ca.crt").display().to_string();
    format!(
        "# What etcdctl needs beside --cert, --key and --endpoints.\n\
         export ETCDCTL_CACERT={}\n",
        quoted(&authority)
    )
}

/// As one word of a shell.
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
