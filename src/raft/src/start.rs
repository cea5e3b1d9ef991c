//! Construction and startup of a Raft member.

use std::{
    io,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use futures::future::BoxFuture;
use tokio_util::task::TaskTracker;

use super::{
    ApplyListener, HistoryCheck, Inner, LocalReads, Raft, Timing,
    applied::ApplyProgress,
    apply::{Applier, GapPolicy, position_to_open},
    election::{self, ElectionTracker},
    incoming::RaftService,
    leadership::{self, LeaderContact},
    log_store::LogStore,
    participants::Participants,
    snapshot::outgoing::OutgoingSnapshots,
    supervisor::{InstanceDeps, RaftSupervisor},
    traces::EntryTraces,
    transport::Peers,
    workers::Workers,
};
use orrery_proto::peer::ProcessStart;
use orrery_raft_log::{Log, Writer};
use orrery_settings::Settings;
use orrery_state_machine::{AuthCache, StateMachine};
use orrery_storage::Storage;
use orrery_types::{MemberId, Version, Vote};
use orrery_watch_hub::WatchHub;

/// Dependencies of [`Raft::start`].
pub struct RaftDeps {
    pub id: MemberId,
    /// Identifies this start of the member's process.
    pub start: ProcessStart,
    pub timing: Timing,
    pub settings: Settings,
    pub log: Log,
    pub writer: Writer,
    pub storage: Storage,
    pub hub: WatchHub,
    pub listener: ApplyListener,
    /// Kept up to date with the applied auth state.
    pub auth_cache: AuthCache,
    pub peers: Peers,
    pub workers: Workers,
    pub reads: Arc<LocalReads>,
    /// Seeds the election timeouts.
    pub seed: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Timing(#[from] openraft::ConfigError),
    #[error(transparent)]
    Storage(#[from] orrery_storage::Error),
    #[error(transparent)]
    Log(#[from] orrery_raft_log::Error),
    #[error("cannot listen on {url}: {error}")]
    Bind { url: String, error: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Matches etcd's message.
    #[error(
        "invalid downgrade; server version is lower than determined cluster version \
         (current-server-version: {server}, determined-cluster-version: {cluster})"
    )]
    OlderThanCluster { server: String, cluster: Version },
    #[error(
        "--role=read: the cluster has this member as a voter, and voters cannot be demoted; \
         remove it and add it again, with a new --data-dir, using `etcdctl member add --learner`"
    )]
    AlreadyVoter,
    /// Holds the path of the log's directory, or of its newest file.
    #[error(
        "the Raft log in {} is missing, and with it the latest writes and this member's vote; put \
         its files back or replace the member. If this is the only copy of the data, \
         --force-new-cluster continues without those writes",
        .0.display()
    )]
    LogMissing(std::path::PathBuf),
    #[error(
        "the store in {} is missing or older than the Raft log; put its files back or replace the \
         member",
        .0.display()
    )]
    StoreMissing(std::path::PathBuf),
    /// The local data differs from that of other members.
    #[error("{0}")]
    Inconsistent(String),
    #[error("{0}")]
    Raft(String),
}

impl RaftDeps {
    /// Applies the committed entries of the log. The returned applier takes over the listener.
    fn replay(&mut self) -> Result<Applier, StartError> {
        let machine = StateMachine::open_with_cache(self.storage.clone(), self.auth_cache.clone())?;
        let mut applier = Applier {
            machine: machine.read_by(Some(self.start.run)),
            storage: self.storage.clone(),
            hub: self.hub.clone(),
            applied: ApplyProgress::default(),
            listener: std::mem::replace(&mut self.listener, Box::new(drop)),
            auth_cache: self.auth_cache.clone(),
            gaps: GapPolicy::Reject,
            tracer: EntryTraces::default(),
            formats: self.peers.formats(),
            settings: self.settings,
        };
        applier.replay(&self.log)?;
        Ok(applier)
    }
}

