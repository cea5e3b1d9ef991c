//! Automatic tuning of the election timeout. Every member measures round trips, the leader picks a
//! timing, and members adopt it one by one, the leader last.
//!
//! Adopting a timing restarts Raft. The member is unavailable for a few milliseconds, and has no
//! leader lease with which to reject votes until it hears from the leader again. While there is a
//! leader, only one member therefore restarts at a time, and the leader first transfers leadership.
//! Longer timeouts are always safe; shorter ones are introduced in steps, so that the old leader's
//! heartbeats remain frequent enough.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::{
    membership::{Agreed, Members, Opinion, TIMING_DEFAULT, Verdict, judge},
    node::{
        election::placement::Placement, leadership::while_leading, peer_rpc::request,
        proposal::Proposer,
    },
    raft::Raft,
};
use base::{
    proto::{
        command::{TimingSet, command::Operation},
        peer::{self, TimingAsked, TimingReply},
    },
    sync::watch,
    telemetry::METERS,
    types::{MemberId, Timing},
};

/// Interval at which the leader polls members, and each member checks for a leader.
const TURN: Duration = Duration::from_secs(1);

/// Timeout for a member to report its timing.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a member to adopt a timing, which involves a disk sync.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before a failed leadership transfer is retried, since each attempt pauses writes.
const HAND_OVER_RETRY: Duration = Duration::from_secs(30);

/// Election timeouts without a leader after which a member suspects that its timeout is too short.
const LEADERLESS_TIMEOUTS: u32 = 5;

/// A member's configured timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimingRules {
    /// Derived from measured round trips.
    Measured,
    /// Requested for the whole cluster. The longest request wins.
    Wanted(Timing),
    /// Fixed for this member, regardless of the others.
    Fixed(Timing),
}

impl TimingRules {
    /// Returns the timing to start with.
    pub(crate) fn first(self, agreed: Option<Agreed>) -> Timing {
        match (self, agreed) {
            (TimingRules::Fixed(timing), _) => timing,
            (_, Some(agreed)) => agreed.timing,
            (TimingRules::Wanted(timing), None) => timing,
            (TimingRules::Measured, None) => TIMING_DEFAULT,
        }
    }

    fn wanted(self) -> Option<Timing> {
        match self {
            TimingRules::Measured => None,
            TimingRules::Wanted(timing) | TimingRules::Fixed(timing) => Some(timing),
        }
    }
}

/// A member's reported timing and measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Word {
    in_force: Timing,
    is_fixed: bool,
    opinion: Opinion,
}

impl Word {
    fn from_wire(reply: &TimingReply) -> Option<Word> {
        let timing = |timing: &peer::Timing| Timing {
            heartbeat: Duration::from_millis(timing.heartbeat_ms),
            election: Duration::from_millis(timing.election_ms),
        };
        let round_trip = Some(reply.round_trip_us).filter(|micros| *micros > 0);
        Some(Word {
            in_force: timing(reply.in_force.as_ref()?),
            is_fixed: reply.is_fixed,
            opinion: Opinion {
                wanted: reply.wanted.as_ref().map(timing),
                round_trip: round_trip.map(Duration::from_micros),
            },
        })
    }

    /// Returns whether the member has yet to adopt the agreed timing.
    fn is_behind(&self, agreed: Agreed) -> bool {
        !self.is_fixed && self.in_force != agreed.timing
    }
}

/// Tunes the election timeout and heartbeat interval. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Timekeeper {
    raft: Raft,
    rules: TimingRules,
    members: watch::Receiver<Arc<Members>>,
    placement: Placement,
    longest_us: Arc<AtomicU64>,
}

/// Leader state carried between ticks.
#[derive(Default)]
struct Memory {
    /// A shorter timing that would suffice, and since when.
    shorter: Option<(Timing, Instant)>,
    /// Time of the last failed leadership transfer.
    refused: Option<Instant>,
}

