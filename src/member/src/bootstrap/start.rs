//! Member lifecycle: start, readiness and shutdown.

mod handles;
mod open;

use std::sync::{Arc, OnceLock};

use futures::{FutureExt, future::BoxFuture};

use self::{handles::Handles, open::OpenedStorage};
use crate::{
    ExitReason, Node, Options,
    bootstrap::{
        applied_state::AppliedState,
        peer_requests::PeerRequestHandler,
        peers::{MemberFilter, delayed_reply, handle_request, transport_options},
        roles,
    },
    election::{placement::Placement, timing::ElectionTimeoutTuner, witness},
    integrity::corruption::{CorruptionChecker, HashChecker},
    membership::{
        address_lookup,
        peer_address::AddressAnnouncer,
        publish::{MemberAttributes, publish, set_addresses, sync_addresses},
        reconcile,
    },
    memory::MemoryTuner,
};
use orrery_concurrency::watch;
use orrery_net::PeerUrl;
use orrery_proto::{etcdserverpb::Member, peer::ProcessStart};
use orrery_raft::{
    LocalReads, Peers, Raft, RaftDeps, RaftHandler, RaftService, StartError,
    transport::BoundListener,
};
use orrery_raft_log::LogReader;
use orrery_requests::{
    BackgroundTasks, Error, Freshness,
    compaction::Compactions,
    leadership::transfer_leader,
    lease::lessor::{self, Lessor},
    proposal::pending::PendingProposals,
    version::VersionInfo,
};
use orrery_storage::Storage;
use orrery_tables::membership::Members;
use orrery_types::Timing;

type Jobs = Vec<BoxFuture<'static, ()>>;

/// A running member and its background tasks.
pub struct RunningNode {
    pub node: Node,
    raft: Raft,
    peers: Peers,
    members: watch::Receiver<Arc<Members>>,
    /// Set when this member must exit, for example because its peers have rejected it.
    exit_rx: watch::Receiver<Option<ExitReason>>,
    pending: PendingProposals,
    placement: Placement,
    lessor: Lessor,
    tasks: BackgroundTasks,
}

