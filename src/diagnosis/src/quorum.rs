//! Findings about the leader, the quorum and the membership.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Code, Finding, Observation,
    Severity::{Critical, Note, Warning},
    cluster::{Cluster, ClusterMember},
    format_age, network,
};
use orrery_proto::diagnosis::{FailureCause as Cause, MemberReport};
use orrery_types::shell::quote;

/// Recent leader changes that are reported as instability, as by etcd's alert.
const LEADER_CHANGES_MAX: u64 = 4;

/// How long a single leader change is mentioned.
const LEADER_CHANGE_MS: u64 = 60_000;

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(leader(cluster));
    findings.extend(cluster.members.iter().filter_map(|member| membership(cluster, member)));
    findings.extend(layout(cluster));
    findings
}

fn leader(cluster: &Cluster<'_>) -> Option<Finding> {
    let Some(reference) = cluster.reference else { return Some(no_member(cluster)) };
    if cluster.leader != 0 {
        return leader_change(cluster, reference);
    }
    let (voters, quorum) = (cluster.voters().count(), cluster.quorum());
    let alive = cluster.voters().filter(|member| cluster.is_alive(member) == Some(true)).count();
    if voters == 0 {
        let message = "No responding member has received the membership list yet.".to_owned();
        let fix = "Start the other members, or add them to `--endpoints` if they are running.";
        return Some(Finding::new(Critical, Code::NoLeader, message, fix));
    }
    if alive < quorum {
        let message = format!(
            "The quorum is lost: {alive} of {voters} voters respond, and {quorum} are needed."
        );
        let recover = match cluster.is_orrery() {
            true => "run `orrery recover`",
            false => "restore a snapshot with `etcdutl snapshot restore`",
        };
        let absent = cluster.voters().filter(|member| cluster.is_alive(member) != Some(true));
        let fix = match absent.map(|member| network::failure(cluster, member).0).min() {
            // Those voters run and have their data, so a recovery would split the cluster.
            Some(cause @ (Cause::Expired | Cause::Tls)) => {
                format!(
                    "Other voters run, but {}. {}",
                    network::explain(cause).1,
                    network::explain(cause).2
                )
            }
            _ => format!("Start the other voters. If their data is lost, {recover}."),
        };
        return Some(Finding::new(Critical, Code::NoQuorum, message, &fix));
    }
    let policy = reference.region_policy.as_ref();
    let fix = match policy.is_some_and(|policy| !policy.enable_automatic_failover) {
        true => "Automatic failover is off. Run `orrery region failover --to REGION --force`.",
        false => "An election takes a few seconds. If it does not end, fix the links named below.",
    };
    let message = format!("There is no leader, although {alive} of {voters} voters respond.");
    Some(Finding::new(Critical, Code::NoLeader, message, fix))
}

/// Processes that respond with an error are running, and need not be started.
fn no_member(cluster: &Cluster<'_>) -> Finding {
    let Observation { failures, certificates, now, .. } = cluster.observation;
    let cause = match failures.iter().map(network::cause).min() {
        // A server need not say why it rejects a certificate.
        Some(Cause::Tls) if certificates.iter().any(|it| it.end < *now) => Some(Cause::Expired),
        cause => cause,
    };
    let (message, fix) = match cause {
        Some(cause @ (Cause::Expired | Cause::Tls)) => (
            format!("No member can be reached: {}.", network::explain(cause).1),
            network::explain(cause).2,
        ),
        Some(Cause::Waiting) => (
            "No member serves yet.".to_owned(),
            "The next findings say what the running processes wait for.",
        ),
        _ => (
            "No member responds.".to_owned(),
            "Start the members, or correct `--endpoints` and the TLS flags.",
        ),
    };
    Finding::new(Critical, Code::NoMember, message, fix)
}

fn leader_change(cluster: &Cluster<'_>, report: &MemberReport) -> Option<Finding> {
    let leader = cluster.get(cluster.leader)?;
    if report.leader_changes >= LEADER_CHANGES_MAX {
        let message = format!("The leader changed {} times in 15 minutes.", report.leader_changes);
        let fix = "Unless members were restarted, check the disks' latency and the network.";
        return Some(Finding::new(Warning, Code::LeaderChanges, message, fix));
    }
    (report.leader_changes > 0 && report.leader_age_ms < LEADER_CHANGE_MS).then(|| {
        let region = Some(&leader.labels.region).filter(|region| !region.is_empty());
        let region = region.map(|region| format!(" in region {region}")).unwrap_or_default();
        let age = format_age(report.leader_age_ms / 1000);
        let message = format!("The leadership moved to {}{region} {age} ago.", leader.name);
        Finding::new(Note, Code::LeaderChanged, message, "")
    })
}

