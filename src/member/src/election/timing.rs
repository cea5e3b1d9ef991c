//! Automatic tuning of the election timeout. Every member measures round trips, the leader picks a
//! timing, and members adopt it one by one, the leader last.
//!
//! Adopting a timing restarts Raft. The member is unavailable for a few milliseconds, and has no
//! leader lease with which to reject votes until it hears from the leader again. While there is a
//! leader, only one member therefore restarts at a time, and the leader first transfers leadership.
//! Longer timeouts only make followers wait longer than necessary; shorter ones are introduced in
//! steps, so that the old leader's heartbeats remain frequent enough.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::election::placement::Placement;
use orrery_concurrency::watch;
use orrery_proto::{
    command::{TimingSet, command::Operation},
    peer::{self, TimingReply, TimingRequest},
};
use orrery_raft::{DetectionFloor, Raft};
use orrery_requests::{leadership::leader_ticker, peer_rpc::request, proposal::Proposer};
use orrery_tables::membership::{
    ClusterTiming, Members, Retune, TIMING_DEFAULT, TimingInput, recommend_timing,
};
use orrery_telemetry::METRICS;
use orrery_types::{MemberId, Timing};

/// Interval at which the leader polls members, and each member checks for a leader.
const TICK: Duration = Duration::from_secs(1);

/// Timeout for a member to report its timing.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a member to adopt a timing, which involves a disk sync.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before a failed leadership transfer is retried, since each attempt pauses writes.
const TRANSFER_RETRY: Duration = Duration::from_secs(30);

/// Election timeouts without a leader after which a member suspects that its timeout is too short.
const LEADERLESS_TIMEOUTS: u32 = 5;

/// A member's configured timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimingPolicy {
    /// Derived from measured round trips.
    Measured,
    /// Requested for the whole cluster. The longest request wins.
    Preferred(Timing),
    /// Fixed for this member, regardless of the others.
    Fixed(Timing),
}

impl TimingPolicy {
    /// Returns the timing to start with.
    pub fn initial(self, agreed: Option<ClusterTiming>) -> Timing {
        match (self, agreed) {
            (TimingPolicy::Fixed(timing), _) => timing,
            (_, Some(agreed)) => agreed.timing,
            (TimingPolicy::Preferred(timing), None) => timing,
            (TimingPolicy::Measured, None) => TIMING_DEFAULT,
        }
    }

    fn preferred(self) -> Option<Timing> {
        match self {
            TimingPolicy::Measured => None,
            TimingPolicy::Preferred(timing) | TimingPolicy::Fixed(timing) => Some(timing),
        }
    }
}

/// A member's reported timing and measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TimingReport {
    active: Timing,
    is_fixed: bool,
    /// The current round-trip time to the most distant voter, if known.
    round_trip: Option<Duration>,
    input: TimingInput,
}

impl TimingReport {
    fn from_wire(reply: &TimingReply) -> Option<TimingReport> {
        let timing = |timing: &peer::Timing| Timing {
            heartbeat: Duration::from_millis(timing.heartbeat_ms),
            election: Duration::from_millis(timing.election_ms),
        };
        let known = |micros: u64| (micros > 0).then(|| Duration::from_micros(micros));
        let round_trip = known(reply.round_trip_us);
        Some(TimingReport {
            active: timing(reply.active.as_ref()?),
            is_fixed: reply.is_fixed,
            round_trip,
            input: TimingInput {
                configured: reply.wanted.as_ref().map(timing),
                // The distance is unknown until it has been measured.
                rtt: known(reply.distance_us).or(round_trip),
            },
        })
    }

    /// Returns whether the member has yet to adopt the agreed timing.
    fn is_behind(&self, agreed: ClusterTiming) -> bool {
        !self.is_fixed && self.active != agreed.timing
    }
}

/// Tunes the election timeout and heartbeat interval. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ElectionTimeoutTuner {
    raft: Raft,
    policy: TimingPolicy,
    members: watch::Receiver<Arc<Members>>,
    placement: Placement,
    max_rtt_us: Arc<AtomicU64>,
}

/// Leader state carried between ticks.
#[derive(Default)]
struct TunerState {
    /// A shorter timing that would suffice, and since when.
    shorter: Option<(Timing, Instant)>,
    /// Time of the last failed leadership transfer.
    failed_at: Option<Instant>,
}

impl ElectionTimeoutTuner {
    pub(crate) fn new(
        policy: TimingPolicy,
        raft: &Raft,
        members: &watch::Receiver<Arc<Members>>,
        placement: &Placement,
    ) -> ElectionTimeoutTuner {
        let raft = raft.clone();
        let members = members.clone();
        Self { raft, policy, members, placement: placement.clone(), max_rtt_us: Arc::default() }
    }

