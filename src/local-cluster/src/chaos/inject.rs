//! Injects and reverts faults.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use tokio::{signal::unix::Signal as Signals, time::sleep};
use tonic::Code;

use super::{
    fault::{FaultPlan, Target},
    health::Members,
};
use crate::{
    cluster_dir::{self, CONTROL, ClusterDir, NETWORK, State},
    sla::journal::{self, Entry},
    up::{kubernetes, launch::Launcher, plan::Role},
    wan::{
        control::{self, Request, Response},
        fault::{ActiveFault, unix_ms},
    },
};
use orrery_fs::stall::{Stall, StallControl, SyncDelay};
use orrery_proto::{
    etcdserverpb::{MoveLeaderRequest, maintenance_client::MaintenanceClient},
    region::{RegionsFailoverRequest, regions_client::RegionsClient},
};

/// Time after a fault's planned end at which the simulated WAN or the member ends it on its own.
const LEASE_MARGIN: Duration = Duration::from_secs(10);

/// Maximum duration of a planned failover in reports, regardless of `--for`, because there is
/// nothing to revert.
const FAILOVER_DURATION: Duration = Duration::from_secs(1);

/// Total time to retry a failover, and the delay between attempts.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Injects faults into one cluster and reverts them.
pub(super) struct Injector<'a> {
    pub(super) output: &'a ClusterDir,
    pub(super) state: &'a State,
    pub(super) members: Members,
    pub(super) duration: Duration,
    pub(super) without_majority: bool,
}

/// The reason that a fault ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EndReason {
    Elapsed,
    /// The process received SIGTERM.
    Interrupted,
}

