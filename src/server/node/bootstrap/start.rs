//! Member lifecycle: start, readiness and shutdown.

mod handles;
mod open;

use std::sync::{Arc, OnceLock};

use futures::{FutureExt, future::BoxFuture};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{handles::Handles, open::Opened};
use crate::{
    membership::Members,
    node::{
        Ended, Node, Options,
        bootstrap::{
            applied_state::Told,
            peer_requests::Answers,
            peers::{MembersGate, answer, connections},
            roles,
        },
        election::{placement::Placement, witness},
        integrity::corruption::{Comparison, Watchman},
        jobs,
        lease::lessor::LeaseKeeper,
        membership::{
            address_lookup,
            peer_address::Traveller,
            publish::{Introduction, address_members, introduce, set_addresses},
        },
        proposal::pending::Replies,
        version::VersionPage,
    },
    raft::{Answering, Incoming, Parts, Peers, Raft, StartError, transport},
};
use base::{
    network::PeerUrl,
    proto::{etcdserverpb::Member, peer::ProcessStart},
    sync::watch,
    types::Timing,
};

/// A running member and its background tasks.
pub struct Running {
    pub node: Node,
    raft: Raft,
    peers: Peers,
    members: watch::Receiver<Arc<Members>>,
    /// Set when this member must exit, for example because its peers have rejected it.
    refused: watch::Receiver<Option<Ended>>,
    replies: Replies,
    placement: Placement,
    keeper: LeaseKeeper,
    incarnation: u64,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Running {
    /// Starts a member and returns once it participates in Raft. Use [`RunningNode::ready`] to wait
    /// until it can serve clients.
    ///
    /// # Errors
    /// Fails if the log or the store cannot be opened, or the settings conflict.
    pub async fn start(options: Options) -> Result<Running, StartError> {
        let options = roles::settle(options);
        let Opened { storage, log, writer, meter, hub, founders } = Opened::open(&options)?;
        let replies = Replies::new(options.identity.member, options.epoch);
        let keeper = Arc::new(OnceLock::new());
        let (told, mut announcer) = Told::new(&options, &storage, &replies, &keeper)?;
        let (end, refused) = watch::channel(None);
        let gate = Arc::new(MembersGate::new(told.members.clone(), end.clone()));
        let timing = options.timing.first(told.members.borrow().timing);
        let peers = Peers::new(connections(&options, timing, gate.clone()));
        let comparison = comparison(&options, timing, &told, &peers);
        compare_at_start(&options, &founders, &comparison, &peers).await?;
        let ports = open_ports(&peers, &options.peer_listen).await?;
        let (raft, incoming, first_election) = Raft::start(Parts {
            id: options.identity.member,
            start: ProcessStart { number: options.care.start_number, run: options.epoch },
            timing,
            settings: options.settings,
            log,
            writer,
            storage: storage.clone(),
            hub: hub.clone(),
            outlet: Box::new(move |notice| announcer.announce(notice)),
            peers: peers.clone(),
            workers: options.workers.clone(),
            in_force: told.authority.in_force.clone(),
            seed: options.seed,
        })
        .await?;
        gate.know(raft.participants());
        let shared = (hub, end.clone());
        let handles = Handles::new(&options, &raft, &storage, shared, replies.clone(), &told);
        let _ = keeper.set(handles.keeper.clone());
        let (answers, members) = (handles.answers, told.members);
        answer_others(&peers, ports, (incoming, answers, members.clone()), &options);
        raft.run(first_election.early(options.settings.initial_election_tick_advance));
        let introduction = Introduction::new(&options, !founders.is_empty(), end.clone());
        let asking = (handles.node.reader.clone(), handles.node.proposer.clone());
        let watchman = Watchman::new(comparison, options.corruption, asking, told.alarms);
        let connecting = connection_jobs(&raft, &members);
        let jobs = [
            jobs::keep_leases(handles.keeper.clone(), raft.clone()).boxed(),
            jobs::reconcile_members(raft.clone(), members.clone()).boxed(),
            roles::keep_log(&options, raft.clone(), storage.clone(), meter, &handles.node.space),
            witness::run(raft.clone(), handles.leader, handles.placement.clone()).boxed(),
            told.compactions.run(storage, raft.clone()).boxed(),
            introduce(handles.node.clone(), raft.clone(), members.clone(), introduction).boxed(),
            Traveller::new(&options, &handles.node.membership, &members, &end).run().boxed(),
            handles.placement.clone().keep(handles.node.proposer.clone()).boxed(),
            handles.timekeeper.clone().suspect().boxed(),
            handles.timekeeper.run(handles.node.proposer.clone()).boxed(),
            handles.node.space.clone().watch(raft.clone()).boxed(),
            watchman.run(raft.clone()).boxed(),
        ];
        let (tasks, stop) = run_all(handles.work.into_iter().chain(jobs).chain(connecting));
        Ok(Running {
            node: handles.node,
            raft,
            peers,
            members,
            refused,
            replies,
            placement: handles.placement,
            keeper: handles.keeper,
            incarnation: options.incarnation,
            tasks,
            stop,
        })
    }

    /// Waits until this member has published itself to the cluster and can serve clients.
    pub async fn ready(&self) {
        let mut members = self.members.clone();
        let is_introduced =
            |members: &Arc<Members>| members.knows(self.node.identity.member, self.incarnation);
        // An error means that the member has stopped, which is reported separately.
        let _ = members.wait_for(is_introduced).await;
    }

    /// Waits until the member must exit, for example on a fatal error or removal. Returns the
    /// reason.
    pub async fn ended(&self) -> Ended {
        let mut refused = self.refused.clone();
        let told = async {
            let told = refused.wait_for(Option::is_some).await;
            told.ok().and_then(|told| told.clone())
        };
        tokio::select! {
            reason = self.raft.failed() => Ended::Failed(reason),
            divergence = self.raft.diverged() => Ended::Diverged(divergence.to_string()),
            Some(ended) = told => ended,
            Some(()) = self.left() => Ended::Removed,
        }
    }

    /// Waits until this member has applied its own removal. Returns `None` if it stops first.
    async fn left(&self) -> Option<()> {
        let (id, mut members) = (self.node.identity.member, self.members.clone());
        members.wait_for(|members| members.is_removed(id)).await.ok()?;
        self.raft.participants().wait_for(|participants| !participants.contains(&id)).await.ok()?;
        // Give peers time to learn of the commit. Those that have will close their connections.
        tokio::time::sleep(self.raft.timing().election).await;
        Some(())
    }

    /// Restarts Raft with `timing`, until the cluster's timing is restored. Tests call this at
    /// arbitrary times to check that a restart loses nothing.
    pub async fn restart_raft(&self, timing: Timing) {
        self.raft.restart(timing).await;
    }

    /// Transfers leadership, if this member is the leader, to spare the cluster an election.
    pub async fn hand_over(&self) {
        let election = self.raft.timing().election;
        // Bounded: without a quorum, the lease checkpoint cannot commit and no member can take
        // over.
        let _ = tokio::time::timeout(election, self.keeper.tell_last()).await;
        let to = self.placement.successor();
        jobs::hand_over(&self.raft, to, election).await;
    }

    /// Stops Raft, the transport and all tasks. Transfer leadership first.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.raft.shut_down().await;
        self.peers.shutdown().await;
        self.tasks.close();
        self.tasks.wait().await;
        // Pending proposals can no longer be applied locally.
        self.replies.forget_all();
    }
}

