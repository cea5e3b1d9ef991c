//! Workload-independent checkers: members converge, none crashes, the cluster is available while it
//! has a quorum, it recovers from faults, and the faults took effect.

mod availability;
mod leader_stability;

use std::collections::BTreeMap;

use super::{CheckResult, Findings, findings::seconds};
use crate::history::{Fault, History, MemberIndex, Nanos};

/// Maximum time to the first write after a fault, or after the last quorum loss, has ended.
pub const RECOVERY_MAX: Nanos = 30_000_000_000;

/// Substring of the name of every fault that changes membership.
const MEMBERSHIP: &str = "member";

/// Nemesis names of fault-free runs.
const NO_NEMESIS: &[&str] = &["", "none"];

/// Runs the five common checkers and, where applicable, the leader stability checker.
pub fn check(history: &History) -> Vec<CheckResult> {
    let acks = history.quorum_acks().into_iter();
    let acknowledged: Vec<Nanos> = acks.map(|(ended, _)| ended).collect();
    let mut results = vec![
        hashes(history),
        alive(history),
        recovery(history),
        availability::check(history, &acknowledged),
        coverage(history, acknowledged.len()),
    ];
    results.extend(leader_stability::check(history));
    results
}

/// Checks that all members have the same KV hash at one revision.
fn hashes(history: &History) -> CheckResult {
    let mut findings = Findings::new("hashes");
    let ending = &history.ending;
    let changes_members = history.faults.iter().any(|fault| fault.name.contains(MEMBERSHIP));
    // At least 2 hashes are needed for a comparison.
    let expected = if changes_members { 2 } else { history.run.members };
    if ending.hashes.len() < expected {
        findings.unknown(format!("{} of {expected} members returned a hash", ending.hashes.len()));
    }
    // Hashes cover revisions above the compact revision, so compare only within equal ones.
    let mut groups: BTreeMap<i64, BTreeMap<u32, Vec<MemberIndex>>> = BTreeMap::new();
    for (member, (hash, compacted)) in &ending.hashes {
        groups.entry(*compacted).or_default().entry(*hash).or_default().push(*member);
        findings.add_checked(1);
    }
    for (compacted, group) in &groups {
        findings.ensure(group.len() <= 1, || {
            let (revision, parts) = (ending.hash_revision, format_groups(group));
            format!("members differ at revision {revision}, compacted at {compacted}: {parts}")
        });
    }
    findings.ensure(ending.differed.is_empty(), || {
        format!("members differed before they were replaced, at revisions: {:?}", ending.differed)
    });
    if groups.len() > 1 {
        let compacted: Vec<&i64> = groups.keys().collect();
        findings.unknown(format!("hashes of different compact revisions: {compacted:?}"));
    }
    findings.note(format!("{} hashes at revision {}", ending.hashes.len(), ending.hash_revision));
    findings.finish()
}

fn format_groups(group: &BTreeMap<u32, Vec<MemberIndex>>) -> String {
    let parts = group.iter().map(|(hash, members)| format!("{members:?} have {hash:08x}"));
    parts.collect::<Vec<String>>().join(", ")
}

/// Checks that no member panicked or exited without being stopped by the harness.
fn alive(history: &History) -> CheckResult {
    let mut findings = Findings::new("alive");
    findings.add_checked(history.run.members);
    for (member, line) in &history.ending.panics {
        findings.violated(format!("in the log of member {member}: {line}"));
    }
    for (member, status) in &history.ending.ended_alone {
        findings.violated(format!("member {member} exited unexpectedly: {status}"));
    }
    findings.finish()
}

/// Checks that writes resume in time after each fault, and that members finally converge.
fn recovery(history: &History) -> CheckResult {
    let mut findings = Findings::new("recovery");
    let mut slowest = 0;
    for fault in &history.faults {
        findings.add_checked(1);
        match fault.recovered {
            None => findings.violated(format!("never recovered: {}", describe(fault))),
            Some(at) => {
                let took = at.saturating_sub(recoverable_at(fault, at, &history.faults));
                slowest = slowest.max(took);
                findings.ensure(took <= RECOVERY_MAX, || {
                    format!("recovered only after {}: {}", seconds(took), describe(fault))
                });
            }
        }
    }
    let count = history.faults.len();
    findings.note(format!("{count} faults, slowest recovery {}", seconds(slowest)));
    findings.add_checked(1);
    match history.ending.healed_in {
        Some(took) => findings.note(format!("healed in {}", seconds(took))),
        None => findings.violated("members did not converge after the final heal".into()),
    }
    findings.finish()
}

/// Returns the time from which recovery was possible: the end of `fault` or of a later quorum loss.
fn recoverable_at(fault: &Fault, recovered: Nanos, faults: &[Fault]) -> Nanos {
    let others = faults.iter().filter(|other| !other.quorum_lives && other.ended <= recovered);
    others.map(|other| other.ended).fold(fault.ended, Nanos::max)
}

/// Checks that operations succeeded and faults took effect. Otherwise the run proves nothing.
fn coverage(history: &History, acknowledged: usize) -> CheckResult {
    let mut findings = Findings::new("coverage");
    let faults = &history.faults;
    findings.add_checked(acknowledged);
    if acknowledged == 0 {
        findings.unknown("nothing was acknowledged in the whole run".into());
    }
    let verified = faults.iter().filter(|fault| fault.evidence.is_some()).count();
    if faults.is_empty() && !NO_NEMESIS.contains(&history.run.nemesis.as_str()) {
        findings.unknown(format!("{} did nothing", history.run.nemesis));
    }
    if !faults.is_empty() && verified == 0 {
        findings.unknown(format!("no evidence that any of {} faults took effect", faults.len()));
    }
    findings.note(format!("{verified} of {} faults verifiably took effect", faults.len()));
    for fault in faults.iter().filter(|fault| fault.evidence.is_none()) {
        findings.note(format!("without evidence: {}", describe(fault)));
    }
    let hit = faults.iter().filter(|fault| fault.hit_leader).count();
    let terms = history.ending.leaders.len();
    findings.note(format!("{hit} faults hit the leader; {terms} terms had a leader"));
    findings.finish()
}

/// Formats a fault on one line.
fn describe(fault: &Fault) -> String {
    let (began, ended) = (seconds(fault.began), seconds(fault.ended));
    format!("{} of {:?} [{began}, {ended}] {}", fault.name, fault.members, fault.detail)
}

#[cfg(test)]
mod tests;
