//! Combines the reports into one membership list, with each member's reachability.

use std::collections::BTreeMap;

use super::{CertificateRow, MemberRow, Observation};
use orrery_proto::{
    Format,
    command::{Labels, Role},
    diagnosis::{MemberReport, PeerLink},
    etcdserverpb::{AlarmType, Member},
    health::{Condition, MemberHealthState},
};
use orrery_types::shell::quote;

/// Time after its start for which a member may catch up without being reported.
const START_GRACE_MS: u64 = 2000;

/// A cluster as its best informed member lists it.
pub(super) struct Cluster<'a> {
    pub(super) observation: &'a Observation,
    /// The report whose membership list is used: the leader's, or else the most advanced one.
    pub(super) reference: Option<&'a MemberReport>,
    /// Sorted by region and name.
    pub(super) members: Vec<ClusterMember<'a>>,
    /// 0 unless a quorum follows a leader.
    pub(super) leader: u64,
}

pub(super) struct ClusterMember<'a> {
    pub(super) id: u64,
    /// The ID if the member has never started.
    pub(super) name: String,
    pub(super) member: Member,
    pub(super) labels: Labels,
    pub(super) report: Option<&'a MemberReport>,
}

impl ClusterMember<'_> {
    pub(super) fn is_voter(&self) -> bool {
        !self.member.is_learner
    }

    /// Returns whether the member is a learner that is to become a voter.
    pub(super) fn is_joining(&self) -> bool {
        !self.is_voter() && self.labels.role() != Role::Read
    }

    /// Returns the member's health state. Earlier releases and etcd report none.
    pub(super) fn health(&self) -> Option<MemberHealthState> {
        self.report?.care.as_ref()?.health
    }

    /// Returns the condition if the member makes too little progress to count towards a quorum.
    pub(super) fn fault(&self) -> Option<Condition> {
        let health = self.health()?;
        let is_fault = match health.condition() {
            Condition::LogStalled | Condition::ApplyStalled | Condition::Behind => true,
            Condition::Starting => health.age_ms >= START_GRACE_MS,
            Condition::Healthy | Condition::NoLeader | Condition::Isolated => false,
        };
        is_fault.then(|| health.condition())
    }

    /// Returns this member's probe of `peer`, if it made one.
    pub(super) fn link(&self, peer: u64) -> Option<&PeerLink> {
        self.report?.links.iter().find(|link| link.member == peer)
    }

    /// Returns whether this member's probe of `peer` succeeded, if it made one.
    pub(super) fn reaches(&self, peer: u64) -> Option<bool> {
        self.link(peer).map(|link| link.error.is_empty())
    }
}

impl<'a> Cluster<'a> {
    pub(super) fn new(observation: &'a Observation) -> Cluster<'a> {
        let reports = &observation.reports;
        let size = |id| reports.iter().filter(|report| report.cluster_id == id).count();
        let reference = reports.iter().max_by_key(|r| {
            (
                !reports.iter().any(|other| supersedes(other, r)),
                size(r.cluster_id),
                !r.members.is_empty(),
                r.leader != 0,
                r.term,
                r.leader == r.id,
                r.applied,
            )
        });
        let members = reference.into_iter().flat_map(|list| &list.members).map(|listed| {
            let member = listed.member.clone().unwrap_or_default();
            let (id, cluster_id) = (member.id, reference.map(|report| report.cluster_id));
            let report = reports.iter().find(|r| r.id == id && Some(r.cluster_id) == cluster_id);
            let name = if member.name.is_empty() { format!("{id:x}") } else { member.name.clone() };
            ClusterMember {
                id,
                name,
                member,
                labels: listed.labels.clone().unwrap_or_default(),
                report,
            }
        });
        let mut members: Vec<ClusterMember<'_>> = members.collect();
        members.sort_by(|a, b| (&a.labels.region, &a.name).cmp(&(&b.labels.region, &b.name)));
        let leader = reference.map_or(0, |report| report.leader);
        let mut cluster = Cluster { observation, reference, members, leader };
        // A member may name its leader for an election timeout after losing contact.
        let may_follow = |m: &&ClusterMember<'_>| cluster.follows(m) != Some(false);
        if cluster.voters().filter(may_follow).count() < cluster.quorum() {
            cluster.leader = 0;
        }
        cluster
    }

    pub(super) fn get(&self, id: u64) -> Option<&ClusterMember<'a>> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(super) fn name(&self, id: u64) -> String {
        self.get(id).map_or_else(|| format!("{id:x}"), |member| member.name.clone())
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = &ClusterMember<'a>> {
        self.members.iter().filter(|member| member.is_voter())
    }