impl Timekeeper {
    pub(crate) fn new(
        rules: TimingRules,
        raft: &Raft,
        members: &watch::Receiver<Arc<Members>>,
        placement: &Placement,
    ) -> Timekeeper {
        let (raft, members) = (raft.clone(), members.clone());
        Timekeeper {
            raft,
            rules,
            members,
            placement: placement.clone(),
            longest_us: Arc::default(),
        }
    }

    /// Adopts the agreed timing if requested, and reports this member's timing to the leader.
    pub(crate) async fn answer(&self, asked: TimingAsked) -> TimingReply {
        let agreed = self.agreed().filter(|agreed| agreed.version == asked.adopt_version);
        if let Some(agreed) = agreed {
            self.adopt(agreed.timing).await;
        }
        TimingReply {
            in_force: Some(self.in_force()),
            wanted: self.rules.wanted().map(wire_timing),
            is_fixed: self.is_fixed(),
            round_trip_us: self.raft.longest_round_trip().map_or(0, micros),
        }
    }

    fn is_fixed(&self) -> bool {
        matches!(self.rules, TimingRules::Fixed(_))
    }

    /// Returns this member's active timing.
    pub(crate) fn in_force(&self) -> peer::Timing {
        wire_timing(self.raft.timing())
    }

    /// Returns the longest round trip between two voters in microseconds, or 0 if unknown. Valid
    /// only on the leader.
    pub(crate) fn longest_us(&self) -> u64 {
        self.longest_us.load(Ordering::Relaxed)
    }

    /// Switches to `timing` and returns whether it is now active.
    async fn adopt(&self, timing: Timing) -> bool {
        let before = self.raft.timing();
        if before == timing || self.is_fixed() {
            return before == timing;
        }
        let begun = Instant::now();
        let is_in_force = self.raft.adopt(timing).await;
        if is_in_force {
            METERS.timing.changes.inc();
            let Timing { heartbeat, election } = timing;
            info!(
                heartbeat_interval = ?heartbeat, election_timeout = ?election,
                before = ?before.election, took = ?begun.elapsed(),
                "changed election timing"
            );
        }
        is_in_force
    }

    /// Runs the adaptive failure detector, unless this member's timing is fixed.
    pub(crate) async fn suspect(self) {
        if !self.is_fixed() {
            self.raft.watch_silence().await;
        }
    }

    /// Runs the background loops.
    pub(crate) async fn run(self, proposer: Proposer) {
        tokio::join!(self.lead(&proposer), self.look_out());
    }

    async fn lead(&self, proposer: &Proposer) {
        let (mut turns, mut pause) = (while_leading(&self.raft), TURN);
        while let Some(memory) = turns.when(sleep(pause)).await {
            pause = if self.turn(memory, proposer).await { Duration::ZERO } else { TURN };
        }
    }

    /// Runs on every member: updates the metrics, and lengthens the timing if no leader can be
    /// elected.
    async fn look_out(&self) {
        let (mut leadership, mut leaderless) = (self.raft.leadership(), None);
        while !self.raft.is_stopped() {
            METERS.timing.show(self.raft.timing().election, self.raft.longest_round_trip());
            let leader = leadership.borrow_and_update().leader;
            match leader {
                Some(_) => leaderless = None,
                None => self.look_for_reason(*leaderless.get_or_insert_with(Instant::now)).await,
            }
            tokio::select! {
                () = sleep(TURN) => (),
                Ok(()) = leadership.changed() => (),
            }
        }
    }

    /// Lengthens the local timing if round trips are too long for any election to succeed. This is
    /// unilateral, because agreement needs a leader, and lasts until there is one.
    async fn look_for_reason(&self, since: Instant) {
        let now = self.raft.timing();
        let round_trip = self.raft.longest_round_trip();
        let opinion = Opinion { wanted: None, round_trip };
        if since.elapsed() >= now.election * LEADERLESS_TIMEOUTS
            && !self.is_fixed()
            && let Verdict::Longer(timing) = judge(now, &[Some(opinion)])
        {
            warn!(?round_trip, "no leader and high peer latency; increasing election timeout");
            self.adopt(timing).await;
        }
    }

