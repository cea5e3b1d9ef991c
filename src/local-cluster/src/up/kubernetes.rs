//! `orrery up --kubernetes`: runs a Kubernetes control plane on the cluster, with nodes simulated
//! by kwok.
//!
//! Masters (aks-engine's term for API server hosts) are spread over the regions in priority order.
//! Each component talks only to its master's API server, which talks only to members in the same
//! region. Control plane traffic therefore never crosses regions, and a master fails together with
//! its region.

mod arguments;
mod binaries;
mod files;
mod pools;
mod start;

use std::{path::Path, time::Duration};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use self::{
    binaries::{Binaries, Binary},
    pools::Pool,
};
pub(crate) use self::{files::remove, start::start_missing};
use super::{
    Arguments,
    log::Log,
    plan::{self, MemberSpec, Plan},
    ports,
};
use crate::{
    cluster_dir::{API_MODEL, ClusterDir, STATE, State, stop},
    down,
    wan::fault::{Locality, Selector},
};

/// Replicas of the controller manager, scheduler and kwok: one active, one standby.
const CONTROLLERS: usize = 2;

/// Maximum number of API servers. More are not useful on one machine.
const MASTERS_MAX: u64 = 15;

/// Grace period for stopping a component.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The control plane's layout, persisted in the state file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ControlPlane {
    programs: Binaries,
    masters: Vec<Master>,
    pools: Vec<Pool>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Master {
    /// `REGION-N`.
    name: String,
    region: String,
    zone: String,
    /// The API server's port.
    port: u16,
}

/// A control plane process on one master.
#[derive(Clone, Copy, Debug)]
struct Component<'a> {
    binary: Binary,
    master: &'a Master,
}

impl Master {
    fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    fn locality(&self) -> Locality {
        Locality { region: self.region.clone(), zone: Some(self.zone.clone()), member: None }
    }
}

impl Component<'_> {
    /// Returns the process name.
    fn name(&self) -> String {
        format!("{}-{}", self.binary.name(), self.master.name)
    }
}

impl ControlPlane {
    fn components(&self) -> impl Iterator<Item = Component<'_>> {
        let servers = self.masters.iter();
        let servers = servers.map(|master| Component { binary: Binary::ApiServer, master });
        let controllers = self.masters.iter().take(CONTROLLERS).flat_map(|master| {
            Binary::CONTROLLERS.into_iter().map(move |binary| Component { binary, master })
        });
        servers.chain(controllers)
    }

    /// Returns the API server ports.
    pub(super) fn ports(&self) -> impl Iterator<Item = u16> {
        self.masters.iter().map(|master| master.port)
    }

    pub(crate) fn processes(&self) -> Vec<String> {
        self.components().map(|component| component.name()).collect()
    }

    /// Returns the names of the processes located in `part` of the network.
    pub(crate) fn processes_in(&self, part: &Selector) -> Vec<String> {
        let inside = self.components().filter(|c| part.matches(&c.master.locality()));
        inside.map(|component| component.name()).collect()
    }

    pub(crate) fn kubectl(&self) -> &Path {
        self.programs.path(Binary::Kubectl)
    }

    /// Checks that the ports of stopped API servers are free.
    fn check_ports(&self, output: &ClusterDir) -> anyhow::Result<()> {
        let servers = self.components().filter(|c| c.binary == Binary::ApiServer);
        for component in servers {
            if output.running(&component.name())?.is_none() {
                let Master { port, region, .. } = component.master;
                let context = || format!("port {port} for the API server of {region}");
                ports::wait_free(*port).with_context(context)?;
            }
        }
        Ok(())
    }
}

/// Control plane settings, validated before the cluster is started.
pub(super) struct ControlPlaneSpec {
    programs: Binaries,
    pools: Vec<Pool>,
    port: Option<u16>,
    /// This run creates the cluster, and removes it again if the control plane fails.
    is_new: bool,
}

