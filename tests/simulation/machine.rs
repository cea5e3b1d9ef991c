//! A machine of the simulation: a disk that outlives its member, and a member that can be killed,
//! made to stand still, and started again.

mod disk_loss;

use std::{
    cell::RefCell,
    fs,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use base::{
    log::{self, Fault, FaultyFiles, Files},
    proto::{command::ForceNewCluster, etcdserverpb::Member, region::Recovery},
    types::{ClusterId, Format, Identity, MemberId, Timing},
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use server::{
    node::{CorruptionRules, Ended, Labels, Options, Role, Running, TimingRules},
    raft::{Formats, Workers},
    settings::Settings,
};
use tempfile::TempDir;
use tokio::runtime::{Builder, RngSeed, Runtime};
use tokio_util::sync::CancellationToken;

use testkit::directory::take_image;

use super::{
    endpoint::{self, Door},
    mutants::{Flattery, Lie},
    network::{Card, Orders},
};

pub(crate) const MEMBERS: usize = 3;

/// What the members are.
pub(crate) type Roles = [Role; MEMBERS];

pub(crate) const VOTERS: Roles = [Role::Voter; MEMBERS];
pub(crate) const WITH_A_WITNESS: Roles = [Role::Voter, Role::Voter, Role::Witness];

const HEARTBEAT: Duration = Duration::from_millis(25);
pub(crate) const ELECTION: Duration = Duration::from_millis(250);

/// How long a request may take inside a member.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A step of simulated time.
pub(crate) const STEP: Duration = Duration::from_millis(1);

/// How a member's process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Death {
    /// What was written is in the kernel's hands and survives.
    Kill,
    /// What was not synced is lost, or half of it is.
    PowerLoss,
}

/// A way in which a build is broken on purpose, to see that it is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Broken {
    /// Nothing is.
    Not,
    /// A member that starts again has forgotten whom it voted for.
    VoteForgotten,
    /// Something is by a failpoint that only a Raft meets which starts anew in its process: no
    /// process dies.
    WhereRaftRestarts,
    /// Syncing the log does nothing.
    NoSync,
    /// A member hears what it would like to hear instead of what others say.
    Flattered(Lie),
}

pub(crate) struct Machine {
    pub index: usize,
    pub door: Door,
    pub files: FaultyFiles,
    /// Filled with a new card's end when a member starts.
    pub slot: Rc<RefCell<Option<Orders>>>,
    /// Power may go at any operation of the disk.
    pub is_failing: bool,
    /// Standing still until this step.
    pub still_until: Option<u64>,
    pub settings: Settings,
    /// The heartbeat interval that its flags have when it starts next.
    pub heartbeat: Duration,
    /// The newest format that the program knows which starts next.
    pub program: Format,
    /// As its data directory has it.
    noted: Arc<Mutex<Format>>,
    /// What the member's cluster is, if it was told to go on without the others.
    pub recovery: Option<Recovery>,
    pub joining: disk_loss::Joining,
    /// It has been made that.
    is_recovered: bool,
    random: StdRng,
    role: Role,
    broken: Broken,
    root: TempDir,
    /// Number of the present image of the state.
    image: u64,
    /// Of the state when the member last started.
    first_generation: u64,
    process: Option<Process>,
}

/// Dropped in this order: first what is inside, then the runtime.
struct Process {
    shared: Arc<Mutex<Shared>>,
    /// Told before the tasks are dropped, whose order says nothing.
    gone: CancellationToken,
    runtime: Runtime,
    /// Steps that this process has seen, and the step at which it began.
    clock: u64,
}

#[derive(Default)]
struct Shared {
    running: Option<Arc<Running>>,
    ended: Option<String>,
    recovery: Option<Recovery>,
}

pub(crate) fn host(index: usize) -> String {
    format!("m{}", index + 1)
}

pub(crate) fn id(index: usize) -> MemberId {
    MemberId(index as u64 + 1)
}

/// In memory, where the system has such a place.
fn folder() -> TempDir {
    let memory = Path::new("/dev/shm");
    let builder = || tempfile::Builder::new().prefix("orrery-sim-").rand_bytes(8).to_owned();
    if memory.is_dir() { builder().tempdir_in(memory) } else { builder().tempdir() }.unwrap()
}

impl Machine {
    pub(crate) fn new(index: usize, seed: u64, role: Role, broken: Broken) -> Machine {
        let mut random = StdRng::seed_from_u64(seed);
        Machine {
            index,
            door: Door::default(),
            files: FaultyFiles::new(random.random()),
            slot: Rc::default(),
            is_failing: false,
            still_until: None,
            // Members that were away for a second need a snapshot.
            settings: Settings {
                snapshot_count: 25,
                snapshot_catchup_entries: 15,
                max_request_bytes: 1 << 20,
                quota_backend_bytes: -1,
                digest_interval: Duration::ZERO,
                scrub_interval: Duration::ZERO,
                ..Settings::default()
            },
            heartbeat: HEARTBEAT,
            program: Format::FIRST,
            noted: Arc::default(),
            recovery: None,
            joining: disk_loss::Joining::default(),
            is_recovered: false,
            random,
            role,
            broken,
            root: folder(),
            image: 0,
            first_generation: 1,
            process: None,
        }
    }

