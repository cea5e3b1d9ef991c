//! Fault types and their effects on processes and the network.

use std::time::Duration;

use crate::{
    up::plan::Plan,
    wan::fault::{Effect, Fault, Part, Ways},
};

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
    /// A planned failover. Drills include it only if it is listed in --kinds.
    Switch,
}

impl Kind {
    pub(super) const ALL: [Kind; 8] = [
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Broken {
    /// Description for the output and the journal, such as "member killed".
    pub(super) what: &'static str,
    pub(super) target: String,
    /// Processes to kill and later restart.
    pub(super) killed: Vec<String>,
    /// Members to suspend and later resume.
    pub(super) paused: Vec<String>,
    pub(super) network: Vec<Fault>,
    /// The new write region, which is not reverted.
    pub(super) switched_to: Option<String>,
    /// Members that are unavailable during the fault.
    pub(super) unable: Vec<String>,
    /// Regions whose clients cannot expect strong reads or writes during the fault.
    pub(super) lost_regions: Vec<String>,
}

/// An invalid fault target.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unknown {
    #[error("no member {name:?}: expected one of {all}")]
    Member { name: String, all: String },
    #[error("no region {name:?}: expected one of {all}")]
    Region { name: String, all: String },
    #[error("no zone {name:?}: expected REGION/ZONE, one of {all}")]
    Zone { name: String, all: String },
    #[error("cannot cut {0} from itself")]
    Itself(String),
}

impl Broken {
    /// Resolves `target`, given the name of the current leader.
    pub(super) fn of(target: &Target, plan: &Plan, leader: &str) -> Result<Broken, Unknown> {
        let cluster = Cluster { plan, leader };
        Ok(match target {
            Target::Kill(name) => {
                let member = cluster.member(name)?;
                let killed = vec![member.clone()];
                let (unable, lost_regions) = (killed.clone(), cluster.wholly(&killed));
                Broken { killed, unable, lost_regions, ..named("member killed", member) }
            }
            Target::Pause(name) => {
                let member = cluster.member(name)?;
                let paused = vec![member.clone()];
                let (unable, lost_regions) = (paused.clone(), cluster.wholly(&paused));
                Broken { paused, unable, lost_regions, ..named("member paused", member) }
            }
            Target::LoseZone(name) => {
                let (zone, members) = cluster.zone(name)?;
                let network = vec![cut_off(Part::Zone(zone.clone()))];
                let (killed, unable) = (members.clone(), members);
                let lost_regions = cluster.wholly(&unable);
                Broken { killed, network, unable, lost_regions, ..named("zone lost", zone) }
            }
            Target::LoseRegion(name) => {
                let region = cluster.region(name)?;
                let members = cluster.members_in(&region);
                let network = vec![cut_off(Part::Region(region.clone()))];
                let (killed, unable) = (members.clone(), members);
                let lost_regions = vec![region.clone()];
                Broken { killed, network, unable, lost_regions, ..named("region lost", region) }
            }
            Target::Isolate(name) => {
                let region = cluster.region(name)?;
                let unable = cluster.members_in(&region);
                let network = vec![cut_off(Part::Region(region.clone()))];
                let lost_regions = vec![region.clone()];
                Broken { network, unable, lost_regions, ..named("region isolated", region) }
            }
            Target::IsolateMember(name) => {
                let member = cluster.member(name)?;
                let unable = vec![member.clone()];
                let network = vec![cut_off(Part::Member(member.clone()))];
                let lost_regions = cluster.wholly(&unable);
                Broken { network, unable, lost_regions, ..named("member isolated", member) }
            }
            Target::Slow(name, by) => {
                let region = cluster.region(name)?;
                let effect = Effect::Slow { added_ms: by.as_millis() as u64 };
                let from = Part::Region(region.clone());
                let fault = Fault { from, to: Part::Elsewhere, ways: Ways::Both, effect };
                Broken { network: vec![fault], ..named("region slowed", region) }
            }
            Target::Cut(from, to) => {
                let (from, to) = (cluster.region(from)?, cluster.region(to)?);
                if from == to {
                    return Err(Unknown::Itself(from));
                }
                let (target, ways) = (format!("{from} to {to}"), Ways::One);
                let (from, to) = (Part::Region(from), Part::Region(to));
                let fault = Fault { from, to, ways, effect: Effect::Cut };
                Broken { network: vec![fault], ..named("cut one way", target) }
            }
            Target::Switch(name) => {
                let region = cluster.region(name)?;
                let switched_to = Some(region.clone());
                Broken { switched_to, ..named("planned switch", region) }
            }
        })
    }
}

fn named(what: &'static str, target: String) -> Broken {
    Broken {
        what,
        target,
        killed: Vec::new(),
        paused: Vec::new(),
        network: Vec::new(),
        switched_to: None,
        unable: Vec::new(),
        lost_regions: Vec::new(),
    }
}

fn cut_off(part: Part) -> Fault {
    Fault { from: part, to: Part::Elsewhere, ways: Ways::Both, effect: Effect::Cut }
}

struct Cluster<'a> {
    plan: &'a Plan,
    leader: &'a str,
}

impl Cluster<'_> {
    fn member(&self, name: &str) -> Result<String, Unknown> {
        let wanted = if name == LEADER { self.leader } else { name };
        let names = || self.plan.members.iter().map(|seat| seat.name.clone());
        names()
            .find(|member| member == wanted)
            .ok_or_else(|| Unknown::Member { name: name.to_owned(), all: listed(names()) })
    }

    fn region(&self, name: &str) -> Result<String, Unknown> {
        let seats = &self.plan.members;
        let leaders = seats.iter().find(|seat| seat.name == self.leader);
        let wanted = match (name, leaders) {
            (LEADER, Some(seat)) => seat.region.as_str(),
            (name, _) => name,
        };
        let regions = self.plan.regions();
        let all = listed(regions.iter().cloned());
        let found = regions.into_iter().find(|region| region == wanted);
        found.ok_or_else(|| Unknown::Region { name: name.to_owned(), all })
    }

    fn zone(&self, name: &str) -> Result<(String, Vec<String>), Unknown> {
        let zone = |seat: &crate::up::plan::Seat| format!("{}/{}", seat.region, seat.zone);
        let seats = &self.plan.members;
        let leaders = seats.iter().find(|seat| seat.name == self.leader);
        let wanted = match (name, leaders) {
            (LEADER, Some(seat)) => zone(seat),
            (name, _) => name.to_owned(),
        };
        let inside = seats.iter().filter(|seat| zone(seat) == wanted);
        let members: Vec<String> = inside.map(|seat| seat.name.clone()).collect();
        match members.is_empty() {
            true => {
                Err(Unknown::Zone { name: name.to_owned(), all: listed(seats.iter().map(zone)) })
            }
            false => Ok((wanted, members)),
        }
    }

    fn members_in(&self, region: &str) -> Vec<String> {
        let seats = self.plan.members.iter().filter(|seat| seat.region == region);
        seats.map(|seat| seat.name.clone()).collect()
    }

    /// Returns the regions whose members are all in `members`.
    fn wholly(&self, members: &[String]) -> Vec<String> {
        let is_lost =
            |region: &String| self.members_in(region).iter().all(|it| members.contains(it));
        self.plan.regions().into_iter().filter(is_lost).collect()
    }
}

fn listed(names: impl Iterator<Item = String>) -> String {
    names.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
