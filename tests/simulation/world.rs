//! Simulation driver: steps machines, network, clients and faults in 1 ms ticks from one seed.

mod inject;
pub(crate) mod join;
mod rate_limit;
mod upgrades;

use std::{
    collections::BTreeMap,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use base::{
    log::FaultyFiles,
    types::{Format, MemberId, Timing},
};
use rand::{
    Rng, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use server::node::Role;
use tokio::runtime::{Builder, RngSeed, Runtime};

use super::{
    check, clients, convergence,
    coverage::Coverage,
    endpoint::Door,
    history::History,
    machine::{self, Broken, Death, MEMBERS, Machine, Roles, STEP, host},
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
pub(crate) struct Finding {
    pub what: String,
    pub trace: Vec<String>,
}

impl fmt::Debug for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

/// Runs one seed.
///
/// # Errors
/// Fails if an invariant is violated or a task panics.
pub(crate) fn run(seed: u64, roles: Roles, broken: Broken) -> Result<Report, Finding> {
    run_prepared(seed, (roles, broken), World::plan_upgrades)
}

/// Like [`run`], with `prepare` choosing member versions and optionally adding clients.
fn run_prepared(
    seed: u64,
    (roles, broken): (Roles, Broken),
    prepare: fn(&mut World),
) -> Result<Report, Finding> {
    panics::watch();
    let history = History::default();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::new(seed, roles, broken, history.clone());
        let outcome = world.run(prepare);
        outcome.map(|()| world.coverage())
    }));
    let trace = std::mem::take(&mut history.book().trace);
    match outcome {
        Ok(Ok(coverage)) => Ok(Report { coverage, trace }),
        Ok(Err(what)) => Err(Finding { what, trace }),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|it| (*it).to_owned()));
            Err(Finding { what: format!("panic: {text:?}"), trace })
        }
    }
}

enum Action {
    Start(usize),
    Heal(Vec<(usize, usize)>),
    Quicken((usize, usize)),
    Strike,
    Wipe(usize),
    Rename(usize),
}

pub(crate) struct World {
    shared: clients::Shared,
    machines: Vec<Machine>,
    clients: Runtime,
    network: turmoil::Sim<'static>,
    /// Number of active faults blocking each directed link.
    blocked: [[u32; MEMBERS]; MEMBERS],
    nemesis: Nemesis,
    random: StdRng,
    now: u64,
    /// Scheduled actions, keyed by time and sequence number.
    agenda: BTreeMap<(u64, u64), Action>,
    agenda_items: u64,
    latency_ms: u64,
    /// Heartbeat intervals to choose from at each start, in milliseconds.
    heartbeats: &'static [u64],
    /// Binaries to choose from at each start, identified by their newest supported format.
    programs: &'static [Format],
    /// Last observed timing of each member, with its crash count at the time.
    timings: [Option<(u64, Timing)>; MEMBERS],
    /// Observed `(term, leader)` pairs, with the leader's crash count at the time.
    leaders: BTreeMap<(u64, MemberId), u64>,
    coverage: Coverage,
}