impl Injector<'_> {
    /// Resolves `target` against the current state of the cluster.
    ///
    /// # Errors
    /// Fails if a name is unknown, there is no leader, the fault would lose quorum, or the member
    /// cannot take a disk fault.
    pub(super) async fn plan(&self, target: Target) -> Result<FaultPlan> {
        let leader = self.members.leader().await?;
        let mut plan = FaultPlan::resolve(&target, &self.state.plan, &leader)?;
        if let Some((member, _)) = &plan.disk {
            self.check_disk(member)?;
        }
        // A member with a hung disk may still report a leader, but acknowledges no entries.
        let is_hung = |name: &str| {
            disk(self.output, name).active().is_some_and(|stall| stall.delay == SyncDelay::Hung)
        };
        let voters = self.state.plan.members.iter().filter(|spec| spec.role != Role::Read);
        let voters: Vec<&String> = voters.map(|spec| &spec.name).collect();
        let up: Vec<&String> = voters
            .iter()
            .copied()
            .filter(|name| !plan.down.contains(name) && !is_hung(name))
            .collect();
        let majority = voters.len() / 2 + 1;
        let remaining = match self.without_majority {
            true => majority,
            false => self.members.count_with_leader(&up, majority).await,
        };
        ensure!(
            remaining >= majority,
            "{}: {}: {remaining} of {} voters would be left, no majority; use --without-majority to \
             inject it anyway",
            plan.label,
            plan.target,
            voters.len()
        );
        if let Some(plane) = self.state.kubernetes.as_ref().filter(|_| !plan.killed.is_empty()) {
            // A zone or region outage also kills the Kubernetes control plane processes there.
            let scopes = plan.network.iter().map(|fault| &fault.from);
            plan.killed.extend(scopes.flat_map(|scope| plane.processes_in(scope)));
        }
        Ok(plan)
    }

    /// Rejects a disk fault that would have no effect, or would replace another.
    fn check_disk(&self, member: &str) -> Result<()> {
        let control = disk(self.output, member);
        ensure!(
            self.state.plan.server.is_none(),
            "disk faults are supported only by Orrery members"
        );
        ensure!(
            control.exists(),
            "{member} was started without support for disk faults; run orrery down --keep-data, \
             then orrery up"
        );
        ensure!(control.active().is_none(), "{member} already has a disk fault");
        Ok(())
    }

    /// Injects the fault, waits, and reverts it. The fault is reverted even if a step fails.
    pub(super) async fn run_fault(&self, plan: FaultPlan, stop: &mut Signals) -> Result<EndReason> {
        let (start, unix) = (Instant::now(), unix_ms());
        let faults = match self.inject(&plan).await {
            Ok(faults) => faults,
            Err(error) => {
                // Any network faults that were set expire with their lease.
                self.revert(&plan, &[]).await?;
                return Err(error);
            }
        };
        // Record the start now, for readers of the journal during the fault.
        let recorded = self.record(&plan, unix, None);
        let (label, target) = (plan.label, &plan.target);
        let took = start.elapsed().as_millis();
        let duration = match plan.switched_to {
            Some(_) => self.duration.min(FAILOVER_DURATION),
            None => self.duration,
        };
        print_line(&format!("{label}: {target}, active after {took} ms, for {duration:?}"));
        let reason = tokio::select! {
            () = sleep(duration) => EndReason::Elapsed,
            _ = stop.recv() => EndReason::Interrupted,
        };
        self.revert(&plan, &faults).await?;
        let end = if plan.switched_to.is_some() { "not reverted" } else { "undone" };
        print_line(&format!("{label}: {target}, {end}"));
        recorded?;
        self.record(&plan, unix, Some(unix_ms()))?;
        Ok(reason)
    }

    /// Injects the fault and returns the IDs of its network faults.
    async fn inject(&self, plan: &FaultPlan) -> Result<Vec<u64>> {
        let mut faults = Vec::new();
        for fault in &plan.network {
            let lease_ms = Some((self.duration + LEASE_MARGIN).as_millis() as u64);
            let request = Request::Set { fault: fault.clone(), lease_ms };
            let set = wan_request(self.output, &request).await?;
            faults.extend(set.into_iter().map(|active| active.id));
        }
        if let Some((member, delay)) = &plan.disk {
            let until = SystemTime::now() + self.duration + LEASE_MARGIN;
            let set = disk(self.output, member).set(Stall { delay: *delay, until });
            set.with_context(|| format!("cannot start the disk fault of {member}"))?;
        }
        if let Some(region) = &plan.switched_to {
            self.failover(region).await?;
        }
        cluster_dir::kill(&self.output.all_running(&plan.killed)?);
        for instance in self.output.all_running(&plan.paused)? {
            instance.signal(Signal::SIGSTOP);
        }
        Ok(faults)
    }

    /// Requests the failover from a member of the target region, which is closest to the new
    /// leader.
    async fn failover(&self, region: &str) -> Result<()> {
        let specs = &self.state.plan.members;
        let spec = specs.iter().find(|spec| spec.region == region);
        let member = &spec.context("the region has no member")?.name;
        if self.state.plan.server.is_some() {
            return self.move_leader(member).await;
        }
        let request = RegionsFailoverRequest { location_name: region.to_owned(), force: None };
        let mut client = RegionsClient::new(self.members.channel(member)?);
        let start = Instant::now();
        loop {
            let Err(status) = client.failover(request.clone()).await else { return Ok(()) };
            // Nothing changed, so retry: a member's disk was too slow, or there was no leader.
            let retryable = matches!(status.code(), Code::Aborted | Code::Unavailable);
            if !retryable || start.elapsed() > FAILOVER_TIMEOUT {
                return Err(status.into());
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Transfers leadership with `MoveLeader`, which etcd accepts only on the leader.
    async fn move_leader(&self, member: &str) -> Result<()> {
        let leader = self.members.leader().await?;
        if leader == member {
            return Ok(());
        }
        let target = self.members.status(member).await;
        let target_id = target.with_context(|| format!("{member} is not responding"))?.id;
        let mut client = MaintenanceClient::new(self.members.channel(&leader)?);
        client.move_leader(MoveLeaderRequest { target_id }).await?;
        Ok(())
    }

    async fn revert(&self, plan: &FaultPlan, faults: &[u64]) -> Result<()> {
        if let Some((member, _)) = &plan.disk {
            clear_disk(self.output, member)?;
        }
        for instance in self.output.all_running(&plan.paused)? {
            instance.signal(Signal::SIGCONT);
        }
        let cleared = clear(self.output, faults.iter().map(|id| Some(*id))).await;
        if !plan.killed.is_empty() || self.output.running(NETWORK)?.is_none() {
            let was_killed = |name: &str| plan.killed.iter().any(|killed| killed == name);
            start_missing(self.output, |name| name == NETWORK || was_killed(name))?;
        }
        if !plan.killed.is_empty() {
            // The fault lasts until the restarted members respond.
            self.members.wait_up(&plan.down).await;
        }
        cleared
    }

    fn record(
        &self,
        plan: &FaultPlan,
        from_unix_ms: u64,
        until_unix_ms: Option<u64>,
    ) -> Result<()> {
        let entry = Entry {
            what: plan.label.to_owned(),
            target: plan.target.clone(),
            from_unix_ms,
            until_unix_ms,
            lost_regions: plan.lost_regions.clone(),
        };
        journal::append(self.output, &entry)
    }
}

/// Reverts the faults of all workers: restores the network and the disks, and restarts all members.
pub(super) async fn revert_all(output: &ClusterDir, state: &State) -> Result<()> {
    let cleared = clear_all(output, state).await;
    start_missing(output, |_| true)?;
    cleared
}

/// Clears the faults of workers that died before reverting them. The caller restarts any killed
/// processes.
pub(crate) async fn clear_leftovers(output: &ClusterDir, state: &State) -> Result<()> {
    if journal::has_open_faults(output)? && super::running_workers(output)?.is_empty() {
        clear_all(output, state).await?;
    }
    Ok(())
}

async fn clear_all(output: &ClusterDir, state: &State) -> Result<()> {
    let cleared = clear(output, [None]).await;
    for name in state.processes() {
        if let Some(instance) = output.running(name)? {
            instance.signal(Signal::SIGCONT);
        }
    }
    for member in &state.plan.members {
        clear_disk(output, &member.name)?;
    }
    journal::end_all(output, unix_ms())?;
    cleared
}

fn disk(output: &ClusterDir, member: &str) -> StallControl {
    StallControl::new(&output.path(cluster_dir::DATA).join(member))
}

fn clear_disk(output: &ClusterDir, member: &str) -> Result<()> {
    disk(output, member).clear().with_context(|| format!("cannot end the disk fault of {member}"))
}

async fn wan_request(output: &ClusterDir, request: &Request) -> Result<Vec<ActiveFault>> {
    let socket = output.path(CONTROL);
    let context = || format!("{}: the simulated WAN is not responding", socket.display());
    match control::call(&socket, request).await.with_context(context)? {
        Response::Done { faults } => Ok(faults),
        Response::Refused { error } => bail!("the simulated WAN rejected the request: {error}"),
    }
}

/// Clears network faults by ID; `None` clears all. Succeeds if the WAN process has exited, because
/// its faults end with it.
async fn clear(output: &ClusterDir, ids: impl IntoIterator<Item = Option<u64>>) -> Result<()> {
    for id in ids {
        if let Err(error) = wan_request(output, &Request::Clear { id }).await {
            // A process that was just killed may still appear to be running.
            sleep(RETRY_DELAY).await;
            return if output.running(NETWORK)?.is_none() { Ok(()) } else { Err(error) };
        }
    }
    Ok(())
}

/// Starts only the selected processes, because others may be down due to another fault.
fn start_missing(output: &ClusterDir, selected: impl Fn(&str) -> bool) -> Result<()> {
    let _lock = output.lock_blocking()?;
    // The previous lock holder may have changed the cluster.
    let state = &output.load_state()?;
    let mut launcher = Launcher::default();
    launcher.find_stopped(output, state, &selected)?;
    launcher.start(output, state)?;
    kubernetes::start_missing(output, state, &selected)
}

pub(super) fn print_line(text: &str) {
    orrery_cli::print(&format!("{text}\n"));
}