/// Validates the control plane settings. Returns `None` if no control plane exists or is requested.
///
/// # Errors
/// Fails if binaries are missing or the API model is invalid. Nothing has been started or written
/// at that point.
pub(super) fn prepare(
    arguments: &Arguments,
    output: &ClusterDir,
    log: &Log,
) -> anyhow::Result<Option<ControlPlaneSpec>> {
    let state = output.state()?;
    ensure!(
        !arguments.kubernetes || !state.as_ref().is_some_and(|state| state.is_contained),
        "--kubernetes is not supported: the cluster in {} runs in containers",
        output.dir().display()
    );
    let (is_new, port) = (state.is_none(), arguments.port);
    let dir = arguments.kubernetes_programs.as_deref();
    let model = arguments.api_model.as_deref().map(plan::read);
    if let Some(ControlPlane { programs, pools, .. }) = state.and_then(|state| state.kubernetes) {
        // An unreadable API model is reported elsewhere.
        if let Some(Ok(model)) = model
            && pools::are_defined(&model.document)
        {
            ensure!(
                pools::parse(&model.document, &Log::silent()).context("apimodel")? == pools,
                "cannot change agentPoolProfiles of an existing control plane; run orrery down \
                 first, or use another --output"
            );
        }
        let can_reuse = dir.is_none() && programs.all_exist();
        let programs = if can_reuse { programs } else { Binaries::find(dir)? };
        return Ok(Some(ControlPlaneSpec { programs, pools, port, is_new }));
    }
    if !arguments.kubernetes {
        // An unreadable API model is reported elsewhere.
        if model.is_some_and(|m| m.is_ok_and(|m| pools::are_defined(&m.document))) {
            log.warn("apimodel: agentPoolProfiles is ignored without --kubernetes");
        }
        return Ok(None);
    }
    let programs = Binaries::find(dir)?;
    let model = model.transpose()?;
    let servers = model.as_ref().and_then(|model| model.api_servers).unwrap_or_default();
    ensure!(
        servers <= MASTERS_MAX,
        "masterProfile.count: {servers} exceeds the limit of {MASTERS_MAX} API servers"
    );
    let document = match model {
        Some(model) => Some(model.document),
        None => output.read_json(API_MODEL)?,
    };
    let pools = pools::parse(&document.unwrap_or_default(), log).context("apimodel")?;
    Ok(Some(ControlPlaneSpec { programs, pools, port, is_new }))
}

impl ControlPlaneSpec {
    /// Starts the missing components on a running cluster, and waits until all nodes are Ready.
    pub(super) fn up(self, output: &ClusterDir, state: State, log: &Log) -> anyhow::Result<State> {
        let is_new = self.is_new;
        let result = self.start(output, state, log);
        if result.is_err() && is_new {
            // Clean up a cluster that never fully started.
            let _ = down::down(output, false);
        }
        result
    }

    fn start(self, output: &ClusterDir, mut state: State, log: &Log) -> anyhow::Result<State> {
        let _lock = output.lock()?;
        let before = state.clone();
        let plane = self.plane(&before)?;
        state.kubernetes = Some(plane.clone());
        plane.check_ports(output)?;
        if let Some(before) = &before.kubernetes {
            let remaining = plane.processes();
            let removed = before.processes().into_iter().filter(|name| !remaining.contains(name));
            stop_processes(output, removed, STOP_TIMEOUT)?;
            files::remove_stale(output, before, &plane)?;
        }
        output.write_json(STATE, &state)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(start::start(output, &state, &plane, log));
        if result.is_err() && before.kubernetes.is_none() {
            // Clean up a control plane that never came up.
            let _ = remove(output, &state);
            output.write_json(STATE, &before)?;
        }
        result.map(|()| state)
    }

    /// Lays out the control plane. Existing masters keep their ports.
    fn plane(self, state: &State) -> anyhow::Result<ControlPlane> {
        let mut masters = masters(&state.plan);
        let existing = state.kubernetes.iter().flat_map(|plane| &plane.masters);
        let mut free = state.allocate_ports(masters.len(), self.port)?.into_iter();
        for master in &mut masters {
            let port = existing.clone().find(|m| m.name == master.name).map(|m| m.port);
            master.port = port.or_else(|| free.next()).unwrap_or_default();
        }
        Ok(ControlPlane { programs: self.programs, masters, pools: self.pools })
    }
}

/// Stops all components. Returns how many were running, and how many of those had to be killed.
pub(crate) fn stop_all(
    output: &ClusterDir,
    state: &State,
    timeout: Duration,
) -> anyhow::Result<(usize, usize)> {
    let names = state.kubernetes.as_ref().map(ControlPlane::processes).unwrap_or_default();
    stop_processes(output, names, timeout)
}

