//! Fault types and their effects on processes, disks and the network.

use std::time::Duration;

use crate::{
    up::plan::Plan,
    wan::fault::{Direction, Effect, Fault, Selector},
};
use orrery_fs::stall::SyncDelay;

/// A requested fault. [`FaultPlan::resolve`] resolves its names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Kill(String),
    Pause(String),
    /// `REGION/ZONE`.
    LoseZone(String),
    LoseRegion(String),
    Isolate(String),
    IsolateMember(String),
    Slow(String, Duration),
    /// A one-way partition from the first region to the second.
    Cut(String, String),
    /// A partition between two members only.
    CutLink(String, String, Direction),
    /// A member, and the percentage of its packets to lose.
    LosePackets(String, u8),
    Disk(String, SyncDelay),
    /// A planned failover to this region.
    Switch(String),
}

/// The kinds that a drill can choose from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Kind {
    Kill,
    Pause,
    LoseZone,
    LoseRegion,
    Isolate,
    IsolateMember,
    Slow,
    Cut,
    CutLink,
    LosePackets,
    HangDisk,
    SlowDisk,
    /// A planned failover. Drills include it only if it is listed in --kinds.
    Switch,
}

impl Kind {
    /// The kinds of a drill without `--kinds`. Changing them would change what each seed injects.
    pub(super) const DEFAULT: [Kind; 8] = [
        Kind::Kill,
        Kind::Pause,
        Kind::LoseZone,
        Kind::LoseRegion,
        Kind::Isolate,
        Kind::IsolateMember,
        Kind::Slow,
        Kind::Cut,
    ];
}

/// Placeholder for the current leader, or for its region or zone.
pub(super) const LEADER: &str = "leader";

/// A fault with all names resolved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FaultPlan {
    /// Description for the output and the journal, such as "member killed".
    pub(super) label: &'static str,
    pub(super) target: String,
    /// Processes to kill and later restart.
    pub(super) killed: Vec<String>,
    /// Members to suspend and later resume.
    pub(super) paused: Vec<String>,
    pub(super) network: Vec<Fault>,
    /// The member whose fsyncs are delayed.
    pub(super) disk: Option<(String, SyncDelay)>,
    /// The new write region, which is not reverted.
    pub(super) switched_to: Option<String>,
    /// Members that are unavailable during the fault.
    pub(super) down: Vec<String>,
    /// Regions whose clients cannot expect strong reads or writes during the fault.
    pub(super) lost_regions: Vec<String>,
}

/// An invalid fault target.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TargetError {
    #[error("no member {name:?}: expected one of {all}")]
    Member { name: String, all: String },
    #[error("no region {name:?}: expected one of {all}")]
    Region { name: String, all: String },
    #[error("no zone {name:?}: expected REGION/ZONE, one of {all}")]
    Zone { name: String, all: String },
    #[error("cannot cut {0} from itself")]
    SameEnds(String),
}

impl FaultPlan {
    /// Resolves `target`, given the name of the current leader.
    pub(super) fn resolve(target: &Target, plan: &Plan, leader: &str) -> Result<Self, TargetError> {
        let cluster = Cluster { plan, leader };
        Ok(match target {
            Target::Kill(name) => {
                let member = cluster.member(name)?;
                let killed = vec![member.clone()];
                let (down, lost_regions) = (killed.clone(), cluster.lost_regions(&killed));
                FaultPlan { killed, down, lost_regions, ..base("member killed", member) }
            }
            Target::Pause(name) => {
                let member = cluster.member(name)?;
                let paused = vec![member.clone()];
                let (down, lost_regions) = (paused.clone(), cluster.lost_regions(&paused));
                FaultPlan { paused, down, lost_regions, ..base("member paused", member) }
            }
            Target::LoseZone(name) => {
                let (zone, members) = cluster.zone(name)?;
                let network = vec![partition(Selector::Zone(zone.clone()))];
                let (killed, down) = (members.clone(), members);
                let lost_regions = cluster.lost_regions(&down);
                FaultPlan { killed, network, down, lost_regions, ..base("zone lost", zone) }
            }
            Target::LoseRegion(name) => {
                let region = cluster.region(name)?;
                let members = cluster.members_in(&region);
                let network = vec![partition(Selector::Region(region.clone()))];
                let (killed, down) = (members.clone(), members);
                let lost_regions = vec![region.clone()];
                FaultPlan { killed, network, down, lost_regions, ..base("region lost", region) }
            }
            Target::Isolate(name) => {
                let region = cluster.region(name)?;
                let down = cluster.members_in(&region);
                let network = vec![partition(Selector::Region(region.clone()))];
                let lost_regions = vec![region.clone()];
                FaultPlan { network, down, lost_regions, ..base("region isolated", region) }
            }
            Target::IsolateMember(name) => {
                let member = cluster.member(name)?;
                let down = vec![member.clone()];
                let network = vec![partition(Selector::Member(member.clone()))];
                let lost_regions = cluster.lost_regions(&down);
                FaultPlan { network, down, lost_regions, ..base("member isolated", member) }
            }
            Target::Slow(name, latency) => {
                let region = cluster.region(name)?;
                let effect = Effect::Slow { added_ms: latency.as_millis() as u64 };
                let from = Selector::Region(region.clone());
                let fault = Fault { from, to: Selector::Elsewhere, ways: Direction::Both, effect };
                FaultPlan { network: vec![fault], ..base("region slowed", region) }
            }
            Target::Cut(from, to) => {
                let ends = (cluster.region(from)?, cluster.region(to)?);
                cut("cut one way", Selector::Region, ends, Direction::One)?
            }
            Target::CutLink(from, to, ways) => {
                let ends = (cluster.member(from)?, cluster.member(to)?);
                cut("link cut", Selector::Member, ends, *ways)?
            }
            Target::LosePackets(name, percent) => packet_loss(cluster.member(name)?, *percent),
            Target::Disk(name, delay) => cluster.disk_fault(cluster.member(name)?, *delay),
            Target::Switch(name) => {
                let region = cluster.region(name)?;
                let switched_to = Some(region.clone());
                FaultPlan { switched_to, ..base("planned switch", region) }
            }
        })
    }
}