impl Raft {
    /// Replays the log into the state machine and builds the Raft member. Peer messages are handled
    /// once the returned [`RaftService`] is registered with [`Peers`].
    ///
    /// # Errors
    /// Fails if the settings are inconsistent, or the log or state cannot be read.
    pub fn start(
        deps: RaftDeps,
    ) -> BoxFuture<'static, Result<(Raft, RaftService, FirstElection), StartError>> {
        // Boxed, because a future is otherwise compiled in each crate that polls it.
        Box::pin(Self::start_tasks(deps))
    }

    async fn start_tasks(
        mut deps: RaftDeps,
    ) -> Result<(Raft, RaftService, FirstElection), StartError> {
        let contact = LeaderContact::default();
        let applier = deps.replay()?;
        let applied = applier.applied.clone();
        let tracer = applier.tracer.clone();
        let position = applier.machine.position().applied;
        let reader = deps.log.reader();
        let history = HistoryCheck::new(
            deps.start,
            position,
            applied.clone(),
            reader.clone(),
            deps.peers.clone(),
        );
        let (_, membership) = position_to_open(applier.machine.position().clone())?;
        let (participants_tx, participants) = Participants::new(Some(membership.membership()));
        let snapshots = OutgoingSnapshots::new(deps.seed);
        let (machine, apply_loop) =
            applier.split(deps.log.clone(), snapshots.clone(), deps.reads.clone());
        deps.workers.run("apply", apply_loop)?;
        deps.workers.run("log", deps.writer.run())?;
        raise_vote(&deps.log, applied.terms().at_least(0)).await?;
        let durable = deps.storage.clone();
        let out = leadership::Publishers::default();
        let log = LogStore::new(
            deps.log,
            Arc::new(move || durable.durable()),
            tracer.clone(),
            deps.reads.clone(),
        );
        let may_campaign = Arc::new(AtomicBool::new(true));
        let instance_deps = InstanceDeps {
            id: deps.id,
            settings: deps.settings,
            log: log.clone(),
            machine,
            peers: deps.peers.clone(),
            leader: out.leader.subscribe(),
            election: out.election.subscribe(),
            may_campaign: may_campaign.clone(),
            snapshots: snapshots.clone(),
            tracer,
            history: history.clone(),
            rng: StdRng::seed_from_u64(deps.seed),
        };
        let supervisor = RaftSupervisor::new(instance_deps, deps.timing).await?;
        let raft = Raft(Arc::new(Inner {
            id: deps.id,
            supervisor: supervisor.clone(),
            leadership: out.leadership.subscribe(),
            leader: out.leader.subscribe(),
            election: out.election.subscribe(),
            participants,
            applied,
            peers: deps.peers.clone(),
            snapshots,
            snapshot_tasks: TaskTracker::new(),
            elections: ElectionTracker::new(may_campaign),
            transfers: Default::default(),
            witnesses: Default::default(),
            history,
            contact: contact.clone(),
            log: reader,
            reads: deps.reads,
            clock: super::WallClock::new(),
            retention: log.retention.clone(),
            append_time: log.append_time.clone(),
            batcher: Default::default(),
        }));
        tokio::spawn(leadership::run(
            deps.id,
            supervisor,
            contact.clone(),
            log.reconfigured.clone(),
            out,
            participants_tx,
        ));
        let incoming = RaftService::new(raft.clone(), contact.clone(), deps.storage, log);
        Ok((raft, incoming, FirstElection::new(contact, deps.timing, !deps.seed)))
    }

    /// Starts campaigning and voting. No messages are sent before this call.
    pub fn run(&self, first: FirstElection) {
        self.0.supervisor.current().start(&self.0.peers, &self.0.election, first.seed);
        tokio::spawn(first.run(self.clone()));
        election::spawn_tasks(self);
    }
}

/// Ensures that the next election uses a term above `min_term`, the cluster's term before it was
/// restored or adopted. The saved vote is for no member.
async fn raise_vote(log: &Log, min_term: u64) -> io::Result<()> {
    if log.state().vote.map_or(0, |vote| vote.term) < min_term {
        log.save_vote(Vote { term: min_term, node: 0, committed: false }).await
    } else {
        Ok(())
    }
}

/// Early election after startup, like etcd's `--initial-election-tick-advance`. A member that has
/// neither led nor heard from a leader campaigns after a short delay instead of openraft's full
/// election timeout. It starts with a pre-vote, which a quorum with a leader rejects, so a restart
/// does not disrupt the cluster.
pub struct FirstElection {
    contact: LeaderContact,
    /// Much shorter than an election timeout. Randomized to avoid split votes among members that
    /// start together.
    delay: Duration,
    /// Campaign early only in a single-member cluster.
    only_if_alone: bool,
    /// Seeds the remaining randomness in Raft.
    seed: u64,
}

impl FirstElection {
    fn new(contact: LeaderContact, timing: Timing, seed: u64) -> FirstElection {
        let mut rng = StdRng::seed_from_u64(seed);
        let delay = (timing.heartbeat * 3).mul_f64(rng.random_range(0.0..1.0));
        FirstElection { contact, delay, only_if_alone: false, seed: rng.random() }
    }

    /// If `early` is false, only a sole member campaigns before the election timeout.
    pub fn early(self, early: bool) -> FirstElection {
        FirstElection { only_if_alone: !early, ..self }
    }

    async fn run(self, raft: Raft) {
        if self.only_if_alone && raft.membership().participants().borrow().len() > 1 {
            return;
        }
        // Any leader cancels the election, even if it is gone when the delay ends. A member that
        // led has had no leader contact, and would otherwise campaign against its own successor.
        let mut leader = raft.0.leader.clone();
        if tokio::time::timeout(self.delay, leader.wait_for(Option::is_some)).await.is_ok() {
            return;
        }
        if self.contact.last().is_none()
            && raft.membership().is_voter()
            && raft.elections().may_campaign()
        {
            // Fails only if Raft has stopped, which is reported elsewhere.
            let _ = raft.acquire().await.trigger().elect(true).await;
        }
    }
}