fn membership(cluster: &Cluster<'_>, member: &ClusterMember<'_>) -> Option<Finding> {
    let (name, wanted) = (&member.name, &cluster.reference?.wanted);
    if !wanted.is_empty() && !member.member.name.is_empty() && !wanted.contains(name) {
        let message = format!("{name} is not wanted, but is still a member.");
        let fix = "Keep it running. It is removed once a quorum of the wanted members is up.";
        Some(Finding::new(Warning, Code::MemberUnwanted, message, fix))
    } else if member.is_joining() {
        let message = format!("{name} is a learner and does not vote yet.");
        let fix =
            format!("If it was added manually, run `etcdctl member promote {:x}`.", member.id);
        Some(Finding::new(Warning, Code::Learner, message, &fix))
    } else {
        None
    }
}

/// Returns advice on the number and placement of the voters.
fn layout(cluster: &Cluster<'_>) -> Vec<Finding> {
    let (voters, mut findings) = (cluster.voters().count(), Vec::new());
    let wanted = cluster.reference.into_iter().flat_map(|report| &report.wanted);
    let missing = wanted.filter(|name| cluster.members.iter().all(|member| member.name != **name));
    if let missing @ [_, ..] = &missing.map(String::as_str).collect::<Vec<_>>()[..] {
        let message = format!("Wanted, but not joined: {}.", missing.join(", "));
        let check = "If they run, add them to `--endpoints` to see why they do not join.";
        let fix = match cluster.earlier_data_advice() {
            Some(advice) => format!("{check} {advice}"),
            None => format!("Start them. {check}"),
        };
        findings.push(Finding::new(Warning, Code::MemberMissing, message, &fix));
    }
    if voters > 0 && voters % 2 == 0 {
        let message = format!("{voters} voters tolerate no more failures than {}.", voters - 1);
        findings.push(Finding::new(
            Note,
            Code::EvenVoters,
            message,
            "Add one: docs/operate/maintenance.md#add-a-member",
        ));
    }
    let mut zones: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for member in cluster.voters().filter(|member| !member.labels.zone.is_empty()) {
        *zones.entry((&member.labels.region, &member.labels.zone)).or_default() += 1;
    }
    let is_critical = |(_, count): &(_, usize)| voters > 2 && voters - count < cluster.quorum();
    if let Some(((region, zone), count)) = zones.into_iter().find(is_critical) {
        let message =
            format!("Zone {region}/{zone} has {count} of {voters} voters; its loss stops writes.");
        findings.push(Finding::new(
            Note,
            Code::MajorityInZone,
            message,
            "Add a voter in another zone, and then remove one from this zone.",
        ));
    }
    findings.extend(releases(cluster));
    findings
}

fn releases(cluster: &Cluster<'_>) -> Option<Finding> {
    let releases: BTreeSet<&str> =
        cluster.reporting().map(|(_, report)| &*report.release).collect();
    // A refusal has its own finding, with other advice.
    let mut links = cluster.reporting().flat_map(|(_, report)| &report.links);
    if releases.len() < 2 || links.any(|link| link.cause() == Cause::OlderRelease) {
        return None;
    }
    let message =
        format!("The members run different releases: {}.", Vec::from_iter(releases).join(", "));
    let statuses = || cluster.reporting().filter_map(|(_, report)| report.care.as_ref());
    let in_use = statuses().map(|status| status.noted_format).max().unwrap_or_default();
    let outdated = Vec::from_iter(statuses().filter(|s| s.format < in_use).map(|s| quote(&s.name)));
    let fix = match outdated.join(", ").as_str() {
        "" => "Finish the rolling upgrade.".to_owned(),
        names => {
            format!("Upgrade {names}: peers refuse a release without command format {in_use}.")
        }
    };
    Some(Finding::new(Note, Code::ReleasesDiffer, message, &fix))
}
