//! A simulated machine: a persistent disk, and a member that can be killed, paused and restarted.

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

/// Role of each member.
pub(crate) type Roles = [Role; MEMBERS];

pub(crate) const VOTERS: Roles = [Role::Voter; MEMBERS];
pub(crate) const WITH_A_WITNESS: Roles = [Role::Voter, Role::Voter, Role::Witness];

const HEARTBEAT: Duration = Duration::from_millis(25);
pub(crate) const ELECTION: Duration = Duration::from_millis(250);

/// Server-side request timeout.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A step of simulated time.
pub(crate) const STEP: Duration = Duration::from_millis(1);

/// Kind of process crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Death {
    /// Written data is in the page cache and survives.
    Kill,
    /// Unsynced data is lost, fully or in part.
    PowerLoss,
}

/// A bug injected to verify that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Broken {
    Not,
    /// A member loses its vote on restart.
    VoteForgotten,
    /// The bug is a failpoint hit only by an in-process Raft restart, so no process is killed.
    WhereRaftRestarts,
    /// Log fsync is a no-op.
    NoSync,
    /// Peer responses are forged.
    Flattered(Lie),
}

pub(crate) struct Machine {
    pub index: usize,
    pub door: Door,
    pub files: FaultyFiles,
    /// Receives the host side of the new NIC each time the member starts.
    pub slot: Rc<RefCell<Option<Orders>>>,
    /// A power failure is armed and may hit any disk operation.
    pub is_failing: bool,
    /// Step until which the member is paused.
    pub still_until: Option<u64>,
    pub settings: Settings,
    /// Heartbeat interval for the next start.
    pub heartbeat: Duration,
    /// Newest format supported by the binary used for the next start.
    pub program: Format,
    /// Format recorded in the data directory.
    noted: Arc<Mutex<Format>>,
    /// The new cluster's parameters, if the member was told to force recovery.
    pub recovery: Option<Recovery>,
    pub joining: disk_loss::Joining,
    /// Whether `recovery` has been applied.
    is_recovered: bool,
    random: StdRng,
    role: Role,
    broken: Broken,
    root: TempDir,
    /// Sequence number of the current state directory image.
    image: u64,
    /// State generation at the last start.
    first_generation: u64,
    process: Option<Process>,
}

/// A running member. Field order matters: the runtime must be dropped after the state it hosts.
struct Process {
    shared: Arc<Mutex<Shared>>,
    /// Cancelled before the tasks are dropped, because their drop order is not deterministic.
    gone: CancellationToken,
    runtime: Runtime,
    /// Last step executed, initially the step at which the process started.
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

/// Creates a temporary directory, on tmpfs if available.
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
            // Small enough that a member needs a snapshot after 1 s of downtime.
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

    /// Returns the number of crashes so far, which identifies the current process.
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
        // Align later deadlines to whole milliseconds.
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

    /// Runs the member for one step, first advancing its clock if it was paused.
    pub(crate) fn step(&mut self, now: u64) {
        if self.still_until.is_some_and(|until| now < until) {
            return;
        }
        self.still_until = None;
        let Some(process) = &mut self.process else { return };
        let _span = tracing::info_span!("member", id = self.index + 1, now).entered();
        let missed = (now - process.clock).saturating_sub(1);
        if missed > 0 {
            // Time passed during the pause, so all due timers fire at once.
            let missed = STEP * u32::try_from(missed).unwrap();
            process.runtime.block_on(async { tokio::time::advance(missed).await });
        }
        process.runtime.block_on(async { tokio::time::sleep(STEP).await });
        process.clock = now;
    }

    /// Returns this member's view of the term and leader.
    pub(crate) fn leadership(&self) -> Option<(u64, MemberId)> {
        let shared = self.process.as_ref()?.shared.lock().unwrap();
        let status = &shared.running.as_ref()?.node.status;
        let leader = (*status.leader().borrow())?;
        Some((status.term(), leader))
    }

    /// Returns the applied index.
    pub(crate) fn applied(&self) -> Option<u64> {
        let shared = self.process.as_ref()?.shared.lock().unwrap();
        Some(shared.running.as_ref()?.node.status.now().applied_index)
    }

    /// Returns the active election timing.
    pub(crate) fn timing(&self) -> Option<Timing> {
        let shared = self.process.as_ref()?.shared.lock().unwrap();
        Some(shared.running.as_ref()?.node.status.timing())
    }

    /// Restarts Raft in-process. Returns `false` if the member is not running.
    pub(crate) fn restart_raft(&self, heartbeat: Duration) -> bool {
        self.order_raft(heartbeat, Duration::MAX)
    }

    /// Like `restart_raft`, but drops the call after `timeout`.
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

    /// Returns the reason if the member has exited on its own.
    pub(crate) fn ended(&self) -> Option<String> {
        self.process.as_ref()?.shared.lock().unwrap().ended.clone()
    }

    /// Crashes the member. The kind of crash determines what survives on disk.
    pub(crate) fn die(&mut self, death: Death) {
        let Some(process) = self.process.take() else { return };
        self.still_until = None;
        // Copy the state first: closing RocksDB would flush data that a crash loses.
        let from = self.state_dir();
        self.image += 1;
        take_image(&from, &self.state_dir());
        {
            // Mirrors what the CLI persists in the data directory.
            let shared = process.shared.lock().unwrap();
            self.is_recovered |= self.recovery.is_some() && shared.running.is_some();
            self.recovery = self.recovery.or(shared.recovery);
        }
        process.gone.cancel();
        drop(process);
        fs::remove_dir_all(from).unwrap();
        self.fail_no_more();
        self.is_failing = false;
        // Power may have failed in the same step as the kill.
        if death == Death::PowerLoss || !self.files.has_power() {
            self.files.lose_power();
        }
    }

    /// Arms a power failure at the n-th disk operation from now.
    pub(crate) fn fail_at(&mut self, operation: u64) {
        self.is_failing = true;
        self.files.fail_after(operation, Fault::Power);
    }

    pub(crate) fn fail_no_more(&self) {
        self.files.fail_no_more();
    }

    /// Returns the number of snapshots installed since the last start.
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
        // Small, to exercise segment rotation and reads from disk.
        segment_bytes: 16 << 10,
        cache_bytes: 4 << 10,
    }
}

/// Periodically requires the newest format on the leader, as a client using a new feature would.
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
        Err(error) => format!("failed to start: {error}"),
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