    /// Returns the voters that are not known to follow the leader and make progress.
    pub(super) fn absent_voters(&self) -> impl Iterator<Item = &ClusterMember<'a>> {
        self.voters().filter(|m| self.follows(m) != Some(true) || m.fault().is_some())
    }

    /// Returns whether the member reports corrupt data, or has a CORRUPT alarm.
    pub(super) fn is_corrupt(&self, member: &ClusterMember<'_>) -> bool {
        let mut alarms = self.reference.into_iter().flat_map(|report| &report.alarms);
        let care = member.report.and_then(|report| report.care.as_ref());
        alarms.any(|alarm| alarm.member_id == member.id && alarm.alarm() == AlarmType::Corrupt)
            || care.is_some_and(|care| !care.damage.is_empty())
    }

    pub(super) fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Returns the members that have reported, with their reports.
    pub(super) fn reporting(&self) -> impl Iterator<Item = (&ClusterMember<'a>, &'a MemberReport)> {
        self.members.iter().filter_map(|member| Some((member, member.report?)))
    }

    /// Returns each of the reports' `texts` once, with the names of the members that have it.
    pub(super) fn group_by(
        &self,
        texts: fn(&MemberReport) -> &Vec<String>,
    ) -> impl Iterator<Item = (&str, String)> {
        let mut owners: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (member, report) in self.reporting() {
            for text in texts(report) {
                owners.entry(text).or_default().push(&member.name);
            }
        }
        owners.into_iter().map(|(text, names)| (text, names.join(", ")))
    }

    /// Returns whether the reports come from Orrery's own API.
    pub(super) fn is_orrery(&self) -> bool {
        self.reporting().any(|(_, report)| report.care.is_some())
    }

    /// Returns whether `orrery capacity set` works: all members have used it, or can confirm it.
    pub(super) fn can_set_capacity(&self) -> bool {
        let formats = || self.reporting().filter_map(|(_, report)| report.care.as_ref());
        let needed = Format::CAPACITY.to_wire();
        formats().any(|care| care.noted_format >= needed)
            || formats().filter(|care| care.format >= needed).count() == self.members.len()
    }

    /// Returns whether a member that starts without data joins by itself.
    pub(super) fn members_rejoin(&self) -> bool {
        let statuses = self.reporting().filter_map(|(_, report)| report.care.as_ref());
        let mut flags = statuses.flat_map(|care| &care.flags);
        flags.any(|flag| ["members", "members-file", "join"].contains(&flag.as_str()))
    }

    /// Returns the command that makes `kept` the wanted members, unless it cannot name them.
    pub(super) fn set_members_command(&self, kept: &[&ClusterMember<'_>]) -> Option<String> {
        let has_usable_name = |member: &ClusterMember<'_>| {
            let name = &member.member.name;
            let is_unique = self.members.iter().filter(|it| it.member.name == *name).count() == 1;
            is_unique && !name.is_empty() && !name.starts_with('-') && !name.contains(',')
        };
        let names = Vec::from_iter(kept.iter().map(|member| &*member.name)).join(",");
        (self.is_orrery() && self.members.iter().all(has_usable_name))
            .then(|| format!("orrery members set {}", quote(names)))
    }

    /// Returns whether the member's process responds to anyone. `None` if nobody could probe it.
    pub(super) fn is_alive(&self, member: &ClusterMember<'_>) -> Option<bool> {
        let probes = self.members.iter().filter_map(|other| other.reaches(member.id));
        member.report.map(|_| true).or_else(|| probes.reduce(|a, b| a || b))
    }

    /// Returns whether the member is in contact with the leader, if that is known.
    pub(super) fn follows(&self, member: &ClusterMember<'_>) -> Option<bool> {
        let Some(leader) = self.get(self.leader) else { return Some(false) };
        if self.is_alive(leader) == Some(false) || self.is_alive(member) == Some(false) {
            return Some(false);
        }
        let by_probe = leader.reaches(member.id).or(member.reaches(leader.id));
        let by_report = member.report.map(|report| report.leader == leader.id);
        if member.id == leader.id { Some(true) } else { by_probe.or(by_report) }
    }

    /// Returns whether stalled disks keep writes from completing: no quorum can append them, or no
    /// voter can apply them.
    pub(super) fn is_stalled(&self) -> bool {
        let following = || self.voters().filter(|member| self.follows(member) != Some(false));
        let appending = following().filter(|m| m.fault() != Some(Condition::LogStalled));
        let mut with_keys = following().filter(|member| member.labels.role() != Role::Witness);
        appending.count() < self.quorum()
            || with_keys.all(|member| member.fault().is_some_and(Condition::is_stalled))
    }

    /// Counts only members that make progress, and whose contact with the leader is confirmed.
    pub(super) fn failure_tolerance(&self) -> Option<usize> {
        let up = self.voters().count() - self.absent_voters().count();
        (self.leader != 0 && !self.is_stalled()).then(|| up.saturating_sub(self.quorum()))
    }

    pub(super) fn write_region(&self) -> Option<&'a str> {
        let locations = &self.reference?.region_policy.as_ref()?.locations;
        locations.iter().find(|location| !location.offline).map(|it| it.location_name.as_str())
    }

    /// Returns how many committed entries the member has not applied.
    pub(super) fn lag(&self, report: &MemberReport) -> u64 {
        self.reference.map_or(0, |reference| reference.committed.saturating_sub(report.applied))
    }

    pub(super) fn rows(&self) -> Vec<MemberRow> {
        self.members.iter().map(|member| self.row(member)).collect()
    }

    fn row(&self, member: &ClusterMember<'_>) -> MemberRow {
        let role = match member.labels.role() {
            _ if member.id == self.leader => "leader",
            Role::Voter | Role::Witness if !member.is_voter() => "learner",
            role => role.name(),
        };
        let state = match (self.is_alive(member), self.follows(member)) {
            _ if member.fault().is_some_and(Condition::is_stalled) => "stalled",
            (_, Some(true)) if member.fault().is_some() => "behind",
            (_, Some(true)) => "up",
            (Some(false), _) => "down",
            (Some(true), _) if self.leader == 0 => "no quorum",
            (Some(true), Some(false)) => "cut off",
            _ => "unknown",
        };
        let known = |get: fn(&MemberReport) -> u64| member.report.map(get).filter(|x| *x != 0);
        let certificates = member.report.into_iter().flat_map(|report| &report.certificates);
        MemberRow {
            id: format!("{:x}", member.id),
            name: member.name.clone(),
            region: member.labels.region.clone(),
            zone: member.labels.zone.clone(),
            role,
            state,
            health: member.health().map(|health| health.condition().name()),
            release: member.report.map(|report| report.release.clone()),
            lag: member.report.map(|report| self.lag(report)),
            fsync_p99_seconds: known(|r| r.fsync_p99_us).map(|micros| micros as f64 / 1e6),
            db_size_bytes: known(|report| report.db_size),
            quota_bytes: known(|report| report.quota),
            disk_free_bytes: known(|report| report.disk_free),
            certificate_seconds_left: certificates
                .map(|c| c.end.saturating_sub(self.observation.now))
                .min(),
            certificates: member.report.map(CertificateRow::all).unwrap_or_default(),
        }
    }

    /// Names a set of members, and the region or zone if they are all that it has.
    pub(super) fn describe(&self, group: &[&ClusterMember<'_>]) -> String {
        let names = group.iter().map(|member| &*member.name).collect::<Vec<_>>().join(", ");
        let Some(Labels { region, zone, .. }) = group.first().map(|member| &member.labels) else {
            return names;
        };
        let is_exactly = |is_in: &dyn Fn(&Labels) -> bool| {
            group.len() < self.members.len()
                && group.iter().all(|member| is_in(&member.labels))
                && self.members.iter().filter(|member| is_in(&member.labels)).count() == group.len()
        };
        if !region.is_empty() && is_exactly(&|labels| labels.region == *region) {
            format!("{names} (all of region {region})")
        } else if !zone.is_empty() && is_exactly(&|l| (&l.region, &l.zone) == (region, zone)) {
            format!("{names} (all of zone {region}/{zone})")
        } else {
            names
        }
    }
}

/// Returns whether the cluster of `new` has replaced that of `old`, however many members that has:
/// by a forced recovery, or because it serves and waits for this member, which has no leader.
fn supersedes(new: &MemberReport, old: &MemberReport) -> bool {
    let is_awaited = old.care.as_ref().is_some_and(|care| new.wanted.contains(&care.name));
    new.former_cluster_ids.contains(&old.cluster_id)
        || new.cluster_id != old.cluster_id && new.leader != 0 && old.leader == 0 && is_awaited
}
