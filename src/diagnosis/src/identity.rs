//! Findings about members that disagree on which cluster they are in, or on who else is in it.

use std::collections::BTreeSet;

use super::{
    Code, Finding,
    Severity::{Critical, Note, Warning},
    cluster::Cluster,
};
use orrery_proto::diagnosis::MemberReport;
use orrery_types::shell::quote;

/// The advice for a process that has the data of another cluster.
const REJOIN: &str = "To add it to this cluster, stop it, keep its data with \
                      `mv DATA_DIR DATA_DIR.old`, and start it with --members.";

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let Some(reference) = cluster.reference else { return Vec::new() };
    let reports = &cluster.observation.reports;
    if let Some(rival) = reports.iter().find(|report| is_split(reference, report)) {
        return vec![split_brain(cluster, reference, rival)];
    }
    let differences = reports.iter().filter_map(|report| difference(cluster, reference, report));
    differences.chain(excluded_data(cluster)).collect()
}

fn excluded_data(cluster: &Cluster<'_>) -> impl Iterator<Item = Finding> {
    let dirs = cluster.reporting().flat_map(|(member, report)| {
        report.excluded_data.iter().map(move |dir| (dir, &member.name))
    });
    dirs.map(|(dir, name)| {
        let message = format!("{name} may have writes that a forced recovery left out, in {dir}.");
        let fix = format!(
            "Run `mv -- {} {}`, and follow docs/recover/split-brain.md#if-the-sides-have-met",
            quote(dir),
            quote(format!("{}.lost", name.replace('/', "-")))
        );
        Finding::new(Note, Code::ExcludedData, message, &fix)
    })
}

fn ids(report: &MemberReport) -> BTreeSet<u64> {
    report.members.iter().filter_map(|listed| Some(listed.member.as_ref()?.id)).collect()
}

fn name(cluster: &Cluster<'_>, report: &MemberReport) -> String {
    let mut listed = report.members.iter().filter_map(|listed| listed.member.as_ref());
    let own = listed.find(|member| member.id == report.id).map(|member| &member.name);
    let name = report.care.as_ref().map(|care| &care.name).or(own);
    name.cloned().unwrap_or_else(|| cluster.name(report.id))
}

/// Returns whether the members have leaders that commit independently of each other.
fn is_split(a: &MemberReport, b: &MemberReport) -> bool {
    let history = |report: &MemberReport| {
        Some(report.care.as_ref()?.owner.as_ref()?.history?.id).filter(|id| *id != 0)
    };
    // `--force-new-cluster` keeps the cluster ID.
    let has_forked = match history(a).zip(history(b)) {
        Some((a, b)) => a != b,
        None => {
            (a.leader, b.leader) == (a.id, b.id) && ids(a).contains(&b.id) != ids(b).contains(&a.id)
        }
    };
    a.leader != 0
        && b.leader != 0
        && (a.cluster_id != b.cluster_id || a.leader != b.leader && has_forked)
}

fn split_brain(cluster: &Cluster<'_>, reference: &MemberReport, rival: &MemberReport) -> Finding {
    let names = |side: &MemberReport| {
        let reports = cluster.observation.reports.iter();
        let same = reports.filter(|r| (r.cluster_id, r.leader) == (side.cluster_id, side.leader));
        let names = BTreeSet::from_iter(same.map(|report| name(cluster, report)));
        Vec::from_iter(names).join(", ")
    };
    let [first, second] = [reference, rival].map(|side| {
        format!("{} (cluster {:x}, revision {})", names(side), side.cluster_id, side.revision)
    });
    let message = format!("Two clusters accept writes: {first} and {second}.");
    let start = match reference.former_cluster_ids.contains(&rival.cluster_id) {
        true => format!("A forced recovery has excluded {}.", names(rival).replace('`', "'")),
        false => "Check that these endpoints are meant to be one cluster.".to_owned(),
    };
    let fix = format!(
        "{start} Each side may have the only copy of some writes, so keep all data, and follow \
         docs/recover/split-brain.md#steps"
    );
    Finding::new(Critical, Code::SplitBrain, message, &fix)
}

fn difference(
    cluster: &Cluster<'_>,
    reference: &MemberReport,
    report: &MemberReport,
) -> Option<Finding> {
    let name = name(cluster, report);
    if report.cluster_id != reference.cluster_id {
        let (other, own) = (report.cluster_id, reference.cluster_id);
        let message = format!("{name} belongs to cluster {other:x}, not to {own:x}.");
        // Without a leader, nothing shows which of the two clusters is in use.
        let fix = match cluster.leader {
            0 => "Keep the data of both. Correct `--endpoints`, or start the missing members.",
            _ => &format!("Take it out of the clients' endpoints. {REJOIN}"),
        };
        Some(Finding::new(Warning, Code::ClusterIdsDiffer, message, fix))
    } else if !report.members.is_empty() && ids(report) != ids(reference) {
        let other = cluster.name(reference.id);
        let message = format!("{name} has a different membership list than {other}.");
        let fix = "The lists agree once it has caught up. Fix its links and its disk first.";
        Some(Finding::new(Warning, Code::MemberListsDiffer, message, fix))
    } else {
        None
    }
}
