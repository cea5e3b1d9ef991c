//! Simulation driver: steps machines, network, clients and faults in 1 ms ticks from one seed.

mod inject;
pub(crate) mod join;
pub(crate) mod liveness;
mod rate_limit;
mod read_modes;
mod restarts;
mod upgrades;

use std::{
    collections::BTreeMap,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex},
    time::Duration,
};

use orrery_proto::Format;
use orrery_raft_log::FaultyFs;
use orrery_requests::Role;
use orrery_types::{MemberId, Timing};
use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use tokio::runtime::Runtime;

use super::{
    check, clients, convergence,
    coverage::Coverage,
    history::History,
    machine::{self, Bug, Crash, Disks, MEMBERS, Machine, Roles, STEP, host},
    nemesis::Nemesis,
    network, panics, readers,
};

/// Faults start late, so that clients first see a healthy cluster.
const FAULTS_FROM_MS: u64 = 1000;
const FAULTS_UNTIL_MS: u64 = 7000;

/// Deadline for the cluster to converge after faults stop.
const END_MS: u64 = 40_000;

#[derive(Debug)]
pub(crate) struct Report {
    pub coverage: Coverage,
    pub trace: Vec<String>,
}

/// A failed run: the violation and the trace leading to it.
pub(crate) struct Failure {
    pub message: String,
    pub trace: Vec<String>,
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Runs one seed.
///
/// # Errors
/// Fails if an invariant is violated or a task panics.
pub(crate) fn run(seed: u64, roles: Roles, bug: Bug) -> Result<Report, Failure> {
    run_with(seed, (roles, bug), World::plan_upgrades)
}

/// Like [`run`], with `prepare` choosing member versions and optionally adding clients.
fn run_with(
    seed: u64,
    (roles, bug): (Roles, Bug),
    prepare: fn(&mut World),
) -> Result<Report, Failure> {
    panics::install_hook();
    let history = History::default();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::new(seed, roles, bug, history.clone());
        let outcome = world.run(prepare);
        outcome.map(|()| world.coverage())
    }));
    let trace = std::mem::take(&mut history.lock().trace);
    match outcome {
        Ok(Ok(coverage)) => Ok(Report { coverage, trace }),
        Ok(Err(message)) => Err(Failure { message, trace }),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            Err(Failure { message: format!("panic: {text:?}"), trace })
        }
    }
}

enum Action {
    Start(usize),
    Heal(Vec<(usize, usize)>),
    ResetLatency((usize, usize)),
    EndPacketLoss(usize),
    InjectFault,
    InjectGrayFailure,
    Wipe(usize),
    Rename(usize),
    InjectClockFault,
    IsolateLeader,
}

pub(crate) struct World {
    ctx: clients::ClientContext,
    machines: Vec<Machine>,
    clients: Runtime,
    network: turmoil::Sim<'static>,
    /// Number of active faults blocking each directed link.
    blocked: [[u32; MEMBERS]; MEMBERS],
    nemesis: Nemesis,
    rng: StdRng,
    now: u64,
    /// Scheduled actions, keyed by time and sequence number.
    actions: BTreeMap<(u64, u64), Action>,
    action_seq: u64,
    latency_ms: u64,
    /// Heartbeat intervals to choose from at each start, in milliseconds.
    heartbeats: &'static [u64],
    /// Binaries to choose from at each start, identified by their newest supported format.
    versions: &'static [Format],
    /// Last observed timing of each member, with its crash count at the time.
    timings: [Option<(u64, Timing)>; MEMBERS],
    /// Observed `(term, leader)` pairs, with the leader's crash count at the time.
    leaders: BTreeMap<(u64, MemberId), u64>,
    /// The highest applied index at which each member has served clients, in any of its processes.
    served: BTreeMap<MemberId, u64>,
    coverage: Coverage,
}

