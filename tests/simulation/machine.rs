//! A simulated machine: a persistent disk, and a member that can be killed, paused and restarted.

pub(crate) mod clock;
mod disk_delay;
mod disk_loss;
mod raft_calls;

use std::{
    cell::RefCell,
    fs,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use orrery_member::{
    AdvertisedUrls, CorruptionConfig, ExitReason, Options, RunningNode, StatusHandle, TimingPolicy,
};
use orrery_proto::{
    Format, command::ForceNewCluster, etcdserverpb::Member, read_mode::ReadMode, region::Recovery,
};
use orrery_raft::Formats;
use orrery_raft_log::{Fault, FaultyFs, FileSystem};
use orrery_requests::{HealthState, Labels, Role};
use orrery_settings::Settings;
use orrery_types::{ClusterId, Identity, MemberId, Timing};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tempfile::TempDir;
use tokio::runtime::{Builder, RngSeed, Runtime};
use tokio_util::sync::CancellationToken;

use orrery_testkit::directory::crash_copy;

pub(crate) use self::disk_delay::Disks;
use super::{
    endpoint::{self, Endpoint},
    mutants::{Forgery, ForgingNetwork},
    network::{Nic, NicReceiver},
};

pub(crate) const MEMBERS: usize = 3;

/// Role of each member.
pub(crate) type Roles = [Role; MEMBERS];

pub(crate) const VOTERS: Roles = [Role::Voter; MEMBERS];
pub(crate) const WITH_WITNESS: Roles = [Role::Voter, Role::Voter, Role::Witness];

const HEARTBEAT: Duration = Duration::from_millis(25);
pub(crate) const ELECTION: Duration = Duration::from_millis(250);

/// Server-side request timeout.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A step of simulated time.
pub(crate) const STEP: Duration = Duration::from_millis(1);

/// Kind of process crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Crash {
    /// Written data is in the page cache and survives.
    Kill,
    /// Unsynced data is lost, fully or in part.
    PowerLoss,
}

/// A bug injected to verify that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    None,
    /// A member loses its vote on restart.
    LostVote,
    /// The bug is a failpoint hit only by an in-process Raft restart, so no process is killed.
    OnRaftRestart,
    /// Log fsync is a no-op.
    NoSync,
    /// Peer responses are forged.
    Forged(Forgery),
}

pub(crate) struct Machine {
    pub index: usize,
    pub endpoint: Endpoint,
    pub files: FaultyFs,
    pub clock: Arc<clock::SimulatedClock>,
    pub disk_delays: disk_delay::DiskDelays,
    /// Receives the host side of the new NIC each time the member starts.
    pub nic_slot: Rc<RefCell<Option<NicReceiver>>>,
    /// A power failure is armed and may hit any disk operation.
    pub is_failing: bool,
    /// Step until which the member is paused.
    pub paused_until: Option<u64>,
    pub settings: Settings,
    /// The value of `--region`.
    pub region: String,
    pub advertised: AdvertisedUrls,
    /// Heartbeat interval for the next start; `None` to derive it from round trips.
    pub heartbeat: Option<Duration>,
    /// Newest format supported by the binary used for the next start.
    pub max_format: Format,
    /// Format recorded in the data directory.
    stored_format: Arc<Mutex<Format>>,
    /// The new cluster's parameters, if a forced recovery was requested.
    pub recovery: Option<Recovery>,
    pub joining: disk_loss::JoinState,
    /// Whether `recovery` has been applied.
    is_recovered: bool,
    rng: StdRng,
    role: Role,
    bug: Bug,
    root: TempDir,
    /// Sequence number of the current state directory image.
    image: u64,
    /// State generation at the last start.
    first_generation: u64,
    process: Option<Process>,
}

/// A running member. Field order matters: the runtime must be dropped after the state it hosts.
struct Process {
    state: Arc<Mutex<ProcessState>>,
    /// Cancelled before the tasks are dropped, because their drop order is not deterministic.
    shutdown: CancellationToken,
    runtime: Runtime,
    /// Last step executed, initially the step at which the process started.
    clock: u64,
}

#[derive(Default)]
struct ProcessState {
    running: Option<Arc<RunningNode>>,
    exit_reason: Option<String>,
    recovery: Option<Recovery>,
}

pub(crate) fn host(index: usize) -> String {
    format!("m{}", index + 1)
}

pub(crate) fn id(index: usize) -> MemberId {
    MemberId(index as u64 + 1)
}

/// Creates a deterministic runtime that runs on simulated time.
pub(crate) fn paused_runtime(rng: &mut StdRng) -> Runtime {
    let seed = RngSeed::from_bytes(&rng.random::<[u8; 32]>());
    Builder::new_current_thread().enable_time().start_paused(true).rng_seed(seed).build().unwrap()
}

/// Creates a temporary directory, on tmpfs if available.
fn temp_dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let builder = || tempfile::Builder::new().prefix("orrery-sim-").rand_bytes(8).to_owned();
    if memory.is_dir() { builder().tempdir_in(memory) } else { builder().tempdir() }.unwrap()
}

