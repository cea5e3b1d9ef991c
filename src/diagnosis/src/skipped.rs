//! Findings about what could not be checked.

use super::{
    Code, Finding,
    Severity::{Note, Warning},
    cluster::{Cluster, ClusterMember},
};

const CHECKS: &str = "Disks, certificates, keys, the backup and the audit log were not checked";

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    if cluster.observation.is_denied {
        let fix = "Authenticate with `--user root` or root's certificate.";
        let message = format!("{CHECKS}: permission denied.");
        return vec![Finding::new(Warning, Code::ChecksSkipped, message, fix)];
    }
    let finding = |applies: &dyn Fn(&ClusterMember<'_>) -> bool, severity, fix| {
        let group = Vec::from_iter(cluster.members.iter().filter(|member| applies(member)));
        let message = format!("{CHECKS} at {}.", cluster.describe(&group));
        (!group.is_empty()).then(|| Finding::new(severity, Code::ChecksSkipped, message, fix))
    };
    // Members that nobody reaches have their own finding.
    let is_silent = |m: &ClusterMember<'_>| m.report.is_none() && cluster.is_alive(m) == Some(true);
    let is_limited = |m: &ClusterMember<'_>| m.report.is_some_and(|report| report.care.is_none());
    let silent = finding(&is_silent, Warning, "Add it to `--endpoints`, or raise `--timeout`.");
    let limited = finding(&is_limited, Note, "etcd does not report them.");
    silent.into_iter().chain(limited).collect()
}