impl RunningNode {
    /// Starts a member and returns once it participates in Raft. Use [`RunningNode::ready`] to wait
    /// until it can serve clients.
    ///
    /// # Errors
    /// Fails if the log or the store cannot be opened, or the settings conflict.
    pub fn start(options: Options) -> BoxFuture<'static, Result<RunningNode, StartError>> {
        // Boxed, because a future is otherwise compiled in each crate that polls it.
        Box::pin(Self::start_subsystems(options))
    }

    async fn start_subsystems(options: Options) -> Result<RunningNode, StartError> {
        let options = roles::adjust_options(options);
        let OpenedStorage { storage, log, writer, reader, hub, memory, initial_members } =
            OpenedStorage::open(&options)?;
        let reads = local_reads(&options).await;
        let pending = PendingProposals::new(options.identity.member, options.epoch);
        let lessor = Arc::new(OnceLock::new());
        let (state, mut notifier) = AppliedState::new(&options, &storage, &hub, &pending, &lessor)?;
        let (exit, exit_rx) = watch::channel(None);
        let filter = member_filter(&options, &state, &storage, &exit);
        let timing = options.timing.initial(state.members.borrow().timing);
        let peers = Peers::new(transport_options(&options, timing, filter.clone()));
        let checker = checker(&options, timing, &state, &peers);
        initial_corruption_check(&options, &initial_members, &checker, &peers).await?;
        let listeners = bind_peer_urls(&peers, &options.peer_listen).await?;
        let (raft, incoming, first_election) = Raft::start(RaftDeps {
            id: options.identity.member,
            start: ProcessStart { number: options.admin.start_number, run: options.epoch },
            timing,
            settings: options.settings,
            log,
            writer,
            storage: storage.clone(),
            hub: hub.clone(),
            listener: Box::new(move |event| notifier.notify(event)),
            peers: peers.clone(),
            workers: options.workers.clone(),
            auth_cache: state.auth.cache.clone(),
            seed: options.seed,
            reads,
        })
        .await?;
        filter.set_participants(raft.membership().participants());
        let shared = (hub, exit.clone());
        let handles = Handles::new(&options, &raft, &storage, shared, pending.clone(), &state);
        let _ = lessor.set(handles.lessor.clone());
        let (handler, members) = (handles.handler, state.members);
        serve_peers(&peers, listeners, (incoming, handler, members.clone()), &options);
        raft.run(first_election.early(options.settings.initial_election_tick_advance));
        let attrs = MemberAttributes::new(&options, !initial_members.is_empty(), exit.clone());
        let access = (handles.node.reader.clone(), handles.node.proposer.clone());
        let checks = CorruptionChecker::new(checker, options.corruption, access, state.alarms);
        let announcer = AddressAnnouncer::new(&options, &handles.node.membership, &members, &exit);
        let jobs = vec![
            lessor::run(handles.lessor.clone(), raft.clone()).boxed(),
            roles::retain_log(
                &options,
                raft.clone(),
                storage.clone(),
                reader.clone(),
                &handles.node.quota,
            ),
            witness::run(raft.clone(), handles.leader, handles.placement.clone()).boxed(),
            publish(handles.node.clone(), raft.clone(), members.clone(), attrs).boxed(),
            announcer.run().boxed(),
            monitor_health(&options, &handles.node, reader, &members, pending.clone()),
            handles.node.quota.clone().run(raft.clone()).boxed(),
            checks.run(raft.clone()).boxed(),
        ];
        let store_jobs = store_jobs(&raft, storage, state.compactions, memory);
        let raft_jobs =
            raft_jobs(&raft, &members, &handles.node, (&handles.placement, handles.tuner));
        let peer_jobs = connection_jobs(&raft, &members);
        let tasks = spawn_all([handles.tasks, jobs, store_jobs, peer_jobs, raft_jobs]);
        let Handles { node, placement, lessor, .. } = handles;
        Ok(Self { node, raft, peers, members, exit_rx, pending, placement, lessor, tasks })
    }

    /// Waits until this process has joined a quorum and caught up with it.
    pub async fn ready(&self) {
        self.node.status.health().wait_healthy().await;
    }

    /// Waits until the member must exit, for example on a fatal error or removal. Returns the
    /// reason.
    pub async fn wait_for_exit(&self) -> ExitReason {
        let mut exit_rx = self.exit_rx.clone();
        let signal = async {
            let reason = exit_rx.wait_for(Option::is_some).await;
            reason.ok().and_then(|reason| reason.clone())
        };
        tokio::select! {
            reason = self.raft.failed() => ExitReason::Failed(reason),
            divergence = self.raft.diverged() => ExitReason::Diverged(divergence.to_string()),
            Some(reason) = signal => reason,
            Some(()) = self.wait_for_removal() => ExitReason::Removed,
        }
    }

    /// Waits until this member has applied its own removal. Returns `None` if it stops first.
    async fn wait_for_removal(&self) -> Option<()> {
        let (id, mut members) = (self.node.identity.member, self.members.clone());
        members.wait_for(|members| members.is_removed(id)).await.ok()?;
        self.raft
            .membership()
            .participants()
            .wait_for(|participants| !participants.contains(&id))
            .await
            .ok()?;
        // Give peers time to learn of the commit. Those that have will close their connections.
        tokio::time::sleep(self.raft.timing().election).await;
        Some(())
    }

    /// Restarts Raft with `timing`, until the cluster's timing is restored. Tests call this at
    /// arbitrary times to check that a restart loses nothing.
    pub async fn restart_raft(&self, timing: Timing) {
        self.raft.restart(timing).await;
    }

    /// Gets the leader re-elected in `term`, as a migration does. Only tests call this.
    pub async fn raise_term(&self, term: u64) {
        self.raft.elections().raise_term(term).await;
    }

    /// Transfers leadership, if this member is the leader, to spare the cluster an election.
    pub async fn transfer_leadership(&self) {
        let election = self.raft.timing().election;
        // Bounded: without a quorum, the lease checkpoint cannot commit and no member can take
        // over.
        let _ = tokio::time::timeout(election, self.lessor.final_checkpoint()).await;
        let to = self.placement.successor();
        transfer_leader(&self.raft, to, election).await;
    }

    /// Stops Raft, the transport and all tasks. Transfer leadership first.
    pub async fn stop(&self) {
        self.node.admission.auditor.close().await;
        self.tasks.cancel();
        self.raft.shut_down().await;
        self.peers.shutdown().await;
        self.tasks.wait().await;
        // Pending proposals can no longer be applied locally.
        self.pending.abort_all();
    }
}

/// Must precede the binding of ports, so that peers see a process that is down, not one that hangs.
async fn local_reads(options: &Options) -> Arc<LocalReads> {
    let Options { clocks, settings, formats, epoch, .. } = options;
    LocalReads::start(clocks.clone(), settings.clock_error_bound, formats, *epoch).await
}

fn member_filter(
    options: &Options,
    state: &AppliedState,
    storage: &Storage,
    exit: &watch::Sender<Option<ExitReason>>,
) -> Arc<MemberFilter> {
    let own = (options.identity.member, options.incarnation);
    Arc::new(MemberFilter::new(own, state.members.clone(), storage.clone(), exit.clone()))
}

fn checker(options: &Options, timing: Timing, state: &AppliedState, peers: &Peers) -> HashChecker {
    HashChecker {
        identity: options.identity,
        hashes: state.hashes.clone(),
        peers: peers.clone(),
        members: state.members.clone(),
        timeout: options.request_timeout + timing.election * 2,
    }
}

/// Runs the initial corruption check. No peer listener is open yet, so members that start
/// simultaneously fail to reach each other instead of waiting on each other.
async fn initial_corruption_check(
    options: &Options,
    initial_members: &[Member],
    checker: &HashChecker,
    peers: &Peers,
) -> Result<(), StartError> {
    if !options.corruption.at_start || !initial_members.is_empty() {
        return Ok(());
    }
    let members = checker.members.borrow().clone();
    members.rows.iter().for_each(|row| set_addresses(peers, &row.member));
    checker.initial_check().await.map_err(|err| StartError::Inconsistent(err.to_string()))
}

