//! Fault injection. Each nemesis is one kind of fault. A run repeatedly injects and heals it,
//! recording each fault and the evidence that it took effect.

mod disks;
mod membership;
mod packets;
mod partition;
mod process;

use std::time::Duration;

use anyhow::{Context, Result};
use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    admin, bulk,
    client::Client,
    cluster::Cluster,
    history::{Fault, MemberIndex},
    recorder::Recorder,
    world::{NetFaults, cpu_load::CpuLoad, packets::Shaper},
};

/// Time allowed for a restarted member to become ready.
pub const START_DEADLINE: Duration = Duration::from_secs(30);

/// Fault duration. Spans values below and above the election timeout.
const DURATION_MS: std::ops::Range<u64> = 500..5_000;

/// Duration of the lag fault: long enough for the other members to purge the missed entries.
const LAG_MS: std::ops::Range<u64> = 8_000..12_000;

/// Duration of the faults of [`Nemesis::LONG`]: the time to fill the write buffers, plus a lease's
/// TTL, plus more than the liveness checker's bound.
const LONG_DURATION: Duration = Duration::from_secs(30);

/// Faults that degrade a minority without stopping it. All other members must keep serving.
const GRAY: [Nemesis; 7] = [
    Nemesis::DiskHung,
    Nemesis::PartitionLink,
    Nemesis::DiskSlow,
    Nemesis::PartitionOneWay,
    Nemesis::LossMember,
    Nemesis::PartitionLeader,
    Nemesis::PartitionFollower,
];

/// Interval between faults, in which the cluster should recover.
const INTERVAL_MS: std::ops::Range<u64> = 2_000..4_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Nemesis {
    None,
    Kill,
    KillAll,
    Stop,
    Pause,
    Power,
    PowerAll,
    PartitionLeader,
    PartitionFollower,
    PartitionHalves,
    PartitionRing,
    PartitionBridge,
    PartitionOneWay,
    /// Cuts the link between the leader and one follower, in one direction or both.
    PartitionLink,
    PartitionClients,
    PartitionFlapping,
    Loss,
    /// Packet loss between one member and its peers.
    LossMember,
    Delay,
    Duplicate,
    Reorder,
    Bandwidth,
    Reset,
    /// Mild packet loss, jitter and CPU load for the whole run. Must not cause a leader change.
    Rough,
    DiskFull,
    DiskSlow,
    /// Blocks every write to one member's disk.
    DiskHung,
    DiskDead,
    Corrupt,
    Clock,
    Membership,
    Transfer,
    /// Leadership transfer while the old leader receives no peer traffic.
    TransferDeaf,
    Maintenance,
    Lag,
    Rolling,
    /// Hung and slow disks, partitions and packet loss in turn, each for 30 s.
    Gray,
    /// A random sequence of all other faults.
    All,
}

impl Nemesis {
    /// The nemeses whose faults last long enough for the liveness checker.
    pub const LONG: [Nemesis; 4] =
        [Nemesis::DiskHung, Nemesis::PartitionLink, Nemesis::LossMember, Nemesis::Gray];

    pub fn name(self) -> String {
        clap::ValueEnum::to_possible_value(&self)
            .map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Returns whether this nemesis supports a cluster of the given size.
    pub fn supports(self, members: usize) -> bool {
        members >= 3
            || matches!(
                self,
                Nemesis::None
                    | Nemesis::Kill
                    | Nemesis::KillAll
                    | Nemesis::Stop
                    | Nemesis::Pause
                    | Nemesis::Power
                    | Nemesis::PowerAll
                    | Nemesis::DiskSlow
                    | Nemesis::Clock
                    | Nemesis::Rolling
                    | Nemesis::Maintenance
            )
    }

    pub fn all() -> &'static [Nemesis] {
        clap::ValueEnum::value_variants()
    }
}

/// A fault that has been injected and not yet healed.
#[derive(Default)]
struct ActiveFault {
    members: Vec<MemberIndex>,
    detail: String,
    has_quorum: bool,
    /// Evidence that the fault took effect, if injection already provides it.
    evidence: Option<String>,
}

/// Injects and heals faults.
pub struct Injector {
    pub cluster: Cluster,
    pub recorder: Recorder,
    rng: StdRng,
    shaper: Option<Shaper>,
    cpu_load: Option<CpuLoad>,
}

impl Injector {
    pub fn new(cluster: Cluster, recorder: Recorder, seed: u64) -> Injector {
        let rng = StdRng::seed_from_u64(seed);
        Injector { cluster, recorder, rng, shaper: None, cpu_load: None }
    }

