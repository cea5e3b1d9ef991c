//! Construction and startup of a Raft member.

use std::{
    io,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use rand::{Rng, SeedableRng, rngs::StdRng};

use tokio_util::task::TaskTracker;

use super::{
    HistoryCheck, Outlet, Raft, Shared, Timing,
    applied::Applied,
    apply::{Applier, Gaps, open_position},
    election::{campaign::Candidacy, failure_detector::Silence},
    incoming::Incoming,
    leadership::{self, Heard},
    log_store::LogStore,
    participants::Participants,
    snapshot::outgoing::Pictures,
    supervisor::{Makings, Runs},
    traces::Traced,
    transport::Peers,
    workers::Workers,
};
use crate::{
    settings::Settings,
    state_machine::{InForce, StateMachine},
    storage::{self, Storage},
    watch::WatchHub,
};
use base::{
    log::{self, Log, Writer},
    proto::peer::ProcessStart,
    sync::watch,
    types::{MemberId, Version, Vote},
};

/// Dependencies of [`Raft::start`].
pub struct Parts {
    pub id: MemberId,
    /// Identifies this start of the member's process.
    pub start: ProcessStart,
    pub timing: Timing,
    pub settings: Settings,
    pub log: Log,
    pub writer: Writer,
    pub storage: Storage,
    pub hub: WatchHub,
    pub outlet: Outlet,
    /// Kept up to date with the applied auth state.
    pub in_force: InForce,
    pub peers: Peers,
    pub workers: Workers,
    /// Seeds the election timeouts.
    pub seed: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{0}")]
    Timing(#[from] openraft::ConfigError),
    #[error("{0}")]
    Storage(#[from] storage::Error),
    #[error("{0}")]
    Log(#[from] log::Error),
    #[error("cannot listen on {url}: {error}")]
    Bind { url: String, error: io::Error },
    #[error("{0}")]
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
    Votes,
    /// The local data differs from that of other members.
    #[error("{0}")]
    Inconsistent(String),
    #[error("{0}")]
    Raft(String),
}

impl Raft {
    /// Replays the log into the state machine and builds the Raft member. Peer messages are handled
    /// once the returned [`Incoming`] is registered with [`Peers`].
    ///
    /// # Errors
    /// Fails if the settings are inconsistent, or the log or state cannot be read.
    pub async fn start(parts: Parts) -> Result<(Raft, Incoming, FirstElection), StartError> {
        let machine = StateMachine::open_telling(parts.storage.clone(), parts.in_force.clone())?;
        let (applied, traced, heard) = (Applied::default(), Traced::default(), Heard::default());
        machine.position().applied.inspect(|id| applied.advance(id.index));
        let mut applier = Applier {
            machine,
            storage: parts.storage.clone(),
            hub: parts.hub,
            applied: applied.clone(),
            outlet: parts.outlet,
            in_force: parts.in_force,
            gaps: Gaps::Refused,
            traced: traced.clone(),
            formats: parts.peers.formats(),
            settings: parts.settings,
        };
        applier.read_terms()?;
        applier.catch_up(&parts.log)?;
        let position = (applier.machine.position().applied, applied.clone());
        let (meter, peers) = (parts.log.meter(), parts.peers.clone());
        let history = HistoryCheck::new(parts.start, position, meter.clone(), peers);
        let (_, membership) = open_position(applier.machine.position().clone())?;
        let (watched, participants) = Participants::new(Some(membership.membership()));

        let pictures = Pictures::new(parts.seed);
        let (machine, applying) = applier.split(parts.log.clone(), pictures.clone());
        parts.workers.run("apply", applying)?;
        parts.workers.run("log", parts.writer.run())?;
        raise_vote(&parts.log, applied.terms().at_least(0)).await?;
        let (durable, (leader_shown, leader)) = (parts.storage.clone(), watch::channel(None));
        let log = LogStore::new(parts.log, Arc::new(move || durable.durable()), traced.clone());
        let (kept, campaigns) = (log.kept.clone(), Arc::new(AtomicBool::new(true)));
        let makings = Makings {
            id: parts.id,
            settings: parts.settings,
            log: log.clone(),
            machine,
            peers: parts.peers.clone(),
            leader: leader.clone(),
            campaigns: campaigns.clone(),
            pictures: pictures.clone(),
            traced,
            history: history.clone(),
            random: StdRng::seed_from_u64(parts.seed),
        };
        let runs = Runs::new(makings, parts.timing).await?;

        let (shown, leadership) = leadership::Shown::new(leader_shown, watched);
        tokio::spawn(leadership::watch(parts.id, runs.clone(), heard.clone(), shown));
        let raft = Raft(Arc::new(Shared {
            id: parts.id,
            runs,
            leadership,
            leader,
            participants,
            applied,
            peers: parts.peers,
            pictures,
            snapshots_received: TaskTracker::new(),
            candidacy: Candidacy::new(campaigns),
            history,
            heard: heard.clone(),
            silence: Silence::default(),
            log: meter,
            clock: super::WallClock::new(),
            kept,
        }));
        let incoming = Incoming::new(raft.clone(), heard.clone(), parts.storage, log);
        Ok((raft, incoming, FirstElection::new(heard, parts.timing, !parts.seed)))
    }

    /// Starts campaigning and voting. No messages are sent before this call.
    pub fn run(&self, first: FirstElection) {
        self.0.runs.now().start(first.seed);
        tokio::spawn(first.hold(self.clone()));
        tokio::spawn(self.clone().watch_for_vacancy());
    }
}

/// Ensures that the next election uses a term above `min_term`, the cluster's term before it was
/// restored or adopted. The saved vote is for no member.
async fn raise_vote(log: &Log, least: u64) -> io::Result<()> {
    match log.state().vote.map_or(0, |vote| vote.term) < least {
        true => log.save_vote(Vote { term: least, node: 0, committed: false }).await,
        false => Ok(()),
    }
}

/// Early election after startup, like etcd's `--initial-election-tick-advance`. A member that has
/// not heard from a leader campaigns after a short delay instead of openraft's full election
/// timeout. It starts with a pre-vote, which a quorum with a leader rejects, so a restart does not
/// disrupt the cluster.
pub struct FirstElection {
    heard: Heard,
    /// Much shorter than an election timeout. Randomized to avoid split votes among members that
    /// start together.
    after: Duration,
    /// Campaign early only in a single-member cluster.
    only_alone: bool,
    /// Seeds the remaining randomness in Raft.
    seed: u64,
}

impl FirstElection {
    fn new(heard: Heard, timing: Timing, seed: u64) -> FirstElection {
        let mut random = StdRng::seed_from_u64(seed);
        let after = (timing.heartbeat * 3).mul_f64(random.random_range(0.0..1.0));
        FirstElection { heard, after, only_alone: false, seed: random.random() }
    }

    /// If `early` is false, only a sole member campaigns before the election timeout.
    pub fn early(self, early: bool) -> FirstElection {
        FirstElection { only_alone: !early, ..self }
    }

    async fn hold(self, raft: Raft) {
        if self.only_alone && raft.participants().borrow().len() > 1 {
            return;
        }
        tokio::time::sleep(self.after).await;
        let leads = raft.0.leader.borrow().is_some();
        if self.heard.last().is_none() && !leads && raft.is_voter() && raft.may_campaign() {
            // Fails only if Raft has stopped, which is reported elsewhere.
            let _ = raft.open().await.trigger().elect(true).await;
        }
    }
}