impl World {
    pub(crate) fn new(seed: u64, roles: Roles, bug: Bug, history: History) -> World {
        let mut rng = StdRng::seed_from_u64(seed);
        let latency_ms = *[2, 5, 20].choose(&mut rng).unwrap();
        let mut builder = turmoil::Builder::new();
        builder
            .rng_seed(rng.random())
            .tick_duration(STEP)
            .simulation_duration(Duration::from_secs(3600))
            .tcp_capacity(1024)
            .min_message_latency(Duration::from_micros(100))
            .max_message_latency(Duration::from_millis(latency_ms));
        if rng.random_bool(0.3) {
            // Message loss breaks connections, because the simulated network never retransmits.
            builder.fail_rate(rng.random_range(0.0001..0.002)).repair_rate(0.3);
        }
        let mut network = builder.build();
        let machines: Vec<Machine> = (0..MEMBERS)
            .map(|index| {
                let machine = Machine::new(index, rng.random(), roles[index], bug);
                let slot = machine.nic_slot.clone();
                network.host(host(index), move || {
                    let slot = slot.clone();
                    async move {
                        loop {
                            let commands = slot.borrow_mut().take();
                            match commands {
                                Some(commands) => network::serve(commands).await,
                                None => tokio::time::sleep(STEP).await,
                            }
                        }
                    }
                });
                machine
            })
            .collect();
        let clients = machine::paused_runtime(&mut rng);
        history.lock().watchers = clients::watchers();
        let ctx = clients::ClientContext {
            roles,
            endpoints: std::array::from_fn(|index| machines[index].endpoint.clone()),
            history,
            stopping: Arc::default(),
            cancel_rng: None,
            is_redirectable: false,
        };
        World {
            ctx,
            machines,
            clients,
            network,
            blocked: Default::default(),
            nemesis: Nemesis::new(&mut rng, bug),
            rng,
            now: 0,
            actions: BTreeMap::new(),
            action_seq: 0,
            latency_ms,
            heartbeats: &[25],
            versions: &[upgrades::OLDER],
            timings: [None; MEMBERS],
            leaders: BTreeMap::new(),
            served: BTreeMap::new(),
            coverage: Coverage::default(),
        }
    }

    fn run(&mut self, prepare: fn(&mut World)) -> Result<(), String> {
        if self.rng.random_bool(0.5) {
            // The cluster adopts the longest interval configured on any member.
            self.heartbeats = &[25, 40, 60];
        }
        self.schedule(FAULTS_FROM_MS, Action::InjectFault);
        prepare(self);
        let (heartbeats, versions) = (self.heartbeats, self.versions);
        self.trace(format!(
            "{:?}, latency up to {} ms, heartbeats every {heartbeats:?} ms, {versions:?}",
            self.nemesis, self.latency_ms
        ));
        for index in 0..MEMBERS {
            let delay = self.rng.random_range(1..100);
            self.schedule(delay, Action::Start(index));
        }
        let mut tasks = Vec::new();
        for client in 0..4 {
            let client = clients::run_kv_client(self.ctx.clone(), client, self.rng.random());
            tasks.push(self.clients.spawn(client));
        }
        for client in 0..2 {
            let client = readers::run_reader(self.ctx.clone(), client, self.rng.random());
            tasks.push(self.clients.spawn(client));
        }
        for client in 0..2 {
            let client = clients::run_lease_client(self.ctx.clone(), client, self.rng.random());
            tasks.push(self.clients.spawn(client));
        }
        for index in 0..clients::watchers().len() {
            self.clients.spawn(clients::run_watcher(self.ctx.clone(), index, self.rng.random()));
        }
        while self.now < FAULTS_UNTIL_MS {
            self.step()?;
        }
        self.stop_faults();
        self.upgrade_all();
        self.wait_for_rejoin()?;
        let end_ms = self.now - FAULTS_UNTIL_MS + END_MS;
        let outcome = Arc::new(Mutex::new(None));
        let (slot, ctx) = (outcome.clone(), self.ctx.clone());
        self.clients.spawn(async move {
            let result = convergence::wait(ctx, tasks).await;
            *slot.lock().unwrap() = Some(result);
        });
        while outcome.lock().unwrap().is_none() {
            self.step()?;
            if self.now >= end_ms {
                return Err("timed out waiting for clients".to_owned());
            }
        }
        let last = outcome.lock().unwrap().take().expect("outcome is set")?;
        self.trace(format!("converged at revision {last}"));
        let data = self.ctx.history.lock();
        check::check(&data, last)
    }

