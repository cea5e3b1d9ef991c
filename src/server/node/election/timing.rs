//! How long members wait for a leader: every member measures, the leader decides, and the members
//! adopt its decision one after the other, the leader last.
//!
//! A member that adopts another timing starts Raft anew and is away for some milliseconds, and it
//! has no leader's lease to refuse votes by until it hears from the leader again. So while there is
//! a leader only one member does so at a time. The leader hands over first, and the next one has it
//! follow. Longer values only make followers more patient than they need be; shorter ones come in
//! steps, so that the old leader's heartbeats come often enough for them.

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

/// How often the leader asks the others, and every member checks whether there is a leader.
const TURN: Duration = Duration::from_secs(1);

/// How long a member may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a member may take to adopt another timing: it waits for its disk.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a leader that could not hand over waits to try again: each attempt holds up writes.
const HAND_OVER_RETRY: Duration = Duration::from_secs(30);

/// Election timeouts without a leader after which a member looks for the reason in its timing.
const LEADERLESS_TIMEOUTS: u32 = 5;

/// The timing that is set for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimingRules {
    /// None: what is measured counts.
    Measured,
    /// This for all members; the longest that any member wants counts.
    Wanted(Timing),
    /// This for this member, whatever the others use.
    Fixed(Timing),
}

impl TimingRules {
    /// What a member begins with.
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

/// What a member says of its timing.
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

    /// Whether it should use the agreed timing and does not.
    fn is_behind(&self, agreed: Agreed) -> bool {
        !self.is_fixed && self.in_force != agreed.timing
    }
}

/// Clones share everything.
#[derive(Clone)]
pub(crate) struct Timekeeper {
    raft: Raft,
    rules: TimingRules,
    members: watch::Receiver<Arc<Members>>,
    placement: Placement,
    longest_us: Arc<AtomicU64>,
}

/// What a leader remembers from one turn to the next.
#[derive(Default)]
struct Memory {
    /// The shorter timing that would do, and since when.
    shorter: Option<(Timing, Instant)>,
    /// When it last failed to hand over.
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

    /// Answers a leader, after doing what it asks for.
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

    /// The timing that this member uses.
    pub(crate) fn in_force(&self) -> peer::Timing {
        wire_timing(self.raft.timing())
    }

    /// While this member leads: the round trip between the two voters that are farthest apart, in
    /// microseconds; 0 when it is not known.
    pub(crate) fn longest_us(&self) -> u64 {
        self.longest_us.load(Ordering::Relaxed)
    }

    /// Whether this member uses the timing now.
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
                "changed the timing of elections"
            );
        }
        is_in_force
    }

    /// Suspects a leader that is silent for longer than usual, unless this member was told how long
    /// to wait.
    pub(crate) async fn suspect(self) {
        if !self.is_fixed() {
            self.raft.watch_silence().await;
        }
    }

    /// The work that goes on besides requests.
    pub(crate) async fn run(self, proposer: Proposer) {
        tokio::join!(self.lead(&proposer), self.look_out());
    }

    async fn lead(&self, proposer: &Proposer) {
        let (mut turns, mut pause) = (while_leading(&self.raft), TURN);
        while let Some(memory) = turns.when(sleep(pause)).await {
            pause = if self.turn(memory, proposer).await { Duration::ZERO } else { TURN };
        }
    }

    /// Every member's part: the metrics, and a longer timing if no leader can be elected.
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

    /// Without a leader nothing can be agreed on. If the others are farther away than the timing
    /// allows for, the timing is to blame: this member then uses a longer one until there is a
    /// leader.
    async fn look_for_reason(&self, since: Instant) {
        let now = self.raft.timing();
        let round_trip = self.raft.longest_round_trip();
        let opinion = Opinion { wanted: None, round_trip };
        if since.elapsed() >= now.election * LEADERLESS_TIMEOUTS
            && !self.is_fixed()
            && let Verdict::Longer(timing) = judge(now, &[Some(opinion)])
        {
            warn!(?round_trip, "there is no leader, and the members are far apart: waiting longer");
            self.adopt(timing).await;
        }
    }

    /// One turn of the leader. True asks for another one at once.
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
            // A member that restarts Raft could not take over meanwhile.
            let _still = self.placement.hold_still().await;
            match self.ask(member, agreed.version, ADOPT_TIMEOUT).await {
                Some(word) if word.is_behind(agreed) => {}
                Some(_) => return true,
                // It may still be at it, and a second member away at the same time would leave no
                // majority.
                None => return false,
            }
        }
        let is_behind = words.get(&self.raft.id()).copied().flatten();
        if is_behind.is_some_and(|word| word.is_behind(agreed)) {
            self.follow(agreed, memory).await;
        }
        false
    }

    /// The timing to agree on, if it differs from the one there is.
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

    /// The leader becomes a follower to adopt the timing, unless it is the only voter.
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

    /// What each member that Raft knows says; `None` for one that does not answer.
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

/// Whether the members have agreed on it.
async fn propose(agreed: Agreed, proposer: &Proposer) -> bool {
    let set = TimingSet { timing: Some(agreed.to_wire()) };
    match proposer.command(Operation::TimingSet(set)).await {
        Ok(_) => true,
        Err(error) => {
            warn!(%error, "could not agree on another timing of elections");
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