fn stop_processes(
    output: &ClusterDir,
    names: impl IntoIterator<Item = String>,
    timeout: Duration,
) -> anyhow::Result<(usize, usize)> {
    let running = output.all_running(names)?;
    Ok((running.len(), stop(&running, timeout)))
}

/// Assigns masters round-robin to regions, and within a region to the zones of its members.
fn masters(plan: &Plan) -> Vec<Master> {
    let members = |region: &String| -> Vec<&MemberSpec> {
        plan.members.iter().filter(|member| member.region == *region).collect()
    };
    let regions: Vec<Vec<&MemberSpec>> = plan.serving_regions().iter().map(members).collect();
    let count = regions.len().max(1);
    let master = |i: usize| {
        let (members, number) = (regions.get(i % count)?, i / count);
        let member = members.get(number % members.len().max(1))?;
        let (region, zone) = (member.region.clone(), member.zone.clone());
        Some(Master { name: format!("{region}-{number}"), region, zone, port: 0 })
    };
    (0..plan.api_servers().min(MASTERS_MAX) as usize).filter_map(master).collect()
}

/// Returns the `kubectl` command from the aks-engine articles, for the "Next steps" output.
pub(super) fn next_step(dir: &Path, state: &State) -> String {
    let first = state.kubernetes.as_ref().and_then(|plane| Some((plane, plane.masters.first()?)));
    let Some((plane, master)) = first else { return String::new() };
    let (file, kubectl) = (dir.join(files::kubeconfig(&master.region)), plane.programs.kubectl());
    format!(
        "KUBECONFIG={} {} get nodes\n  ",
        orrery_types::shell::quote(file),
        orrery_types::shell::quote(kubectl)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(arguments: &str, api_servers: Option<u64>, expected: &[(&str, &str)]) {
        let plan = Plan::from_flags(arguments, None).unwrap();
        let masters = masters(&Plan { api_servers, ..plan });
        let actual: Vec<_> = masters.iter().map(|m| (m.name.as_str(), m.zone.as_str())).collect();
        assert_eq!(actual, expected);
    }

    #[test]
    fn spreads_api_servers_over_regions_and_zones() {
        check("", Some(1), &[("eastus-0", "1")]);
        let three = [("eastus-0", "1"), ("westeurope-0", "1"), ("japaneast-0", "1")];
        check("", Some(3), &three);
        check("", None, &three);
        let five = [&three[..], &[("eastus-1", "1"), ("westeurope-1", "1")]].concat();
        check("", Some(5), &five);
        let zones = [("eastus-0", "1"), ("eastus-1", "2"), ("eastus-2", "3"), ("eastus-3", "1")];
        check("--regions eastus", Some(4), &zones);
        // A witness serves no clients, so its region gets no API server.
        let witness = "--regions eastus,westeurope --witness uksouth";
        check(witness, None, &[("eastus-0", "1"), ("westeurope-0", "1")]);
    }

    #[test]
    fn selects_processes_by_location() {
        let masters = ["eastus", "westeurope", "japaneast"].map(|region| Master {
            name: format!("{region}-0"),
            region: region.to_owned(),
            zone: "1".to_owned(),
            port: 1,
        });
        let programs = serde_json::from_str("{}").unwrap();
        let plane = ControlPlane { programs, masters: masters.to_vec(), pools: Vec::new() };
        let all = ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kwok"];
        let east = all.map(|name| format!("{name}-eastus-0"));
        assert_eq!(plane.processes_in(&Selector::Region("eastus".to_owned())), east);
        assert_eq!(plane.processes_in(&Selector::Zone("eastus/1".to_owned())), east);
        assert_eq!(plane.processes_in(&Selector::Zone("eastus/2".to_owned())), [""; 0]);
        assert_eq!(plane.processes_in(&Selector::Member("eastus-0".to_owned())), [""; 0]);
        let japan = plane.processes_in(&Selector::Region("japaneast".to_owned()));
        assert_eq!(japan, ["kube-apiserver-japaneast-0"]);
        assert_eq!(plane.processes().len(), 9);
    }
}