fn comparison(options: &Options, timing: Timing, told: &Told, peers: &Peers) -> Comparison {
    Comparison {
        identity: options.identity,
        hashes: told.hashes.clone(),
        peers: peers.clone(),
        members: told.members.clone(),
        timeout: options.request_timeout + timing.election * 2,
    }
}

/// Runs the initial corruption check. No peer listener is open yet, so members that start
/// simultaneously fail to reach each other instead of waiting on each other.
async fn compare_at_start(
    options: &Options,
    founders: &[Member],
    comparison: &Comparison,
    peers: &Peers,
) -> Result<(), StartError> {
    if !options.corruption.at_start || !founders.is_empty() {
        return Ok(());
    }
    let members = comparison.members.borrow().clone();
    members.rows.iter().for_each(|row| set_addresses(peers, &row.member));
    comparison.at_start().await.map_err(|found| StartError::Inconsistent(found.to_string()))
}

/// Starts serving peer requests, and registers the addresses of the initial members.
fn answer_others(
    peers: &Peers,
    ports: Vec<transport::Bound>,
    (incoming, answers, members): (Incoming, Answers, watch::Receiver<Arc<Members>>),
    options: &Options,
) {
    let (version, reception) = (options.version.clone(), answers.reception.clone());
    let handler = Arc::new(Answering {
        incoming,
        call: Box::new(move |from, request| {
            let answers = answers.clone();
            async move { answer(&answers, from, request).await }.boxed()
        }),
        join: Box::new(move |asked| {
            let reception = reception.clone();
            async move { reception.join(asked).await }.boxed()
        }),
        members,
        version: Box::new(move |versions| VersionPage::new(&version, versions).json()),
    });
    ports.into_iter().for_each(|port| peers.serve(port, handler.clone()));
    options.founders.iter().for_each(|founder| set_addresses(peers, founder));
}

/// Returns the tasks that keep peer connections in line with membership and address changes.
fn connection_jobs(
    raft: &Raft,
    members: &watch::Receiver<Arc<Members>>,
) -> [BoxFuture<'static, ()>; 3] {
    [
        address_members(raft.peers().clone(), members.clone(), raft.participants()).boxed(),
        address_lookup::look_for_members(raft.clone(), members.clone()).boxed(),
        raft.history().clone().watch_connections().boxed(),
    ]
}

/// Spawns the background tasks, which run until the returned token is cancelled.
fn run_all(
    background: impl Iterator<Item = BoxFuture<'static, ()>>,
) -> (TaskTracker, CancellationToken) {
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    for work in background {
        tasks.spawn(stop.clone().run_until_cancelled_owned(work));
    }
    (tasks, stop)
}

async fn open_ports(peers: &Peers, urls: &[PeerUrl]) -> Result<Vec<transport::Bound>, StartError> {
    let mut ports = Vec::new();
    for url in urls {
        let bound = peers.bind(url).await;
        ports.push(bound.map_err(|error| StartError::Bind { url: url.to_string(), error })?);
    }
    Ok(ports)
}
