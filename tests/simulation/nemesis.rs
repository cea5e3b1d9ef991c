//! The nemesis: derives the kinds, timing and targets of a run's faults from the seed.

use rand::{Rng, rngs::StdRng, seq::IndexedRandom};

use super::machine::{Broken, Death, MEMBERS};

/// A fault to inject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Crashes members and restarts them after `down_ms`.
    Die { members: Vec<usize>, death: Death, down_ms: u64 },
    /// Cuts power at the n-th disk operation from now.
    PowerAt { member: usize, operation: u64 },
    /// Drops all traffic on the given `(from, to)` links.
    Cut { ways: Vec<(usize, usize)>, for_ms: u64 },
    /// Pauses a member.
    Pause { member: usize, for_ms: u64 },
    /// Raises the maximum latency between two members.
    Slow { pair: (usize, usize), latency_ms: u64, for_ms: u64 },
    /// Transfers leadership to `to`. With `deaf_ms`, the old leader's inbound traffic is dropped
    /// for that long, so it still acts as leader after its successor is elected.
    Transfer { to: usize, deaf_ms: Option<u64> },
    /// Compacts all but the last `keep` revisions.
    Compact { keep: i64 },
    /// Restarts Raft in-process with a different timing.
    Retime { members: Vec<usize>, heartbeat_ms: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    PowerLoss,
    PowerAt,
    Isolate,
    CutOneWay,
    CutPair,
    Pause,
    Slow,
    Transfer,
    Compact,
    Retime,
}

const KINDS: [Kind; 11] = [
    Kind::Kill,
    Kind::PowerLoss,
    Kind::PowerAt,
    Kind::Isolate,
    Kind::CutOneWay,
    Kind::CutPair,
    Kind::Pause,
    Kind::Slow,
    Kind::Transfer,
    Kind::Compact,
    Kind::Retime,
];

/// Fault generator for one run. Enables a random subset of kinds so that they do not mask each
/// other.
#[derive(Debug)]
pub(crate) struct Nemesis {
    kinds: Vec<Kind>,
    pause_max_ms: u64,
}

impl Nemesis {
    pub(crate) fn new(random: &mut StdRng, broken: Broken) -> Nemesis {
        let mut kinds: Vec<Kind> = KINDS.into_iter().filter(|_| random.random_bool(0.6)).collect();
        if kinds.is_empty() {
            kinds.push(Kind::PowerLoss);
        }
        if broken == Broken::WhereRaftRestarts {
            kinds = vec![Kind::Retime, Kind::Retime, Kind::Isolate, Kind::Transfer, Kind::Pause];
        }
        Nemesis { kinds, pause_max_ms: *[300, 700, 1500].choose(random).unwrap() }
    }

    /// Returns the delay until the next fault, in milliseconds.
    pub(crate) fn pause(&self, random: &mut StdRng) -> u64 {
        random.random_range(20..self.pause_max_ms)
    }

    pub(crate) fn next(&self, random: &mut StdRng) -> Fault {
        let member = random.random_range(0..MEMBERS);
        let other = (member + random.random_range(1..MEMBERS)) % MEMBERS;
        let longest_ms = *[300, 1000, 2500].choose(random).unwrap();
        let for_ms = random.random_range(50..longest_ms);
        let others = (0..MEMBERS).filter(|other| *other != member);
        match self.kinds.choose(random).unwrap() {
            Kind::Kill => die(random, member, Death::Kill),
            Kind::PowerLoss => die(random, member, Death::PowerLoss),
            Kind::PowerAt => Fault::PowerAt { member, operation: random.random_range(0..20) },
            Kind::Isolate => {
                let ways = others.flat_map(|other| [(member, other), (other, member)]);
                Fault::Cut { ways: ways.collect(), for_ms }
            }
            Kind::CutOneWay => {
                let out = random.random_bool(0.5);
                let way = |other| if out { (member, other) } else { (other, member) };
                Fault::Cut { ways: others.map(way).collect(), for_ms }
            }
            Kind::CutPair => Fault::Cut { ways: vec![(member, other), (other, member)], for_ms },
            Kind::Pause => Fault::Pause { member, for_ms },
            Kind::Slow => {
                let latency_ms = random.random_range(20..200);
                Fault::Slow { pair: (member, other), latency_ms, for_ms }
            }
            Kind::Transfer => {
                Fault::Transfer { to: member, deaf_ms: random.random_bool(0.5).then_some(for_ms) }
            }
            Kind::Compact => Fault::Compact { keep: random.random_range(0..40) },
            Kind::Retime => {
                let members =
                    if random.random_bool(0.2) { vec![member, other] } else { vec![member] };
                Fault::Retime { members, heartbeat_ms: random.random_range(20..60) }
            }
        }
    }
}

/// Crashes one member usually, sometimes two or all.
fn die(random: &mut StdRng, member: usize, death: Death) -> Fault {
    let count = *[1, 1, 1, 1, 2, MEMBERS, MEMBERS].choose(random).unwrap();
    let members = (0..count).map(|next| (member + next) % MEMBERS).collect();
    let longest_ms = *[50, 500, 2000].choose(random).unwrap();
    let down_ms = random.random_range(1..longest_ms);
    Fault::Die { members, death, down_ms }
}
