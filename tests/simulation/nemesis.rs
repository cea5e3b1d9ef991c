//! The nemesis: derives the kinds, timing and targets of a run's faults from the seed.

use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};

use super::machine::{Bug, Crash, Disks, MEMBERS};

/// A fault to inject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Crashes members and restarts them after `down_ms`.
    Crash { members: Vec<usize>, kind: Crash, down_ms: u64 },
    /// Cuts power at the n-th disk operation from now.
    PowerLossAt { member: usize, operation: u64 },
    /// Drops all traffic on the given `(from, to)` links.
    Partition { links: Vec<(usize, usize)>, for_ms: u64 },
    /// Pauses a member.
    Pause { member: usize, for_ms: u64 },
    /// Raises the maximum latency between two members.
    Slow { pair: (usize, usize), latency_ms: u64, for_ms: u64 },
    /// Makes each disk operation take `latency_ms`. The disk hangs if that is at least `for_ms`.
    SlowDisk { member: usize, disks: Disks, latency_ms: u64, for_ms: u64 },
    /// Drops a share of a member's packets. Each loss breaks a connection, because the simulated
    /// network never retransmits.
    PacketLoss { member: usize, per_mille: u32, for_ms: u64 },
    /// Transfers leadership to `to`. With `deaf_ms`, the old leader's inbound traffic is dropped
    /// for that long, so it still acts as leader after its successor is elected.
    Transfer { to: usize, deaf_ms: Option<u64> },
    /// Compacts all but the last `keep` revisions.
    Compact { keep: i64 },
    /// Restarts Raft in-process with a different timing.
    RestartRaft { members: Vec<usize>, heartbeat_ms: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    PowerLoss,
    PowerLossAt,
    Isolate,
    PartitionOneWay,
    PartitionPair,
    Pause,
    Slow,
    SlowDisk,
    HungDisk,
    PacketLoss,
    Transfer,
    Compact,
    RestartRaft,
}

const KINDS: [Kind; 14] = [
    Kind::Kill,
    Kind::PowerLoss,
    Kind::PowerLossAt,
    Kind::Isolate,
    Kind::PartitionOneWay,
    Kind::PartitionPair,
    Kind::Pause,
    Kind::Slow,
    Kind::SlowDisk,
    Kind::HungDisk,
    Kind::PacketLoss,
    Kind::Transfer,
    Kind::Compact,
    Kind::RestartRaft,
];

/// The faults after which a member keeps running but does not work properly.
const GRAY_KINDS: [Kind; 8] = [
    Kind::Isolate,
    Kind::PartitionOneWay,
    Kind::PartitionPair,
    Kind::Pause,
    Kind::SlowDisk,
    Kind::HungDisk,
    Kind::HungDisk,
    Kind::PacketLoss,
];

/// Fault generator for one run. Enables a random subset of kinds so that they do not mask each
/// other.
#[derive(Debug)]
pub(crate) struct Nemesis {
    kinds: Vec<Kind>,
    max_delay_ms: u64,
}

impl Nemesis {
    pub(crate) fn new(rng: &mut StdRng, bug: Bug) -> Nemesis {
        let mut kinds: Vec<Kind> = KINDS.into_iter().filter(|_| rng.random_bool(0.6)).collect();
        if kinds.is_empty() {
            kinds.push(Kind::PowerLoss);
        }
        if bug == Bug::OnRaftRestart {
            kinds = vec![
                Kind::RestartRaft,
                Kind::RestartRaft,
                Kind::Isolate,
                Kind::Transfer,
                Kind::Pause,
            ];
        }
        Nemesis { kinds, max_delay_ms: *[300, 700, 1500].choose(rng).unwrap() }
    }

    /// Returns the delay until the next fault, in milliseconds.
    pub(crate) fn next_delay(&self, rng: &mut StdRng) -> u64 {
        rng.random_range(20..self.max_delay_ms)
    }

    pub(crate) fn next(&self, rng: &mut StdRng) -> Fault {
        let member = rng.random_range(0..MEMBERS);
        let max_ms = *[300, 1000, 2500].choose(rng).unwrap();
        let for_ms = rng.random_range(50..max_ms);
        self.kinds.choose(rng).unwrap().fault(rng, member, for_ms)
    }
}

/// Returns a random gray failure of `member`.
pub(crate) fn gray_failure(rng: &mut StdRng, member: usize, for_ms: u64) -> Fault {
    GRAY_KINDS.choose(rng).unwrap().fault(rng, member, for_ms)
}

impl Kind {
    fn fault(self, rng: &mut StdRng, member: usize, for_ms: u64) -> Fault {
        let other = (member + rng.random_range(1..MEMBERS)) % MEMBERS;
        let others = (0..MEMBERS).filter(|other| *other != member);
        match self {
            Kind::Kill => crash(rng, member, Crash::Kill),
            Kind::PowerLoss => crash(rng, member, Crash::PowerLoss),
            Kind::PowerLossAt => Fault::PowerLossAt { member, operation: rng.random_range(0..20) },
            Kind::Isolate => Fault::Partition { links: links_of(member), for_ms },
            Kind::PartitionOneWay => {
                let out = rng.random_bool(0.5);
                let link = |other| if out { (member, other) } else { (other, member) };
                Fault::Partition { links: others.map(link).collect(), for_ms }
            }
            Kind::PartitionPair => {
                Fault::Partition { links: vec![(member, other), (other, member)], for_ms }
            }
            Kind::Pause => Fault::Pause { member, for_ms },
            Kind::Slow => {
                let latency_ms = rng.random_range(20..200);
                Fault::Slow { pair: (member, other), latency_ms, for_ms }
            }
            Kind::SlowDisk | Kind::HungDisk => {
                let disks = *[Disks::Log, Disks::Data, Disks::Both].choose(rng).unwrap();
                let latency_ms =
                    if self == Kind::HungDisk { for_ms } else { rng.random_range(5..400) };
                Fault::SlowDisk { member, disks, latency_ms, for_ms }
            }
            Kind::PacketLoss => {
                Fault::PacketLoss { member, per_mille: rng.random_range(1..50), for_ms }
            }
            Kind::Transfer => {
                Fault::Transfer { to: member, deaf_ms: rng.random_bool(0.5).then_some(for_ms) }
            }
            Kind::Compact => Fault::Compact { keep: rng.random_range(0..40) },
            Kind::RestartRaft => {
                let members = if rng.random_bool(0.2) { vec![member, other] } else { vec![member] };
                Fault::RestartRaft { members, heartbeat_ms: rng.random_range(20..60) }
            }
        }
    }
}

/// Returns the links between `member` and its peers, in both directions.
pub(crate) fn links_of(member: usize) -> Vec<(usize, usize)> {
    let others = (0..MEMBERS).filter(|other| *other != member);
    others.flat_map(|other| [(member, other), (other, member)]).collect()
}

/// Crashes one member usually, sometimes two or all.
fn crash(rng: &mut StdRng, member: usize, kind: Crash) -> Fault {
    let count = *[1, 1, 1, 1, 2, MEMBERS, MEMBERS].choose(rng).unwrap();
    let members = (0..count).map(|next| (member + next) % MEMBERS).collect();
    let max_ms = *[50, 500, 2000].choose(rng).unwrap();
    let down_ms = rng.random_range(1..max_ms);
    Fault::Crash { members, kind, down_ms }
}