    /// Adopts the agreed timing if requested, and reports this member's timing to the leader.
    pub(crate) async fn handle(&self, req: TimingRequest) -> TimingReply {
        let agreed = self.agreed().filter(|agreed| agreed.version == req.adopt_version);
        if let Some(agreed) = agreed {
            self.adopt(agreed.timing).await;
        }
        TimingReply {
            active: Some(self.active()),
            wanted: self.policy.preferred().map(wire_timing),
            is_fixed: self.is_fixed(),
            round_trip_us: self.raft.links().max_voter_rtt().map_or(0, micros),
            distance_us: self.raft.links().max_voter_distance().map_or(0, micros),
        }
    }

    fn is_fixed(&self) -> bool {
        matches!(self.policy, TimingPolicy::Fixed(_))
    }

    /// Returns this member's active timing.
    pub(crate) fn active(&self) -> peer::Timing {
        wire_timing(self.raft.timing())
    }

    /// Returns the longest round trip between two voters in microseconds, or 0 if unknown. Valid
    /// only on the leader.
    pub(crate) fn max_rtt_us(&self) -> u64 {
        self.max_rtt_us.load(Ordering::Relaxed)
    }

    /// Switches to `timing` and returns whether it is now active.
    async fn adopt(&self, timing: Timing) -> bool {
        let before = self.raft.timing();
        if before == timing || self.is_fixed() {
            return before == timing;
        }
        let start = Instant::now();
        let is_active = self.raft.try_set_timing(timing).await;
        if is_active {
            METRICS.timing.changes.inc();
            let Timing { heartbeat, election } = timing;
            info!(
                heartbeat_interval = ?heartbeat, election_timeout = ?election,
                before = ?before.election, took = ?start.elapsed(),
                "changed election timing"
            );
        }
        is_active
    }

    /// Runs the adaptive failure detector, unless this member's timing is fixed.
    pub(crate) async fn run_failure_detector(self) {
        let floor = match self.policy {
            TimingPolicy::Measured => DetectionFloor::Liveness,
            TimingPolicy::Preferred(_) => DetectionFloor::Heartbeats,
            TimingPolicy::Fixed(_) => return,
        };
        self.raft.elections().run_failure_detector(floor).await;
    }

    /// Runs the background loops.
    pub(crate) async fn run(self, proposer: Proposer) {
        tokio::join!(self.leader_loop(&proposer), self.member_loop());
    }

    async fn leader_loop(&self, proposer: &Proposer) {
        let mut ticker = leader_ticker(&self.raft);
        let mut delay = TICK;
        while let Some(state) = ticker.when(self.raft.ticks().sleep(delay)).await {
            delay = if self.tick(state, proposer).await { Duration::ZERO } else { TICK };
        }
    }

    /// Runs on every member: updates the metrics, and lengthens the timing if no leader can be
    /// elected.
    async fn member_loop(&self) {
        let mut leadership = self.raft.leadership();
        let mut leaderless = None;
        while !self.raft.is_stopped() {
            METRICS.timing.set(self.raft.timing().election, self.raft.links().max_voter_rtt());
            let leader = leadership.borrow_and_update().leader;
            match leader {
                Some(_) => leaderless = None,
                None => self.on_leaderless(*leaderless.get_or_insert_with(Instant::now)).await,
            }
            tokio::select! {
                () = self.raft.ticks().sleep(TICK) => (),
                Ok(()) = leadership.changed() => (),
            }
        }
    }

    /// Lengthens the local timing if round trips are too long for any election to succeed. This is
    /// unilateral, because agreement needs a leader, and lasts until there is one.
    async fn on_leaderless(&self, since: Instant) {
        let current = self.raft.timing();
        let round_trip = self.raft.links().quorum_rtt();
        let input = TimingInput { configured: None, rtt: None };
        if since.elapsed() >= current.election * LEADERLESS_TIMEOUTS
            && !self.is_fixed()
            && let Retune::Increase(timing) = recommend_timing(current, &[Some(input)], round_trip)
        {
            warn!(?round_trip, "no leader and high peer latency; increasing election timeout");
            self.adopt(timing).await;
        }
    }