fn base(label: &'static str, target: String) -> FaultPlan {
    FaultPlan { label, target, ..FaultPlan::default() }
}

fn partition(from: Selector) -> Fault {
    Fault { from, to: Selector::Elsewhere, ways: Direction::Both, effect: Effect::Cut }
}

/// Plans a cut between two regions or two members.
fn cut(
    label: &'static str,
    select: fn(String) -> Selector,
    (from, to): (String, String),
    ways: Direction,
) -> Result<FaultPlan, TargetError> {
    if from == to {
        return Err(TargetError::SameEnds(from));
    }
    let target = match ways {
        Direction::One => format!("{from} to {to}"),
        Direction::Both => format!("{from} and {to}"),
    };
    let fault = Fault { from: select(from), to: select(to), ways, effect: Effect::Cut };
    Ok(FaultPlan { network: vec![fault], ..base(label, target) })
}

fn packet_loss(member: String, percent: u8) -> FaultPlan {
    let (from, effect) = (Selector::Member(member.clone()), Effect::Loss { percent });
    let fault = Fault { from, to: Selector::Elsewhere, ways: Direction::Both, effect };
    FaultPlan { network: vec![fault], ..base("packets lost", member) }
}

struct Cluster<'a> {
    plan: &'a Plan,
    leader: &'a str,
}

impl Cluster<'_> {
    fn member(&self, name: &str) -> Result<String, TargetError> {
        let target = if name == LEADER { self.leader } else { name };
        let names = || self.plan.members.iter().map(|spec| spec.name.clone());
        names()
            .find(|member| member == target)
            .ok_or_else(|| TargetError::Member { name: name.to_owned(), all: join_names(names()) })
    }

    fn region(&self, name: &str) -> Result<String, TargetError> {
        let specs = &self.plan.members;
        let leader = specs.iter().find(|spec| spec.name == self.leader);
        let target = match (name, leader) {
            (LEADER, Some(spec)) => spec.region.as_str(),
            (name, _) => name,
        };
        let regions = self.plan.regions();
        let all = join_names(regions.iter().cloned());
        let region = regions.into_iter().find(|region| region == target);
        region.ok_or_else(|| TargetError::Region { name: name.to_owned(), all })
    }

    fn zone(&self, name: &str) -> Result<(String, Vec<String>), TargetError> {
        let zone = |spec: &crate::up::plan::MemberSpec| format!("{}/{}", spec.region, spec.zone);
        let specs = &self.plan.members;
        let leader = specs.iter().find(|spec| spec.name == self.leader);
        let target = match (name, leader) {
            (LEADER, Some(spec)) => zone(spec),
            (name, _) => name.to_owned(),
        };
        let inside = specs.iter().filter(|spec| zone(spec) == target);
        let members: Vec<String> = inside.map(|spec| spec.name.clone()).collect();
        if members.is_empty() {
            let all = join_names(specs.iter().map(zone));
            return Err(TargetError::Zone { name: name.to_owned(), all });
        }
        Ok((target, members))
    }

    fn disk_fault(&self, member: String, delay: SyncDelay) -> FaultPlan {
        let (label, down) = match delay {
            SyncDelay::Hung => ("disk hung", vec![member.clone()]),
            SyncDelay::Slow(_) => ("disk slowed", Vec::new()),
        };
        let (disk, lost_regions) = (Some((member.clone(), delay)), self.lost_regions(&down));
        FaultPlan { disk, down, lost_regions, ..base(label, member) }
    }

    fn members_in(&self, region: &str) -> Vec<String> {
        let specs = self.plan.members.iter().filter(|spec| spec.region == region);
        specs.map(|spec| spec.name.clone()).collect()
    }

    /// Returns the regions whose members are all in `members`.
    fn lost_regions(&self, members: &[String]) -> Vec<String> {
        let is_lost =
            |region: &String| self.members_in(region).iter().all(|name| members.contains(name));
        self.plan.regions().into_iter().filter(is_lost).collect()
    }
}

fn join_names(names: impl Iterator<Item = String>) -> String {
    names.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