    /// Injects and heals faults until `stop` is cancelled. Leaves no fault active.
    ///
    /// # Errors
    /// Fails if a fault cannot be injected or healed.
    pub async fn run(&mut self, nemesis: Nemesis, stop: &CancellationToken) -> Result<()> {
        if nemesis == Nemesis::None {
            stop.cancelled().await;
            return Ok(());
        }
        let mut turn = None;
        loop {
            let interval = Duration::from_millis(self.rng.random_range(INTERVAL_MS));
            if stop.run_until_cancelled(sleep(interval)).await.is_none() {
                return Ok(());
            }
            let kind = match nemesis {
                Nemesis::All => self.pick_nemesis(),
                Nemesis::Gray => {
                    let turn = turn.get_or_insert_with(|| self.rng.random_range(0..GRAY.len()));
                    *turn = (*turn + 1) % GRAY.len();
                    GRAY[*turn]
                }
                kind => kind,
            };
            let duration = match (nemesis, kind) {
                (Nemesis::Rough, _) => Duration::MAX,
                _ if Nemesis::LONG.contains(&nemesis) => LONG_DURATION,
                (_, Nemesis::Lag) => Duration::from_millis(self.rng.random_range(LAG_MS)),
                _ => Duration::from_millis(self.rng.random_range(DURATION_MS)),
            };
            self.run_once(kind, duration, stop).await.with_context(|| kind.name())?;
        }
    }

    fn pick_nemesis(&mut self) -> Nemesis {
        let all: Vec<Nemesis> = Nemesis::all()
            .iter()
            .copied()
            .filter(|kind| !matches!(kind, Nemesis::None | Nemesis::Gray | Nemesis::All))
            .collect();
        all.choose(&mut self.rng).copied().unwrap_or(Nemesis::Kill)
    }

    async fn run_once(
        &mut self,
        nemesis: Nemesis,
        duration: Duration,
        stop: &CancellationToken,
    ) -> Result<()> {
        let leader = admin::leader(&self.cluster.all()).await;
        let began = self.recorder.now();
        let fault = self.inject(nemesis, leader).await?;
        let mut healthy = self.cluster.all();
        healthy.retain(|i| GRAY.contains(&nemesis) && !fault.members.contains(i));
        let end = sleep(duration);
        if nemesis == Nemesis::DiskHung && duration == LONG_DURATION {
            bulk::write(Client::new(self.recorder.clone(), healthy[0]), duration, stop).await;
        }
        stop.run_until_cancelled(end).await;
        let evidence = self.heal_fault(nemesis, &fault).await?;
        let ended = self.recorder.now();
        let hit_leader = leader.is_some_and(|leader| fault.members.contains(&leader));
        self.recorder.history().faults.push(Fault {
            name: nemesis.name(),
            members: fault.members,
            detail: fault.detail,
            began,
            ended,
            recovered: None,
            outage: 0,
            evidence: fault.evidence.or(evidence),
            quorum_lives: fault.has_quorum,
            healthy,
            hit_leader,
        });
        Ok(())
    }

    async fn inject(
        &mut self,
        nemesis: Nemesis,
        leader: Option<MemberIndex>,
    ) -> Result<ActiveFault> {
        match nemesis {
            Nemesis::None | Nemesis::Gray | Nemesis::All => Ok(ActiveFault::default()),
            Nemesis::Kill
            | Nemesis::KillAll
            | Nemesis::Stop
            | Nemesis::Pause
            | Nemesis::Clock
            | Nemesis::Rolling
            | Nemesis::Transfer
            | Nemesis::Maintenance => self.inject_process(nemesis, leader).await,
            Nemesis::Power
            | Nemesis::PowerAll
            | Nemesis::DiskFull
            | Nemesis::DiskSlow
            | Nemesis::DiskHung
            | Nemesis::DiskDead
            | Nemesis::Corrupt => self.inject_disk(nemesis, leader),
            Nemesis::PartitionLeader
            | Nemesis::PartitionFollower
            | Nemesis::PartitionHalves
            | Nemesis::PartitionRing
            | Nemesis::PartitionBridge
            | Nemesis::PartitionOneWay
            | Nemesis::PartitionLink
            | Nemesis::PartitionClients
            | Nemesis::Lag
            | Nemesis::Reset => self.partition(nemesis, leader),
            Nemesis::PartitionFlapping => self.flap(leader).await,
            Nemesis::TransferDeaf => self.transfer_deaf(leader).await,
            Nemesis::Loss
            | Nemesis::LossMember
            | Nemesis::Delay
            | Nemesis::Duplicate
            | Nemesis::Reorder
            | Nemesis::Rough
            | Nemesis::Bandwidth => self.inject_packets(nemesis, leader),
            Nemesis::Membership => {
                let i = self.pick_target(leader);
                self.replace(i).await
            }
        }
    }