    /// Runs one leader tick and returns whether to run the next immediately.
    async fn turn(&self, memory: &mut Memory, proposer: &Proposer) -> bool {
        let words = self.ask_all().await;
        let longest = words.values().flatten().filter_map(|word| word.opinion.round_trip).max();
        self.longest_us.store(longest.map_or(0, micros), Ordering::Relaxed);
        let agreed = self.agreed();
        let now = agreed.map_or(self.raft.timing(), |agreed| agreed.timing);
        if let Some(timing) = self.decide(now, agreed.is_some(), &words, memory) {
            let version = agreed.map_or(1, |agreed| agreed.version + 1);
            return propose(Agreed { version, timing }, proposer).await;
        }
        let Some(agreed) = agreed else { return false };
        let behind = words.iter().filter_map(|(id, word)| {
            (*id != self.raft.id() && word.as_ref()?.is_behind(agreed)).then_some(*id)
        });
        for member in behind {
            // A member cannot accept a leadership transfer while it restarts Raft.
            let _still = self.placement.hold_still().await;
            match self.ask(member, agreed.version, ADOPT_TIMEOUT).await {
                Some(word) if word.is_behind(agreed) => {}
                Some(_) => return true,
                // The member may still be restarting, and a second restart could break quorum.
                None => return false,
            }
        }
        let is_behind = words.get(&self.raft.id()).copied().flatten();
        if is_behind.is_some_and(|word| word.is_behind(agreed)) {
            self.follow(agreed, memory).await;
        }
        false
    }

    /// Returns the timing to propose, if a change is needed.
    fn decide(
        &self,
        now: Timing,
        is_agreed: bool,
        words: &BTreeMap<MemberId, Option<Word>>,
        memory: &mut Memory,
    ) -> Option<Timing> {
        let voters = self.raft.voters();
        let word = |voter: &MemberId| words.get(voter).copied().flatten();
        let opinions: Vec<_> = voters.iter().map(|id| word(id).map(|word| word.opinion)).collect();
        let verdict = judge(now, &opinions);
        let Verdict::Shorter(timing, after) = verdict else {
            memory.shorter = None;
            let differs = |word: &Word| !word.is_fixed && word.in_force != now;
            return match verdict {
                Verdict::Longer(timing) => Some(timing),
                // The members' flags differ, and no timing was ever agreed on.
                _ => (!is_agreed && words.values().flatten().any(differs)).then_some(now),
            };
        };
        let since = match memory.shorter {
            Some((known, since)) if known == timing => since,
            _ => memory.shorter.insert((timing, Instant::now())).1,
        };
        (since.elapsed() >= after).then_some(timing)
    }

    /// Steps down so as to adopt the timing as a follower. A sole voter adopts it directly.
    async fn follow(&self, agreed: Agreed, memory: &mut Memory) {
        if self.raft.voters().len() == 1 {
            self.adopt(agreed.timing).await;
        } else if !self.raft.is_sending_snapshot()
            && memory.refused.is_none_or(|at| at.elapsed() >= HAND_OVER_RETRY)
            && !self.placement.step_aside().await
        {
            memory.refused = Some(Instant::now());
        }
    }

    /// Returns the report of each member in the Raft configuration; `None` if it does not respond.
    async fn ask_all(&self) -> BTreeMap<MemberId, Option<Word>> {
        let members = self.raft.voters().into_iter().chain(self.raft.learners());
        join_all(members.map(async |id| (id, self.ask(id, 0, ANSWER_TIMEOUT).await)))
            .await
            .into_iter()
            .collect()
    }

    async fn ask(&self, member: MemberId, adopt_version: u64, limit: Duration) -> Option<Word> {
        let asked = TimingAsked { adopt_version };
        if member == self.raft.id() {
            return Word::from_wire(&self.answer(asked).await);
        }
        let reply = request::ask(self.raft.peers(), member, asked, limit).await.ok()?;
        Word::from_wire(&reply)
    }

    fn agreed(&self) -> Option<Agreed> {
        self.members.borrow().timing
    }
}

/// Proposes a timing and returns whether it was committed.
async fn propose(agreed: Agreed, proposer: &Proposer) -> bool {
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