    /// Runs one leader tick and returns whether to run the next immediately.
    async fn tick(&self, state: &mut TunerState, proposer: &Proposer) -> bool {
        let reports = self.poll_all().await;
        let longest = reports.values().flatten().filter_map(|r| r.round_trip).max();
        self.max_rtt_us.store(longest.map_or(0, micros), Ordering::Relaxed);
        let agreed = self.agreed();
        let current = agreed.map_or(self.raft.timing(), |agreed| agreed.timing);
        if let Some(timing) = self.decide(current, agreed.is_some(), &reports, state) {
            let version = agreed.map_or(1, |agreed| agreed.version + 1);
            return propose(ClusterTiming { version, timing }, proposer).await;
        }
        let Some(agreed) = agreed else { return false };
        let behind = reports.iter().filter_map(|(id, report)| {
            (*id != self.raft.id() && report.as_ref()?.is_behind(agreed)).then_some(*id)
        });
        for member in behind {
            // A member cannot accept a leadership transfer while it restarts Raft.
            let _guard = self.placement.lock_transfers().await;
            match self.poll(member, agreed.version, ADOPT_TIMEOUT).await {
                Some(report) if report.is_behind(agreed) => {}
                Some(_) => return true,
                // The member may still be restarting, and a second restart could break quorum.
                None => return false,
            }
        }
        let local = reports.get(&self.raft.id()).copied().flatten();
        if local.is_some_and(|report| report.is_behind(agreed)) {
            self.adopt_as_leader(agreed, state).await;
        }
        false
    }

    /// Returns the timing to propose, if a change is needed.
    fn decide(
        &self,
        current: Timing,
        is_agreed: bool,
        reports: &BTreeMap<MemberId, Option<TimingReport>>,
        state: &mut TunerState,
    ) -> Option<Timing> {
        let voters = self.raft.membership().voters();
        let report = |voter: &MemberId| reports.get(voter).copied().flatten();
        let inputs: Vec<_> = voters.iter().map(|id| report(id).map(|r| r.input)).collect();
        let verdict = recommend_timing(current, &inputs, self.raft.links().quorum_rtt());
        let Retune::Decrease(timing, after) = verdict else {
            state.shorter = None;
            let differs = |report: &TimingReport| !report.is_fixed && report.active != current;
            return match verdict {
                Retune::Increase(timing) => Some(timing),
                // The members' flags differ, and no timing was ever agreed on.
                _ => (!is_agreed && reports.values().flatten().any(differs)).then_some(current),
            };
        };
        // A voter that is still slow would raise a measured timing again whenever it leads.
        let mut times = voters.iter().filter_map(|id| self.raft.peers().sustained_round_trip(*id));
        if !after.is_zero() && times.any(|time| time > timing.heartbeat) {
            state.shorter = None;
            return None;
        }
        let since = match state.shorter {
            Some((prev, since)) if prev == timing => since,
            _ => state.shorter.insert((timing, Instant::now())).1,
        };
        (since.elapsed() >= after).then_some(timing)
    }

    /// Steps down so as to adopt the timing as a follower. A sole voter adopts it directly.
    async fn adopt_as_leader(&self, agreed: ClusterTiming, state: &mut TunerState) {
        if self.raft.membership().voters().len() == 1 {
            self.adopt(agreed.timing).await;
        } else if !self.raft.retention().is_sending_snapshot()
            && state.failed_at.is_none_or(|at| at.elapsed() >= TRANSFER_RETRY)
        {
            info!(
                cause = "a new election timeout is adopted as a follower",
                "giving up leadership"
            );
            if !self.placement.step_down().await {
                state.failed_at = Some(Instant::now());
            }
        }
    }

    /// Returns the report of each member in the Raft configuration; `None` if it does not respond.
    async fn poll_all(&self) -> BTreeMap<MemberId, Option<TimingReport>> {
        let members =
            self.raft.membership().voters().into_iter().chain(self.raft.membership().learners());
        let polls = members.map(async |id| (id, self.poll(id, 0, RPC_TIMEOUT).await));
        join_all(polls).await.into_iter().collect()
    }

    async fn poll(
        &self,
        id: MemberId,
        adopt_version: u64,
        limit: Duration,
    ) -> Option<TimingReport> {
        let req = TimingRequest { adopt_version };
        if id == self.raft.id() {
            return TimingReport::from_wire(&self.handle(req).await);
        }
        let reply = request::call(self.raft.peers(), id, req, limit).await.ok()?;
        TimingReport::from_wire(&reply)
    }

    fn agreed(&self) -> Option<ClusterTiming> {
        self.members.borrow().timing
    }
}

/// Proposes a timing and returns whether it was committed.
async fn propose(agreed: ClusterTiming, proposer: &Proposer) -> bool {
    let set = TimingSet { timing: Some(agreed.to_wire()) };
    match proposer.command(Operation::TimingSet(set)).await {
        Ok(_) => true,
        Err(error) => {
            warn!(%error, "failed to propose election timing");
            false
        }
    }
}

pub(crate) fn wire_timing(timing: Timing) -> peer::Timing {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    peer::Timing { heartbeat_ms: millis(timing.heartbeat), election_ms: millis(timing.election) }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