    fn state_dir(&self) -> PathBuf {
        self.root.path().join(self.image.to_string())
    }

    /// Counts the processes that this machine has had.
    pub(crate) fn life(&self) -> u64 {
        self.image
    }

    pub(crate) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) fn start(&mut self, now: u64) {
        if self.broken == Broken::VoteForgotten && self.image > 0 {
            self.files = super::mutants::without_vote(&self.files, self.random.random());
        }
        self.first_generation = self.generation();
        let gone = CancellationToken::new();
        let (card, orders) = Card::new(gone.clone());
        *self.slot.borrow_mut() = Some(orders);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&self.random.random::<[u8; 32]>()))
            .build()
            .unwrap();
        let shared = Arc::new(Mutex::new(Shared::default()));
        let options = self.joining.clone().before_start(self.options(card));
        runtime.spawn(live(options, self.door.open(gone.clone()), shared.clone()));
        // Deadlines fall on whole milliseconds from here on.
        runtime.block_on(async { tokio::time::sleep(STEP).await });
        self.process = Some(Process { shared, gone, runtime, clock: now });
    }

    fn options(&mut self, card: Card) -> Options {
        let url = |index| format!("http://{}:2380", host(index));
        let founders = (0..MEMBERS).map(|index| Member {
            id: id(index).0,
            name: host(index),
            peer_ur_ls: vec![url(index)],
            ..Member::default()
        });
        let files: Arc<dyn Files> = match self.broken {
            Broken::NoSync => Arc::new(log::UnsyncedFiles(self.files.clone())),
            _ => Arc::new(self.files.clone()),
        };
        let network: Arc<dyn base::network::Network> = match self.broken {
            Broken::Flattered(lie) => Arc::new(Flattery(card, lie)),
            _ => Arc::new(card),
        };
        let (cluster, member) = (self.recovery.map_or(7, |it| it.cluster_id), self.id());
        let forced = ForceNewCluster {
            history_id: 7,
            member: Some(Member { id: member.0, ..Member::default() }),
            cluster_id: cluster,
            recovery: self.recovery,
        };
        let is_forced = self.recovery.is_some() && !self.is_recovered;
        Options {
            identity: Identity { cluster: ClusterId(cluster), member },
            incarnation: member.0,
            epoch: self.random.random(),
            name: host(self.index),
            client_urls: vec![format!("http://{}:2379", host(self.index))],
            labels: Labels { role: self.role.into(), ..Labels::default() },
            founders: founders.collect(),
            timing: TimingRules::Wanted(Timing {
                heartbeat: self.heartbeat,
                election: self.heartbeat * 10,
            }),
            settings: self.settings,
            request_timeout: REQUEST_TIMEOUT - ELECTION * 2,
            places: Vec::new(),
            corruption: CorruptionRules::default(),
            credentials: Default::default(),
            care: self.care(),
            log: log_options(),
            files,
            state_dir: Some(self.state_dir()),
            workers: Workers::Tasks,
            network,
            peer_tls: None,
            peer_listen: vec![url(self.index).parse().unwrap()],
            version: "3.7.0".to_owned(),
            formats: self.formats(),
            advertised: Default::default(),
            force_new_cluster: is_forced.then_some(forced),
            seed: self.random.random(),
        }
    }

    fn formats(&self) -> Formats {
        let noted = self.noted.clone();
        let note = move |format| {
            *noted.lock().unwrap() = format;
            Ok(())
        };
        Formats::new(self.program, self.noted(), Arc::new(note))
    }

    pub(crate) fn noted(&self) -> Format {
        *self.noted.lock().unwrap()
    }

    /// Lets the member do what it has to do within one step, and catches up if it stood still.
    pub(crate) fn step(&mut self, now: u64) {
        if self.still_until.is_some_and(|until| now < until) {
            return;
        }
        self.still_until = None;
        let Some(process) = &mut self.process else { return };
        let _span = tracing::info_span!("member", id = self.index + 1, now).entered();
        let missed = (now - process.clock).saturating_sub(1);
        if missed > 0 {
            // The clock has run on; all that is due happens at once.
            let missed = STEP * u32::try_from(missed).unwrap();
            process.runtime.block_on(async { tokio::time::advance(missed).await });
        }
        process.runtime.block_on(async { tokio::time::sleep(STEP).await });
        process.clock = now;
    }

    /// Who leads in which term, as this member believes.
    pub(crate) fn leadership(&self) -> Option<(u64, MemberId)> {
        let shared = self.process.as_ref()?.shared.lock().unwrap();
        let status = &shared.running.as_ref()?.node.status;
        let leader = (*status.leader().borrow())?;
        Some((status.term(), leader))
    }

    /// Index of the last entry that the member has applied.
    pub(crate) fn applied(&self) -> Option<u64> {
        let shared = self.process.as_ref()?.shared.lock().unwrap();
        Some(shared.running.as_ref()?.node.status.now().applied_index)
    }

    /// The timing of elections that the member goes by.
    pub(crate) fn timing(&self) -> Option<Timing> {
        let shared = self.process.as_ref()?.shared.lock().unwrap();
        Some(shared.running.as_ref()?.node.status.timing())
    }

    /// Has the member's Raft start anew inside of its process; whether there is one.
    pub(crate) fn restart_raft(&self, heartbeat: Duration) -> bool {
        self.order_raft(heartbeat, Duration::MAX)
    }

    /// The same by somebody who stops waiting for it after so long.
    pub(crate) fn order_raft(&self, heartbeat: Duration, patience: Duration) -> bool {
        let Some(process) = &self.process else { return false };
        let running = process.shared.lock().unwrap().running.clone();
        let Some(running) = running else { return false };
        let timing = Timing { heartbeat, election: heartbeat * 10 };
        process.runtime.spawn(async move {
            let _ = tokio::time::timeout(patience, running.restart_raft(timing)).await;
        });
        true
    }

    /// Why the member has ended by itself.
    pub(crate) fn ended(&self) -> Option<String> {
        self.process.as_ref()?.shared.lock().unwrap().ended.clone()
    }

    /// Ends the member's process; its disk keeps what the kind of death leaves.
    pub(crate) fn die(&mut self, death: Death) {
        let Some(process) = self.process.take() else { return };
        self.still_until = None;
        // Closing RocksDB would write what a crash loses, so the image is taken before.
        let from = self.state_dir();
        self.image += 1;
        take_image(&from, &self.state_dir());
        {
            // As the command line notes it in the data directory.
            let shared = process.shared.lock().unwrap();
            self.is_recovered |= self.recovery.is_some() && shared.running.is_some();
            self.recovery = self.recovery.or(shared.recovery);
        }
        process.gone.cancel();
        drop(process);
        fs::remove_dir_all(from).unwrap();
        self.fail_no_more();
        self.is_failing = false;
        // Power may have gone in the very moment in which the member was to be killed.
        if death == Death::PowerLoss || !self.files.has_power() {
            self.files.lose_power();
        }
    }

    /// Power goes at the n-th operation of the disk from now on.
    pub(crate) fn fail_at(&mut self, operation: u64) {
        self.is_failing = true;
        self.files.fail_after(operation, Fault::Power);
    }

    pub(crate) fn fail_no_more(&self) {
        self.files.fail_no_more();
    }

    /// How many snapshots have been put in the place of the state since the member last started.
    pub(crate) fn snapshots(&self) -> u64 {
        self.generation() - self.first_generation
    }

    fn generation(&self) -> u64 {
        let current = fs::read_to_string(self.state_dir().join("CURRENT")).unwrap_or_default();
        let name = current.split_whitespace().next().unwrap_or_default();
        name.trim_start_matches("state-").parse().unwrap_or(1)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.process = None;
    }
}