impl World {
    pub(crate) fn new(seed: u64, roles: Roles, broken: Broken, history: History) -> World {
        let mut random = StdRng::seed_from_u64(seed);
        let latency_ms = *[2, 5, 20].choose(&mut random).unwrap();
        let mut builder = turmoil::Builder::new();
        builder
            .rng_seed(random.random())
            .tick_duration(STEP)
            .simulation_duration(Duration::from_secs(3600))
            .tcp_capacity(1024)
            .min_message_latency(Duration::from_micros(100))
            .max_message_latency(Duration::from_millis(latency_ms));
        if random.random_bool(0.3) {
            // Message loss breaks connections, because the simulated network never retransmits.
            builder.fail_rate(random.random_range(0.0001..0.002)).repair_rate(0.3);
        }
        let mut network = builder.build();
        let machines: Vec<Machine> = (0..MEMBERS)
            .map(|index| {
                let machine = Machine::new(index, random.random(), roles[index], broken);
                let slot = machine.slot.clone();
                network.host(host(index), move || {
                    let slot = slot.clone();
                    async move {
                        loop {
                            let orders = slot.borrow_mut().take();
                            match orders {
                                Some(orders) => network::serve(orders).await,
                                None => tokio::time::sleep(STEP).await,
                            }
                        }
                    }
                });
                machine
            })
            .collect();
        let clients = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&random.random::<[u8; 32]>()))
            .build()
            .unwrap();
        history.book().watchers = clients::watchers();
        let doors: Vec<Door> = machines.iter().map(|machine| machine.door.clone()).collect();
        let shared = clients::Shared {
            roles,
            doors: doors.try_into().unwrap_or_else(|_| panic!("one per member")),
            starts: Arc::default(),
            history,
            finishing: Arc::default(),
            cancels: None,
        };
        World {
            shared,
            machines,
            clients,
            network,
            blocked: Default::default(),
            nemesis: Nemesis::new(&mut random, broken),
            random,
            now: 0,
            agenda: BTreeMap::new(),
            agenda_items: 0,
            latency_ms,
            heartbeats: &[25],
            programs: &[upgrades::OLDER],
            timings: [None; MEMBERS],
            leaders: BTreeMap::new(),
            coverage: Coverage::default(),
        }
    }

    fn run(&mut self, prepare: fn(&mut World)) -> Result<(), String> {
        if self.random.random_bool(0.5) {
            // The cluster adopts the longest interval configured on any member.
            self.heartbeats = &[25, 40, 60];
        }
        prepare(self);
        let (heartbeats, programs) = (self.heartbeats, self.programs);
        self.note(format!(
            "{:?}, latency up to {} ms, heartbeats every {heartbeats:?} ms, {programs:?}",
            self.nemesis, self.latency_ms
        ));
        for index in 0..MEMBERS {
            let after = self.random.random_range(1..100);
            self.plan(after, Action::Start(index));
        }
        let mut work = Vec::new();
        for client in 0..4 {
            let client = clients::work(self.shared.clone(), client, self.random.random());
            work.push(self.clients.spawn(client));
        }
        for client in 0..2 {
            let client = readers::read(self.shared.clone(), client, self.random.random());
            work.push(self.clients.spawn(client));
        }
        for client in 0..2 {
            let client = clients::keep_leases(self.shared.clone(), client, self.random.random());
            work.push(self.clients.spawn(client));
        }
        for index in 0..clients::watchers().len() {
            self.clients.spawn(clients::watch(self.shared.clone(), index, self.random.random()));
        }
        self.plan(FAULTS_FROM_MS, Action::Strike);
        while self.now < FAULTS_UNTIL_MS {
            self.step()?;
        }
        self.leave_in_peace();
        self.upgrade_all();
        self.until_joined()?;
        let end_ms = self.now - FAULTS_UNTIL_MS + END_MS;
        let outcome = Arc::new(Mutex::new(None));
        let (told, shared) = (outcome.clone(), self.shared.clone());
        self.clients.spawn(async move {
            let ended = convergence::wait(shared, work).await;
            *told.lock().unwrap() = Some(ended);
        });
        while outcome.lock().unwrap().is_none() {
            self.step()?;
            if self.now >= end_ms {
                return Err("timed out waiting for clients".to_owned());
            }
        }
        let last = outcome.lock().unwrap().take().expect("outcome is set")?;
        self.note(format!("converged at revision {last}"));
        let book = self.shared.history.book();
        check::check(&book, last)
    }

    /// Starts all members without the nemesis.
    pub(crate) fn start(&mut self) {
        (0..MEMBERS).for_each(|index| self.act(Action::Start(index)));
    }

    pub(crate) fn start_one(&mut self, index: usize) {
        self.act(Action::Start(index));
    }

    pub(crate) fn machine(&mut self, index: usize) -> &mut Machine {
        &mut self.machines[index]
    }

    pub(crate) fn shared(&self) -> clients::Shared {
        self.shared.clone()
    }

    /// Advances time until there is a leader.
    pub(crate) fn until_led(&mut self) -> usize {
        loop {
            self.step().unwrap();
            if let Some(leader) = self.leader() {
                return leader;
            }
        }
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.step().unwrap());
    }

    /// Returns the first member that considers itself leader.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |index: &usize| {
            let believed = self.machines[*index].leadership();
            believed.is_some_and(|(_, leader)| leader == self.machines[*index].id())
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

    /// Makes all peer links lossless, with a fixed one-way latency.
    pub(crate) fn set_distance(&mut self, one_way_ms: u64) {
        self.network.set_fail_rate(0.0);
        let latency = Duration::from_millis(one_way_ms);
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            self.network.set_link_latency(host(one), host(other), latency);
        }
    }

    /// Spawns a task on the client runtime.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.clients.spawn(work);
    }

    /// Kills a member and returns its disk.
    pub(crate) fn disk(&mut self, index: usize) -> FaultyFiles {
        self.machines[index].die(Death::Kill);
        self.machines[index].files.clone()
    }

    /// Returns the number of terms in which a witness was leader.
    pub(crate) fn terms_lent(&self) -> usize {
        let roles = self.shared.roles.iter().enumerate();
        let witnesses = roles.filter(|(_, role)| **role == Role::Witness);
        let ids: Vec<MemberId> = witnesses.map(|(index, _)| machine::id(index)).collect();
        self.leaders.keys().filter(|(_, leader)| ids.contains(leader)).count()
    }

    /// Runs a client task to completion, advancing simulated time.
    pub(crate) fn carry_out<T: Send + 'static>(
        &mut self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let work = self.clients.spawn(work);
        while !work.is_finished() {
            self.step().unwrap();
        }
        self.clients.block_on(work).unwrap()
    }

    fn note(&self, text: String) {
        self.shared.history.note(|| text);
    }

    fn plan(&mut self, after: u64, action: Action) {
        self.agenda_items += 1;
        self.agenda.insert((self.now + after, self.agenda_items), action);
    }

    pub(crate) fn step(&mut self) -> Result<(), String> {
        self.now += 1;
        self.shared.history.set_ms(self.now);
        while let Some(entry) = self.agenda.first_entry().filter(|it| it.key().0 <= self.now) {
            let action = entry.remove();
            self.act(action);
        }
        self.network.step().map_err(|error| format!("network: {error}"))?;
        self.clients.block_on(async { tokio::time::sleep(STEP).await });
        if let Some(panic) = panics::take() {
            return Err(format!("client: {panic}"));
        }
        let mut order: [usize; MEMBERS] = std::array::from_fn(|index| index);
        order.shuffle(&mut self.random);
        for index in order {
            self.machines[index].step(self.now);
            if let Some(panic) = panics::take() {
                return Err(format!("m{}: {panic}", index + 1));
            }
            self.look_after(index)?;
        }
        Ok(())
    }

    /// Records leadership and checks whether the member has exited.
    fn look_after(&mut self, index: usize) -> Result<(), String> {
        let (machine, history) = (&self.machines[index], &self.shared.history);
        if let Some((term, leader)) = machine.leadership()
            && leader == machine.id()
        {
            // openraft identifies a leader by term and ID, so a term may have several leaders. Each
            // may be elected only once, because votes survive restarts.
            let known = *self.leaders.entry((term, leader)).or_insert_with(|| {
                history.note(|| format!("m{leader} leads in term {term}"));
                machine.life()
            });
            if known != machine.life() {
                return Err(format!("m{leader} was elected twice in term {term}"));
            }
        }
        self.look_at_timing(index);
        let Some(reason) = self.machines[index].ended() else { return Ok(()) };
        if !self.machines[index].is_failing {
            return Err(format!("m{} exited unexpectedly: {reason}", index + 1));
        }
        self.coverage.torn_writes += 1;
        let down_ms = self.random.random_range(1..500);
        self.die(index, Death::PowerLoss, down_ms);
        Ok(())
    }

    fn look_at_timing(&mut self, index: usize) {
        let machine = &self.machines[index];
        let Some(timing) = machine.timing() else { return };
        let now = (machine.life(), timing);
        match self.timings[index].replace(now) {
            Some((life, before)) if life == now.0 && before != timing => {
                self.coverage.retimed += 1;
                self.note(format!("m{} election timeout is {:?}", index + 1, timing.election));
            }
            Some(_) | None => {}
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Start(index) => {
                if !self.machines[index].is_up() {
                    self.note(format!("m{} starts", index + 1));
                    self.shared.starts[index].fetch_add(1, Ordering::Relaxed);
                    let heartbeat = *self.heartbeats.choose(&mut self.random).unwrap();
                    self.machines[index].heartbeat = Duration::from_millis(heartbeat);
                    self.choose_program(index);
                    self.machines[index].start(self.now);
                }
            }
            Action::Heal(ways) => {
                self.note(format!("healed {ways:?}"));
                self.block(&ways, false);
            }
            Action::Quicken(pair) => self.set_latency(pair, self.latency_ms),
            Action::Wipe(index) => self.wipe(index),
            Action::Rename(index) => self.rename(index),
            Action::Strike => {
                let fault = self.nemesis.next(&mut self.random);
                self.note(format!("{fault:?}"));
                self.strike(fault);
                let pause = self.nemesis.pause(&mut self.random);
                self.plan(pause, Action::Strike);
            }
        }
    }

    /// Heals all faults and stops the nemesis.
    pub(crate) fn leave_in_peace(&mut self) {
        self.note("faults stopped".to_owned());
        for action in std::mem::take(&mut self.agenda).into_values() {
            match action {
                Action::Strike | Action::Wipe(_) => {}
                _ => self.act(action),
            }
        }
        self.network.set_fail_rate(0.0);
        for machine in &mut self.machines {
            machine.still_until = None;
            machine.fail_no_more();
        }
    }

    fn coverage(&self) -> Coverage {
        let snapshots: u64 = self.machines.iter().map(Machine::snapshots).sum();
        let seen = Coverage {
            terms_led: self.leaders.len() as u64,
            terms_lent: self.terms_lent() as u64,
            snapshots: self.coverage.snapshots + snapshots,
            raised: u64::from(self.is_raised()),
            ..self.coverage
        };
        seen.with(&self.shared.history.book())
    }
}