    /// Starts all members without the nemesis.
    pub(crate) fn start(&mut self) {
        (0..MEMBERS).for_each(|index| self.execute(Action::Start(index)));
    }

    pub(crate) fn start_member(&mut self, index: usize) {
        self.execute(Action::Start(index));
    }

    pub(crate) fn machine(&mut self, index: usize) -> &mut Machine {
        &mut self.machines[index]
    }

    pub(crate) fn ctx(&self) -> clients::ClientContext {
        self.ctx.clone()
    }

    /// Advances time until there is a leader.
    pub(crate) fn wait_for_leader(&mut self) -> usize {
        loop {
            self.step().unwrap();
            if let Some(leader) = self.leader() {
                return leader;
            }
        }
    }

    pub(crate) fn advance(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.step().unwrap());
    }

    /// Returns the first member that considers itself leader.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |index: &usize| {
            let view = self.machines[*index].leadership();
            view.is_some_and(|(_, leader)| leader == self.machines[*index].id())
        };
        (0..MEMBERS).find(leads)
    }

    /// Disables log purging.
    pub(crate) fn keep_log(&mut self) {
        for machine in &mut self.machines {
            machine.settings.snapshot_count = 1 << 20;
            machine.settings.snapshot_catchup_entries = 1 << 20;
        }
    }

    /// Sets the heartbeat intervals that members choose from when they start, in milliseconds.
    /// Without any, they derive the timing from round trips.
    pub(crate) fn set_heartbeats(&mut self, choices: &'static [u64]) {
        self.heartbeats = choices;
    }

    /// Makes all peer links lossless, with a fixed one-way latency.
    pub(crate) fn set_fixed_latency(&mut self, one_way_ms: u64) {
        self.network.set_fail_rate(0.0);
        let latency = Duration::from_millis(one_way_ms);
        for (a, b) in [(0, 1), (0, 2), (1, 2)] {
            self.network.set_link_latency(host(a), host(b), latency);
        }
    }

    /// Spawns a task on the client runtime.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.clients.spawn(task);
    }

    /// Kills a member and returns its disk.
    pub(crate) fn disk(&mut self, index: usize) -> FaultyFs {
        self.machines[index].crash(Crash::Kill);
        self.machines[index].files.clone()
    }

    /// Returns the number of terms in which a witness was leader.
    pub(crate) fn witness_terms(&self) -> usize {
        let roles = self.ctx.roles.iter().enumerate();
        let witnesses = roles.filter(|(_, role)| **role == Role::Witness);
        let ids: Vec<MemberId> = witnesses.map(|(index, _)| machine::id(index)).collect();
        self.leaders.keys().filter(|(_, leader)| ids.contains(leader)).count()
    }

    /// Runs a client task to completion, advancing simulated time.
    pub(crate) fn block_on<T: Send + 'static>(
        &mut self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let task = self.clients.spawn(task);
        while !task.is_finished() {
            self.step().unwrap();
        }
        self.clients.block_on(task).unwrap()
    }

    fn trace(&self, text: String) {
        self.ctx.history.trace(|| text);
    }

    fn schedule(&mut self, delay: u64, action: Action) {
        self.action_seq += 1;
        self.actions.insert((self.now + delay, self.action_seq), action);
    }

    pub(crate) fn step(&mut self) -> Result<(), String> {
        self.now += 1;
        self.ctx.history.set_ms(self.now);
        while let Some(entry) = self.actions.first_entry().filter(|e| e.key().0 <= self.now) {
            let action = entry.remove();
            self.execute(action);
        }
        self.network.step().map_err(|error| format!("network: {error}"))?;
        self.clients.block_on(async { tokio::time::sleep(STEP).await });
        if let Some(panic) = panics::take() {
            return Err(format!("client: {panic}"));
        }
        let mut order: [usize; MEMBERS] = std::array::from_fn(|index| index);
        order.shuffle(&mut self.rng);
        for index in order {
            self.machines[index].step(self.now);
            if let Some(panic) = panics::take() {
                return Err(format!("m{}: {panic}", index + 1));
            }
            self.observe(index)?;
        }
        Ok(())
    }

    /// Records leadership and checks whether the member has exited.
    fn observe(&mut self, index: usize) -> Result<(), String> {
        let (machine, history) = (&self.machines[index], &self.ctx.history);
        if let Some((term, leader)) = machine.leadership()
            && leader == machine.id()
        {
            // openraft identifies a leader by term and ID, so a term may have several leaders. Each
            // may be elected only once, because votes survive restarts.
            let first = *self.leaders.entry((term, leader)).or_insert_with(|| {
                history.trace(|| format!("m{leader} leads in term {term}"));
                machine.crash_count()
            });
            if first != machine.crash_count() {
                return Err(format!("m{leader} was elected twice in term {term}"));
            }
        }
        self.observe_served(index)?;
        self.observe_timing(index);
        let Some(reason) = self.machines[index].exit_reason() else { return Ok(()) };
        if !self.machines[index].is_failing {
            return Err(format!("m{} exited unexpectedly: {reason}", index + 1));
        }
        self.coverage.torn_writes += 1;
        let down_ms = self.rng.random_range(1..500);
        self.crash(index, Crash::PowerLoss, down_ms);
        Ok(())
    }

    fn observe_timing(&mut self, index: usize) {
        let machine = &self.machines[index];
        let Some(timing) = machine.timing() else { return };
        let now = (machine.crash_count(), timing);
        match self.timings[index].replace(now) {
            Some((crashes, before)) if crashes == now.0 && before != timing => {
                self.coverage.raft_restarts += 1;
                self.trace(format!("m{} election timeout is {:?}", index + 1, timing.election));
            }
            Some(_) | None => {}
        }
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::Start(index) => {
                if !self.machines[index].is_up() {
                    self.trace(format!("m{} starts", index + 1));
                    let heartbeat = self.heartbeats.choose(&mut self.rng).copied();
                    self.machines[index].heartbeat = heartbeat.map(Duration::from_millis);
                    self.choose_version(index);
                    self.machines[index].start(self.now);
                }
            }
            Action::Heal(links) => {
                self.trace(format!("healed {links:?}"));
                self.block(&links, false);
            }
            Action::ResetLatency(pair) => self.set_latency(pair, self.latency_ms),
            Action::EndPacketLoss(member) => self.set_packet_loss(member, 0),
            Action::InjectGrayFailure => self.inject_gray_failure(),
            Action::InjectClockFault => self.inject_clock_fault(),
            Action::IsolateLeader => self.isolate_leader(),
            Action::Wipe(index) => self.wipe(index),
            Action::Rename(index) => self.rename(index),
            Action::InjectFault => {
                let fault = self.nemesis.next(&mut self.rng);
                self.trace(format!("{fault:?}"));
                self.inject(fault);
                let delay = self.nemesis.next_delay(&mut self.rng);
                self.schedule(delay, Action::InjectFault);
            }
        }
    }

    /// Heals all faults and stops the nemesis.
    pub(crate) fn stop_faults(&mut self) {
        self.trace("faults stopped".to_owned());
        for action in std::mem::take(&mut self.actions).into_values() {
            match action {
                Action::InjectFault
                | Action::InjectClockFault
                | Action::IsolateLeader
                | Action::Wipe(_) => {}
                _ => self.execute(action),
            }
        }
        self.network.set_fail_rate(0.0);
        for machine in &mut self.machines {
            machine.paused_until = None;
            machine.clear_faults();
            machine.disk_delays.set(Disks::Both, 0, 0);
        }
    }

    fn coverage(&self) -> Coverage {
        let snapshots: u64 = self.machines.iter().map(Machine::snapshots).sum();
        let coverage = Coverage {
            terms_led: self.leaders.len() as u64,
            witness_terms: self.witness_terms() as u64,
            snapshots: self.coverage.snapshots + snapshots,
            upgrades: u64::from(self.is_upgraded()),
            ..self.coverage
        };
        coverage.with_history(&self.ctx.history.lock())
    }
}