    /// Heals a fault. Returns evidence that it took effect.
    async fn heal_fault(
        &mut self,
        nemesis: Nemesis,
        fault: &ActiveFault,
    ) -> Result<Option<String>> {
        match nemesis {
            Nemesis::None
            | Nemesis::Gray
            | Nemesis::All
            | Nemesis::Membership
            | Nemesis::Rolling
            | Nemesis::Transfer
            | Nemesis::Maintenance => Ok(None),
            Nemesis::Kill | Nemesis::KillAll | Nemesis::Stop => self.restart(&fault.members).await,
            Nemesis::Pause => {
                fault.members.iter().for_each(|i| self.cluster.resume(*i));
                Ok(None)
            }
            Nemesis::Clock => {
                for i in &fault.members {
                    self.cluster.shift_clock(*i, 0)?;
                }
                Ok(None)
            }
            Nemesis::Power | Nemesis::PowerAll => self.restart(&fault.members).await,
            Nemesis::Corrupt => self.start_corrupted(fault.members[0]).await,
            Nemesis::DiskFull | Nemesis::DiskSlow | Nemesis::DiskHung | Nemesis::DiskDead => {
                self.heal_disk(nemesis, fault).await
            }
            Nemesis::PartitionLeader
            | Nemesis::PartitionFollower
            | Nemesis::PartitionHalves
            | Nemesis::PartitionRing
            | Nemesis::PartitionBridge
            | Nemesis::PartitionOneWay
            | Nemesis::PartitionLink
            | Nemesis::PartitionClients
            | Nemesis::PartitionFlapping
            | Nemesis::TransferDeaf
            | Nemesis::Lag
            | Nemesis::Reset
            | Nemesis::Loss
            | Nemesis::LossMember => self.heal_network(),
            Nemesis::Delay
            | Nemesis::Duplicate
            | Nemesis::Reorder
            | Nemesis::Rough
            | Nemesis::Bandwidth => self.heal_packets(fault),
        }
    }

    /// Heals all faults and restarts every member that is down.
    ///
    /// # Errors
    /// Fails if a member does not become ready.
    pub async fn heal(&mut self) -> Result<()> {
        self.cluster.world.network.set(&NetFaults::default())?;
        (self.shaper, self.cpu_load) = (None, None);
        for i in self.cluster.all() {
            self.cluster.world.network.limit(i, None)?;
            if self.cluster.is_paused(i) {
                self.cluster.resume(i);
            }
        }
        self.restart(&self.cluster.all()).await.map(drop)
    }

    /// Restarts those of `members` that are down and waits until they are ready.
    async fn restart(&mut self, members: &[MemberIndex]) -> Result<Option<String>> {
        let mut started = Vec::new();
        for i in members {
            if !self.cluster.is_running(*i) {
                self.cluster.start(*i)?;
                started.push(*i);
            }
        }
        let mut failure = None;
        for i in started {
            failure = failure.or(self.cluster.wait_ready(i, START_DEADLINE).await.err());
        }
        let Some(error) = failure else { return Ok(None) };
        // An exit is a server bug, not a harness error, and can leave the other members without a
        // quorum. The checkers report it.
        let all = self.cluster.all().into_iter();
        let exits: Vec<_> = all.filter_map(|i| Some((i, self.cluster.exit_status(i)?))).collect();
        if exits.is_empty() {
            return Err(error);
        }
        self.recorder.history().ending.ended_alone.extend(exits);
        Ok(None)
    }

    /// Picks a target: the leader half of the time, since it matters most, otherwise any member.
    fn pick_target(&mut self, leader: Option<MemberIndex>) -> MemberIndex {
        match leader {
            Some(leader) if self.rng.random_bool(0.5) => leader,
            _ => self.rng.random_range(0..self.cluster.size()),
        }
    }

    /// Picks a random minority of members.
    fn minority(&mut self, leader: Option<MemberIndex>) -> Vec<MemberIndex> {
        let first = self.pick_target(leader);
        let max = (self.cluster.size() - 1) / 2;
        let mut others: Vec<_> = self.cluster.all().into_iter().filter(|i| *i != first).collect();
        others.shuffle(&mut self.rng);
        let more = self.rng.random_range(0..max.max(1));
        let mut members = vec![first];
        members.extend(others.into_iter().take(more.min(max.saturating_sub(1))));
        members
    }
}

/// Runs `future` with a timeout.
async fn within<T>(limit: Duration, future: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, future).await.with_context(|| format!("timed out after {limit:?}"))?
}
