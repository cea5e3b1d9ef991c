//! Packet faults: loss, delay, duplication, reordering and bandwidth limits.

use std::time::Duration;

use anyhow::Result;
use rand::RngExt;

use super::{ActiveFault, Injector, Nemesis};
use crate::{
    history::MemberIndex,
    world::{
        NetFaults, Side,
        cpu_load::CpuLoad,
        packets::{Link, Shaper, Shaping},
    },
};

/// One-way peer delay under the `rough` nemesis.
const ROUGH_DELAY: Duration = Duration::from_millis(10);

impl Injector {
    pub(super) fn inject_packets(
        &mut self,
        nemesis: Nemesis,
        leader: Option<MemberIndex>,
    ) -> Result<ActiveFault> {
        let all = self.cluster.all();
        let (members, detail) = match nemesis {
            Nemesis::Loss => self.inject_loss()?,
            Nemesis::LossMember => {
                let (target, percent) = (self.pick_target(leader), self.rng.random_range(5..=20));
                let mut rules = self.lossy(percent);
                rules.lossy.retain(|(from, to, _)| [*from, *to].contains(&Side::Member(target)));
                self.cluster.world.network.set(&rules)?;
                (vec![target], format!("{target} loses {percent} % of its peer packets"))
            }
            Nemesis::Bandwidth => {
                let target = self.pick_target(leader);
                let kilobits = self.rng.random_range(200..2000);
                self.cluster.world.network.limit(target, Some(kilobits))?;
                (vec![target], format!("{target} sends at most {kilobits} kbit/s"))
            }
            Nemesis::Delay => {
                let delay = Duration::from_millis(self.rng.random_range(20..300));
                self.queue(Shaping { delay, jitter: delay / 10, ..Shaping::default() })?;
                (all, format!("{delay:?} each way between members"))
            }
            Nemesis::Reorder => {
                let jitter = Duration::from_millis(self.rng.random_range(10..100));
                self.queue(Shaping { jitter, ..Shaping::default() })?;
                (all, format!("random per-packet delay of up to {jitter:?}"))
            }
            Nemesis::Rough => {
                let jitter = ROUGH_DELAY / 5;
                self.queue(Shaping { delay: ROUGH_DELAY, jitter, ..Shaping::default() })?;
                let rules = NetFaults { queued: true, ..self.lossy(1) };
                self.cluster.world.network.set(&rules)?;
                self.cpu_load = Some(CpuLoad::start()?);
                (all, "20 % jitter, 1 % loss, CPU load".to_owned())
            }
            _ => {
                let dup_percent = self.rng.random_range(5..50);
                self.queue(Shaping { dup_percent, ..Shaping::default() })?;
                (all, format!("{dup_percent} % of peer packets duplicated"))
            }
        };
        let shaped = nemesis == Nemesis::Bandwidth;
        let evidence = shaped.then(|| "the queueing discipline is in place".to_owned());
        Ok(ActiveFault { members, detail, has_quorum: nemesis == Nemesis::LossMember, evidence })
    }

    fn inject_loss(&mut self) -> Result<(Vec<MemberIndex>, String)> {
        let percent = self.rng.random_range(2..40);
        self.cluster.world.network.set(&self.lossy(percent))?;
        Ok((self.cluster.all(), format!("{percent} % of packets between members lost")))
    }

    /// Returns both directions of all links between members.
    fn links(&self) -> impl Iterator<Item = Link> {
        let count = self.cluster.all().len();
        let pairs = (0..count).flat_map(move |from| (0..count).map(move |to| (from, to)));
        pairs.filter(|(from, to)| from != to)
    }

    /// Returns rules that drop `percent` of peer packets.
    fn lossy(&self, percent: u32) -> NetFaults {
        let lossy = self.links().map(|(from, to)| (Side::Member(from), Side::Member(to), percent));
        NetFaults { lossy: lossy.collect(), ..NetFaults::default() }
    }

    fn queue(&mut self, shaping: Shaping) -> Result<()> {
        let links = self.links().map(|link| (link, shaping)).collect();
        self.shaper = Some(Shaper::start(self.rng.random(), links)?);
        self.cluster.world.network.set(&NetFaults { queued: true, ..NetFaults::default() })
    }

    pub(super) fn heal_packets(&mut self, fault: &ActiveFault) -> Result<Option<String>> {
        self.cpu_load = None;
        self.cluster.world.network.set(&NetFaults::default())?;
        for i in &fault.members {
            self.cluster.world.network.limit(*i, None)?;
        }
        let handled = self.shaper.take().map_or(0, |shaper| shaper.handled());
        Ok((handled > 0).then(|| format!("{handled} packets processed")))
    }
}