/// Starts serving peer requests, and registers the addresses of the initial members.
fn serve_peers(
    peers: &Peers,
    listeners: Vec<BoundListener>,
    (incoming, handler, members): (RaftService, PeerRequestHandler, watch::Receiver<Arc<Members>>),
    options: &Options,
) {
    let (version, admin) = (options.version.clone(), handler.admin.clone());
    let recovery = handler.recovery.clone();
    let handler = Arc::new(handler);
    let service = Arc::new(RaftHandler {
        incoming,
        call: Box::new(move |from, request| handle_request(handler.clone(), from, request).boxed()),
        delayed_reply: delayed_reply(),
        join: Box::new(move |req| {
            let admin = admin.clone();
            async move { admin.join(req).await }.boxed()
        }),
        members,
        initial_members: options.initial_members.clone(),
        forced_history: Box::new(move || recovery.forced_history()),
        version: Box::new(move |versions| VersionInfo::new(&version, versions).json()),
    });
    listeners.into_iter().for_each(|listener| peers.serve(listener, service.clone()));
    options.initial_members.iter().for_each(|member| set_addresses(peers, member));
}

/// Returns the task that maintains the health state.
fn monitor_health(
    options: &Options,
    node: &Node,
    log: LogReader,
    members: &watch::Receiver<Arc<Members>>,
    pending: PendingProposals,
) -> BoxFuture<'static, ()> {
    let health = node.status.health().clone();
    let monitor =
        health.run(members.clone(), options.initial_members.clone(), move || pending.oldest());
    let catch_up = catch_up(node.clone(), log, members.clone(), options.incarnation);
    futures::future::join(monitor, catch_up).map(drop).boxed()
}

/// Tells the health monitor when this process has caught up. Returns `None` if it stops first.
async fn catch_up(
    node: Node,
    log: LogReader,
    mut members: watch::Receiver<Arc<Members>>,
    incarnation: u64,
) -> Option<()> {
    let id = node.identity.member;
    members.wait_for(|members| members.has_incarnation(id, incarnation)).await.ok()?;
    // An earlier process may have published the member, so only a read index proves anything.
    loop {
        node.status.leader().wait_for(Option::is_some).await.ok()?;
        match node.reader.wait_fresh(Freshness::Linearizable, None).await {
            Ok(()) => break,
            Err(Error::Stopped) => return None,
            Err(_) => (),
        }
    }
    // After a crash, a new member must still know that it has the cluster's users and roles.
    log.flush().await.ok()?;
    node.status.health().set_caught_up();
    Some(())
}

/// Returns the tasks that write the store's backlog, compact it and size its caches.
fn store_jobs(
    raft: &Raft,
    storage: Storage,
    compactions: Compactions,
    memory: Option<MemoryTuner>,
) -> Jobs {
    // Like the memory budget, this uses real time, which simulated members do not have.
    let sizes = compactions.clone().measure_sizes(storage.clone(), raft.clone());
    let sizes = memory.is_some().then(|| sizes.boxed());
    let mut jobs =
        vec![storage.backlog_task().boxed(), compactions.run(storage, raft.clone()).boxed()];
    jobs.extend(memory.map(|tuner| tuner.run(raft.clone()).boxed()));
    jobs.extend(sizes);
    jobs
}

/// Returns the tasks that keep peer connections in line with membership and address changes.
fn connection_jobs(raft: &Raft, members: &watch::Receiver<Arc<Members>>) -> Jobs {
    vec![
        sync_addresses(raft.peers().clone(), members.clone(), raft.membership().participants())
            .boxed(),
        address_lookup::discover_peers(raft.clone(), members.clone()).boxed(),
        raft.history().clone().watch_connections().boxed(),
    ]
}

/// Returns the tasks that manage Raft's membership, leader, timing and read mode.
fn raft_jobs(
    raft: &Raft,
    members: &watch::Receiver<Arc<Members>>,
    node: &Node,
    (placement, tuner): (&Placement, ElectionTimeoutTuner),
) -> Jobs {
    vec![
        reconcile::run(raft.clone(), members.clone()).boxed(),
        placement.clone().run(node.proposer.clone()).boxed(),
        tuner.clone().run_failure_detector().boxed(),
        tuner.run(node.proposer.clone()).boxed(),
        raft.clone().follow_read_mode(members.clone()),
    ]
}

fn spawn_all(groups: impl IntoIterator<Item = Jobs>) -> BackgroundTasks {
    fail::fail_point!("tasks-start-late");
    let tasks = BackgroundTasks::default();
    groups.into_iter().flatten().for_each(|job| tasks.spawn(job));
    tasks
}

async fn bind_peer_urls(peers: &Peers, urls: &[PeerUrl]) -> Result<Vec<BoundListener>, StartError> {
    let mut listeners = Vec::new();
    for url in urls {
        let bound = peers.bind(url).await;
        listeners.push(bound.map_err(|error| StartError::Bind { url: url.to_string(), error })?);
    }
    Ok(listeners)
}
