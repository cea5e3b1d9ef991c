//! Findings from the health states that members report.

use super::{
    Code, Finding,
    Severity::{Critical, Warning},
    cluster::{Cluster, ClusterMember},
    format_age,
};
use orrery_proto::health::Condition;

/// Committed entries that a member may not have applied yet. etcd rejects writes beyond this.
const LAG_MAX: u64 = 5000;

const CATCHES_UP: &str =
    "It catches up on its own. If it does not, check its disk, CPU and network.";

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    cluster.members.iter().filter_map(|member| finding(cluster, member)).collect()
}

fn finding(cluster: &Cluster<'_>, member: &ClusterMember<'_>) -> Option<Finding> {
    let name = &member.name;
    let lag = cluster.lag(member.report?);
    let health = member.health().unwrap_or_default();
    let age = format_age(health.age_ms / 1000);
    let severity = if cluster.is_stalled() { Critical } else { Warning };
    match member.fault() {
        Some(Condition::LogStalled) => {
            let message = format!("The Raft log disk of {name} has been stalled for {age}.");
            let fix = "Check the disk of its --wal-dir or --data-dir. The member resumes when the \
                       disk does.";
            Some(Finding::new(severity, Code::DiskStalled, message, fix))
        }
        Some(Condition::ApplyStalled) => {
            let message = format!("{name} has applied nothing to its data disk for {age}.");
            let fix = "Unless a very large deletion is running, check the disk of its --data-dir.";
            Some(Finding::new(severity, Code::DiskStalled, message, fix))
        }
        _ if lag > LAG_MAX && !member.is_joining() => {
            let message = format!("{name} is {lag} entries behind.");
            Some(Finding::new(Warning, Code::MemberBehind, message, CATCHES_UP))
        }
        // Otherwise the findings about the quorum and the links name the cause.
        Some(condition) if cluster.follows(member) == Some(true) && !member.is_joining() => {
            let message = format!("{name} {} ({age}).", condition.describe());
            Some(Finding::new(Warning, Code::MemberBehind, message, CATCHES_UP))
        }
        _ => None,
    }
}
