//! Member lifecycle: start, readiness and shutdown.

mod foundation;
mod jobs;
mod node;
mod open;
mod peer_services;
mod request_path;

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;

use self::{foundation::Foundation, open::OpenedStorage};
use crate::{
    ExitReason, Node, Options,
    bootstrap::{
        applied_state::AppliedState,
        peers::{MemberFilter, transport_options},
        roles,
    },
    election::placement::Placement,
    integrity::corruption::HashChecker,
    membership::publish::set_addresses,
};
use orrery_concurrency::watch;
use orrery_migration::MigrationSender;
use orrery_net::PeerUrl;
use orrery_proto::{etcdserverpb::Member, peer::ProcessStart};
use orrery_raft::{LocalReads, Peers, Raft, RaftDeps, StartError, transport::BoundListener};
use orrery_requests::{
    BackgroundTasks, leadership::transfer_leader, lease::lessor::Lessor,
    peer_rpc::leader_client::LeaderClient, proposal::pending::PendingProposals,
};
use orrery_tables::membership::Members;
use orrery_types::Timing;

/// Background tasks that are not spawned yet.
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
        let OpenedStorage { storage, log, writer, hub, memory, initial_members } =
            OpenedStorage::open(&options)?;
        let reads = local_reads(&options).await;
        let pending = PendingProposals::new(options.identity.member, options.epoch);
        let lessor = Arc::new(OnceLock::new());
        let (state, mut notifier) = AppliedState::new(&options, &storage, &hub, &pending, &lessor)?;
        let (exit, exit_rx) = watch::channel(None);
        let filter = MemberFilter::new(
            (options.identity.member, options.incarnation),
            state.members.clone(),
            storage.clone(),
            exit.clone(),
        );
        let filter = Arc::new(filter.forced(options.force_new_cluster.is_some()));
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

        let base = Foundation { options, raft, storage, hub, state, pending, exit };
        let (migration_tx, migration_rx) = MigrationSender::new();
        let services = peer_services::build(&base, migration_tx);
        let leader = LeaderClient::new(base.raft.clone(), services.local_handler());
        let mut all = Jobs::new();
        let path = request_path::build(&base, &services, &leader, &mut all);
        let node = node::build(&base, &services, &leader, path, &mut all);
        // Cannot fail: this is the only writer.
        let _ = lessor.set(services.lessor.clone());

        peer_services::serve(&base, listeners, incoming, &services);
        base.raft.run(first_election.early(base.options.settings.initial_election_tick_advance));

        all.extend(jobs::migration(&base, &node, migration_rx));
        all.extend(jobs::membership(&base, &node, !initial_members.is_empty()));
        all.extend(jobs::health(&base, &node, checker));
        all.extend(jobs::storage(&base, &node, memory));
        all.extend(jobs::leadership(&base, &node, &services, leader));
        fail::fail_point!("tasks-start-late");
        let tasks = BackgroundTasks::default();
        all.into_iter().for_each(|job| tasks.spawn(job));

        Ok(RunningNode {
            node,
            raft: base.raft,
            peers,
            members: base.state.members,
            exit_rx,
            pending: base.pending,
            placement: services.placement,
            lessor: services.lessor,
            tasks,
        })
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
        let id = self.node.identity.member;
        let mut members = self.members.clone();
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

async fn bind_peer_urls(peers: &Peers, urls: &[PeerUrl]) -> Result<Vec<BoundListener>, StartError> {
    let mut listeners = Vec::new();
    for url in urls {
        let bound = peers.bind(url).await;
        listeners.push(bound.map_err(|error| StartError::Bind { url: url.to_string(), error })?);
    }
    Ok(listeners)
}
