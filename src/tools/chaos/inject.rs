//! Injects and reverts faults.

use std::{
    io::Write,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use nix::sys::signal::Signal;
use tokio::{signal::unix::Signal as Signals, time::sleep};
use tonic::Code;

use super::{
    fault::{Broken, Target},
    health::Members,
};
use crate::{
    cluster_dir::{self, CONTROL, NETWORK, Output, State},
    sla::journal::{self, Entry},
    up::{kubernetes, launch::Started, plan::Role},
    wan::{
        control::{self, Answer, Request},
        fault::{Standing, unix_ms},
    },
};
use base::proto::{
    etcdserverpb::{MoveLeaderRequest, maintenance_client::MaintenanceClient},
    region::{RegionsFailoverRequest, regions_client::RegionsClient},
};

/// Time after a fault's planned end at which the simulated WAN clears it on its own.
const LEASE_MARGIN: Duration = Duration::from_secs(10);

/// Maximum duration of a planned failover in reports, regardless of `--for`, because there is
/// nothing to revert.
const SWITCHED: Duration = Duration::from_secs(1);

/// Total time to retry a failover, and the delay between attempts.
const SWITCH_PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(100);

/// Injects faults into one cluster and reverts them.
pub(super) struct Surgeon<'a> {
    pub(super) output: &'a Output,
    pub(super) state: &'a State,
    pub(super) members: Members,
    pub(super) lasting: Duration,
    pub(super) without_majority: bool,
}

/// The reason that a fault ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    InTime,
    /// The process received SIGTERM.
    Told,
}

impl Surgeon<'_> {
    /// Resolves `target` against the current state of the cluster.
    ///
    /// # Errors
    /// Fails if a name is unknown, there is no leader, or the fault would lose quorum.
    pub(super) async fn plan(&self, target: Target) -> anyhow::Result<Broken> {
        let leader = self.members.leader().await?;
        let mut broken = Broken::of(&target, &self.state.plan, &leader)?;
        let voters = self.state.plan.members.iter().filter(|seat| seat.role != Role::Read);
        let voters: Vec<&String> = voters.map(|seat| &seat.name).collect();
        let able: Vec<&String> =
            voters.iter().copied().filter(|name| !broken.unable.contains(name)).collect();
        let majority = voters.len() / 2 + 1;
        let left = match self.without_majority {
            true => majority,
            false => self.members.led(&able, majority).await,
        };
        ensure!(
            left >= majority,
            "{}: {}: {left} of {} voters would be left, no majority; use --without-majority to \
             inject it anyway",
            broken.what,
            broken.target,
            voters.len()
        );
        if let Some(plane) = self.state.kubernetes.as_ref().filter(|_| !broken.killed.is_empty()) {
            // A zone or region outage also kills the Kubernetes control plane processes there.
            let places = broken.network.iter().map(|fault| &fault.from);
            broken.killed.extend(places.flat_map(|place| plane.processes_in(place)));
        }
        Ok(broken)
    }

    /// Injects the fault, waits, and reverts it. The fault is reverted even if a step fails.
    pub(super) async fn do_and_undo(
        &self,
        broken: Broken,
        stop: &mut Signals,
    ) -> anyhow::Result<Ended> {
        let (began, unix) = (Instant::now(), unix_ms());
        let faults = match self.break_it(&broken).await {
            Ok(faults) => faults,
            Err(error) => {
                // Any network faults that were set expire with their lease.
                self.mend(&broken, &[]).await?;
                return Err(error);
            }
        };
        // Record the start now, for readers of the journal during the fault.
        let noted = self.write_down(&broken, unix, None);
        let (what, target) = (broken.what, &broken.target);
        let took = began.elapsed().as_millis();
        let lasting = match broken.switched_to {
            Some(_) => self.lasting.min(SWITCHED),
            None => self.lasting,
        };
        say(&format!("{what}: {target}, active after {took} ms, for {lasting:?}"));
        let ended = tokio::select! {
            () = sleep(lasting) => Ended::InTime,
            _ = stop.recv() => Ended::Told,
        };
        self.mend(&broken, &faults).await?;
        let end = if broken.switched_to.is_some() { "not reverted" } else { "undone" };
        say(&format!("{what}: {target}, {end}"));
        noted?;
        self.write_down(&broken, unix, Some(unix_ms()))?;
        Ok(ended)
    }

    /// Injects the fault and returns the IDs of its network faults.
    async fn break_it(&self, broken: &Broken) -> anyhow::Result<Vec<u64>> {
        let mut faults = Vec::new();
        for fault in &broken.network {
            let lease_ms = Some((self.lasting + LEASE_MARGIN).as_millis() as u64);
            let request = Request::Set { fault: fault.clone(), lease_ms };
            let set = ask(self.output, &request).await?;
            faults.extend(set.into_iter().map(|standing| standing.id));
        }
        if let Some(region) = &broken.switched_to {
            self.switch(region).await?;
        }
        cluster_dir::kill(&self.output.all_running(&broken.killed)?);
        for instance in self.output.all_running(&broken.paused)? {
            instance.signal(Signal::SIGSTOP);
        }
        Ok(faults)
    }

    /// Requests the failover from a member of the target region, which is closest to the new
    /// leader.
    async fn switch(&self, region: &str) -> anyhow::Result<()> {
        let seats = &self.state.plan.members;
        let seat = seats.iter().find(|seat| seat.region == region);
        let member = &seat.context("the region has no member")?.name;
        if self.state.plan.server.is_some() {
            return self.move_leader(member).await;
        }
        let request = RegionsFailoverRequest { location_name: region.to_owned(), force: None };
        let mut client = RegionsClient::new(self.members.channel(member)?);
        let begun = Instant::now();
        loop {
            let Err(refused) = client.failover(request.clone()).await else { return Ok(()) };
            // Nothing changed, so retry: a member's disk was too slow, or there was no leader.
            let passes = matches!(refused.code(), Code::Aborted | Code::Unavailable);
            if !passes || begun.elapsed() > SWITCH_PATIENCE {
                return Err(refused.into());
            }
            sleep(PAUSE).await;
        }
    }

    /// Transfers leadership with `MoveLeader`, which etcd accepts only on the leader.
    async fn move_leader(&self, member: &str) -> anyhow::Result<()> {
        let leader = self.members.leader().await?;
        if leader == member {
            return Ok(());
        }
        let target = self.members.standing(member).await;
        let target_id = target.with_context(|| format!("{member} is not responding"))?.id;
        let mut client = MaintenanceClient::new(self.members.channel(&leader)?);
        client.move_leader(MoveLeaderRequest { target_id }).await?;
        Ok(())
    }

    async fn mend(&self, broken: &Broken, faults: &[u64]) -> anyhow::Result<()> {
        for instance in self.output.all_running(&broken.paused)? {
            instance.signal(Signal::SIGCONT);
        }
        let cleared = clear(self.output, faults.iter().map(|id| Some(*id))).await;
        if !broken.killed.is_empty() || self.output.running(NETWORK)?.is_none() {
            start_missing(self.output, |name| {
                name == NETWORK || broken.killed.iter().any(|it| it == name)
            })?;
        }
        if !broken.killed.is_empty() {
            // The fault lasts until the restarted members respond.
            self.members.answer(&broken.unable).await;
        }
        cleared
    }

    fn write_down(
        &self,
        broken: &Broken,
        from_unix_ms: u64,
        until_unix_ms: Option<u64>,
    ) -> anyhow::Result<()> {
        let entry = Entry {
            what: broken.what.to_owned(),
            target: broken.target.clone(),
            from_unix_ms,
            until_unix_ms,
            lost_regions: broken.lost_regions.clone(),
        };
        journal::note(self.output, &entry)
    }
}