pub(crate) fn log_options() -> log::Options {
    log::Options {
        dir: "/log".into(),
        group: 0,
        // Small, so that segments follow each other and old entries are read from files.
        segment_bytes: 16 << 10,
        cache_bytes: 4 << 10,
    }
}

/// As if somebody asked the leader again and again for what needs the newest commands.
async fn want_format(node: server::node::Node, newest: Format) {
    loop {
        tokio::time::sleep(Duration::from_secs(4)).await;
        if *node.status.leader().borrow() == Some(node.identity.member) {
            let _ = node.formats.require(newest).await;
        }
    }
}

async fn live(
    options: impl Future<Output = Options>,
    requests: endpoint::Requests,
    shared: Arc<Mutex<Shared>>,
) {
    let options = Box::pin(options).await;
    let newest = options.formats.newest();
    let ended = match Running::start(options).await {
        Err(error) => format!("did not start: {error}"),
        Ok(running) => {
            let running = Arc::new(running);
            shared.lock().unwrap().running = Some(running.clone());
            tokio::spawn(endpoint::serve(running.node.clone(), requests));
            tokio::spawn(want_format(running.node.clone(), newest));
            let ended = running.ended().await;
            if let Ended::Recovering(recovery) = &ended {
                shared.lock().unwrap().recovery = Some(*recovery);
            }
            format!("{ended:?}")
        }
    };
    shared.lock().unwrap().ended = Some(ended);
}