impl Machine {
    pub(crate) fn new(index: usize, seed: u64, role: Role, bug: Bug) -> Machine {
        let mut rng = StdRng::seed_from_u64(seed);
        Machine {
            index,
            endpoint: Endpoint::default(),
            files: FaultyFs::new(rng.random()),
            disk_delays: disk_delay::DiskDelays::default(),
            nic_slot: Rc::default(),
            clock: Arc::default(),
            is_failing: false,
            paused_until: None,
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
            region: String::new(),
            advertised: AdvertisedUrls::default(),
            heartbeat: Some(HEARTBEAT),
            max_format: Format::FIRST,
            stored_format: Arc::default(),
            recovery: None,
            joining: disk_loss::JoinState::default(),
            is_recovered: false,
            rng,
            role,
            bug,
            root: temp_dir(),
            image: 0,
            first_generation: 1,
            process: None,
        }
    }

    fn state_dir(&self) -> PathBuf {
        self.root.path().join(self.image.to_string())
    }

    /// Returns the number of crashes so far, which identifies the current process.
    pub(crate) fn crash_count(&self) -> u64 {
        self.image
    }

    pub(crate) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) fn start(&mut self, now: u64) {
        if self.bug == Bug::LostVote && self.image > 0 {
            self.files = super::mutants::without_vote(&self.files, self.rng.random());
        }
        self.first_generation = self.generation();
        let shutdown = CancellationToken::new();
        let (nic, commands) = Nic::new(shutdown.clone());
        *self.nic_slot.borrow_mut() = Some(commands);
        let runtime = paused_runtime(&mut self.rng);
        let state = Arc::new(Mutex::new(ProcessState::default()));
        let options = self.joining.clone().before_start(self.options(nic));
        runtime.spawn(run_member(options, self.endpoint.open(shutdown.clone()), state.clone()));
        // Align later deadlines to whole milliseconds.
        runtime.block_on(async { tokio::time::sleep(STEP).await });
        self.process = Some(Process { state, shutdown, runtime, clock: now });
    }

    fn options(&mut self, nic: Nic) -> Options {
        let url = |index| format!("http://{}:2380", host(index));
        let members = (0..MEMBERS).map(|index| Member {
            id: id(index).0,
            name: host(index),
            peer_ur_ls: vec![url(index)],
            ..Member::default()
        });
        let files: Arc<dyn FileSystem> = match self.bug {
            Bug::NoSync => Arc::new(orrery_raft_log::NoSyncFs(self.files.clone())),
            _ => Arc::new(self.files.clone()),
        };
        let network: Arc<dyn orrery_net::Network> = match self.bug {
            Bug::Forged(forgery) => Arc::new(ForgingNetwork(nic, forgery)),
            _ => Arc::new(nic),
        };
        let (cluster, member) = (self.recovery.map_or(7, |r| r.cluster_id), self.id());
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
            epoch: self.rng.random(),
            name: host(self.index),
            client_urls: vec![format!("http://{}:2379", host(self.index))],
            labels: Labels {
                role: self.role.into(),
                region: self.region.clone(),
                ..Labels::default()
            },
            initial_members: members.collect(),
            timing: self.heartbeat.map_or(TimingPolicy::Measured, |heartbeat| {
                TimingPolicy::Preferred(Timing { heartbeat, election: heartbeat * 10 })
            }),
            settings: self.settings,
            request_timeout: REQUEST_TIMEOUT - ELECTION * 2,
            disk_paths: Vec::new(),
            corruption: CorruptionConfig::default(),
            credentials: orrery_requests::auth::Options {
                by_certificate: true,
                ..Default::default()
            },
            admin: self.admin_options(),
            log: log_options(),
            files,
            state_dir: Some(self.state_dir()),
            had_store: false,
            is_log_converted: false,
            workers: self.disk_delays.workers(),
            network,
            clocks: self.clock.clone(),
            peer_tls: None,
            peer_listen: vec![url(self.index).parse().unwrap()],
            version: "3.7.0".to_owned(),
            formats: self.formats(),
            advertised: self.advertised.clone(),
            force_new_cluster: is_forced.then_some(forced),
            seed: self.rng.random(),
        }
    }

    fn formats(&self) -> Formats {
        let stored_format = self.stored_format.clone();
        let persist = move |format| {
            *stored_format.lock().unwrap() = format;
            Ok(())
        };
        Formats::new(self.max_format, self.stored_format(), Arc::new(persist))
    }

    pub(crate) fn stored_format(&self) -> Format {
        *self.stored_format.lock().unwrap()
    }

    /// Runs the member for one step, first advancing its clock if it was paused.
    pub(crate) fn step(&mut self, now: u64) {
        self.disk_delays.step(now);
        self.clock.step();
        if self.paused_until.is_some_and(|until| now < until) {
            return;
        }
        self.paused_until = None;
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
        let state = self.process.as_ref()?.state.lock().unwrap();
        let status = &state.running.as_ref()?.node.status;
        let leader = (*status.leader().borrow())?;
        Some((status.term(), leader))
    }

    /// Returns the applied index.
    pub(crate) fn applied(&self) -> Option<u64> {
        let state = self.process.as_ref()?.state.lock().unwrap();
        Some(state.running.as_ref()?.node.status.applied_index())
    }

    /// Returns the applied index, if the member serves its store to clients.
    pub(crate) fn served_index(&self) -> Option<u64> {
        let state = self.process.as_ref()?.state.lock().unwrap();
        let status = &state.running.as_ref()?.node.status;
        status.has_caught_up().then(|| status.applied_index())
    }

    /// Returns the read mode if the member can use it.
    pub(crate) fn usable_read_mode(&self) -> Option<ReadMode> {
        let state = self.process.as_ref()?.state.lock().unwrap();
        let status = state.running.as_ref()?.node.admin.read_mode();
        status.fallback.is_empty().then(|| status.mode())
    }

    pub(crate) fn status(&self) -> Option<StatusHandle> {
        Some(self.process.as_ref()?.state.lock().unwrap().running.as_ref()?.node.status.clone())
    }

    /// Returns the health state.
    pub(crate) fn health(&self) -> Option<HealthState> {
        let state = self.process.as_ref()?.state.lock().unwrap();
        Some(state.running.as_ref()?.node.status.health().state())
    }

    /// Returns the active election timing.
    pub(crate) fn timing(&self) -> Option<Timing> {
        let state = self.process.as_ref()?.state.lock().unwrap();
        Some(state.running.as_ref()?.node.status.timing())
    }

    /// Stops the member's tasks as a removal does, and runs it for one more step. Its endpoint
    /// stays open. The world must not advance afterwards.
    pub(crate) fn stop(&self) {
        let process = self.process.as_ref().expect("the member is up");
        let running = process.state.lock().unwrap().running.clone().expect("the member runs");
        process.runtime.spawn(async move { running.stop().await });
        process.runtime.block_on(async { tokio::time::sleep(STEP).await });
    }

    /// Returns the reason if the member has exited on its own.
    pub(crate) fn exit_reason(&self) -> Option<String> {
        self.process.as_ref()?.state.lock().unwrap().exit_reason.clone()
    }

    /// Crashes the member. The kind of crash determines what survives on disk.
    pub(crate) fn crash(&mut self, kind: Crash) {
        let Some(process) = self.process.take() else { return };
        self.paused_until = None;
        // Copy the state first: closing RocksDB would flush data that a crash loses.
        let from = self.state_dir();
        self.image += 1;
        crash_copy(&from, &self.state_dir());
        {
            // Mirrors what the CLI persists in the data directory.
            let state = process.state.lock().unwrap();
            self.is_recovered |= self.recovery.is_some() && state.running.is_some();
            self.recovery = self.recovery.or(state.recovery);
        }
        process.shutdown.cancel();
        drop(process);
        fs::remove_dir_all(from).unwrap();
        self.clear_faults();
        self.is_failing = false;
        // Power may have failed in the same step as the kill.
        if kind == Crash::PowerLoss || !self.files.has_power() {
            self.files.lose_power();
        }
    }

    /// Arms a power failure at the n-th disk operation from now.
    pub(crate) fn fail_at(&mut self, operation: u64) {
        self.is_failing = true;
        self.files.fail_after(operation, Fault::PowerLoss);
    }

    /// Returns false once an armed power failure has hit, even if the process has not exited yet.
    pub(crate) fn has_power(&self) -> bool {
        self.files.has_power()
    }

    pub(crate) fn clear_faults(&self) {
        self.files.clear_fault();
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

pub(crate) fn log_options() -> orrery_raft_log::Options {
    // Small, to exercise segment rotation and reads from disk.
    let options = orrery_raft_log::Options::new("/log", 16 << 10, 4 << 10);
    orrery_raft_log::Options { marker_dir: Some("/".into()), ..options }
}

/// Periodically requires the newest format on the leader, as a client using a new feature would.
async fn require_format_loop(node: orrery_member::Node, newest: Format) {
    loop {
        tokio::time::sleep(Duration::from_secs(4)).await;
        if *node.status.leader().borrow() == Some(node.identity.member) {
            let _ = node.formats.require(newest).await;
        }
    }
}

async fn run_member(
    options: impl Future<Output = Options>,
    requests: endpoint::Requests,
    state: Arc<Mutex<ProcessState>>,
) {
    let options = Box::pin(options).await;
    let newest = options.formats.newest();
    let reason = match RunningNode::start(options).await {
        Err(error) => format!("failed to start: {error}"),
        Ok(running) => {
            let running = Arc::new(running);
            state.lock().unwrap().running = Some(running.clone());
            tokio::spawn(endpoint::serve(running.node.clone(), requests));
            tokio::spawn(require_format_loop(running.node.clone(), newest));
            let reason = running.wait_for_exit().await;
            if let ExitReason::Recovering(recovery) = &reason {
                state.lock().unwrap().recovery = Some(*recovery);
            }
            format!("{reason:?}")
        }
    };
    state.lock().unwrap().exit_reason = Some(reason);
}