/// Reverts the faults of all workers: restores the network and restarts all members.
pub(super) async fn mend_everything(output: &Output, state: &State) -> anyhow::Result<()> {
    let cleared = clear_everything(output, state).await;
    start_missing(output, |_| true)?;
    cleared
}

/// Clears the faults of workers that died before reverting them. The caller restarts any killed
/// processes.
pub(crate) async fn clear_leftovers(output: &Output, state: &State) -> anyhow::Result<()> {
    if journal::has_open_ends(output)? && super::under_way(output)?.is_empty() {
        clear_everything(output, state).await?;
    }
    Ok(())
}

async fn clear_everything(output: &Output, state: &State) -> anyhow::Result<()> {
    let cleared = clear(output, [None]).await;
    for name in state.processes() {
        if let Some(instance) = output.running(name)? {
            instance.signal(Signal::SIGCONT);
        }
    }
    journal::end_all(output, unix_ms())?;
    cleared
}

async fn ask(output: &Output, request: &Request) -> anyhow::Result<Vec<Standing>> {
    let socket = output.path(CONTROL);
    let about = || format!("{}: the simulated WAN is not responding", socket.display());
    match control::ask(&socket, request).await.with_context(about)? {
        Answer::Done { faults } => Ok(faults),
        Answer::Refused { error } => bail!("the simulated WAN rejected the request: {error}"),
    }
}

/// Clears network faults by ID; `None` clears all. Succeeds if the WAN process has exited, because
/// its faults end with it.
async fn clear(output: &Output, ids: impl IntoIterator<Item = Option<u64>>) -> anyhow::Result<()> {
    for id in ids {
        if let Err(error) = ask(output, &Request::Clear { id }).await {
            // A process that was just killed may still appear to be running.
            sleep(PAUSE).await;
            return if output.running(NETWORK)?.is_none() { Ok(()) } else { Err(error) };
        }
    }
    Ok(())
}

/// Starts only the selected processes, because others may be down due to another fault.
fn start_missing(output: &Output, is_meant: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let _lock = output.lock_in_turn()?;
    // The previous lock holder may have changed the cluster.
    let state = &output.made()?;
    let mut started = Started::default();
    started.find(output, state, &is_meant)?;
    started.start(output, state)?;
    kubernetes::start_missing(output, state, &is_meant)
}

pub(super) fn say(text: &str) {
    // Ignore errors: stdout may be closed.
    let _ = writeln!(std::io::stdout(), "{text}");
}
