//! What an order does, in sentences with the real names.

use indicatif::HumanBytes;

use crate::{node::migration::cutover::Switched, state_machine::RAISED_BY};
use base::proto::connect::{ClusterReport, Stage, Standby};

/// `standby` has the prefix of a standby, which is empty for all keys.
pub(super) fn connect(
    report: &ClusterReport,
    standby: Option<&str>,
    read_only: bool,
) -> Vec<String> {
    let ClusterReport { name, revision, .. } = report;
    let mut steps = vec![format!("Watch over {name} at {}.", report.endpoints.join(", "))];
    let Some(prefix) = standby else { return steps };
    if report.standby.is_none() {
        let size = HumanBytes(report.db_size.unsigned_abs());
        steps.push(format!("Copy a snapshot of {size}, at revision {revision} or later."));
    }
    steps.push(match prefix {
        "" => format!("Follow the revisions, leases and users of {name}, and compare HashKV."),
        _ => format!(
            "Follow and compare the keys that begin with {prefix}, with the leases and users of \
             {name}. Pass requests about other keys on to it."
        ),
    });
    steps.push(match read_only {
        true => "Serve reads and watches, and refuse writes.".to_owned(),
        false => format!("Serve reads and watches, and pass writes on to {name}."),
    });
    steps
}

pub(super) fn cutover(report: &ClusterReport, ours: &[String]) -> Vec<String> {
    let (name, ours) = (&report.name, ours.join(", "));
    vec![
        format!("Let writes wait at {ours}."),
        format!(
            "Take over the last revision of {name}, {} or later, and its leases.",
            report.revision
        ),
        "Let the writes go on here.".to_owned(),
        match prefix(report) {
            "" => {
                format!("Repeat each revision at {}, for a rollback.", report.endpoints.join(", "))
            }
            prefix => format!("Count the revisions of {prefix} here, apart from those of {name}."),
        },
    ]
}

pub(super) fn rollback(report: &ClusterReport) -> Vec<String> {
    let (name, revision) = (&report.name, report.standby.as_ref().map_or(0, |it| it.revision));
    vec![
        "Let writes wait.".to_owned(),
        format!("Give {name} the last revision, {revision} or later, and the leases."),
        match report.standby.as_ref().is_some_and(|standby| standby.read_only) {
            true => format!("Follow {name} as its read-only standby, and refuse writes."),
            false => format!(
                "Pass the writes on to {}, and follow as its standby.",
                report.endpoints.join(", ")
            ),
        },
    ]
}

/// The rollback of a prefix. The source is behind by `lead` revisions.
pub(super) fn give_back(report: &ClusterReport, lead: i64) -> Vec<String> {
    let (name, prefix) = (&report.name, prefix(report));
    let mut steps = rollback(report);
    steps[0] = format!("Let writes under {prefix} wait.");
    steps[1] = format!("Write each key there at {name} that has changed since the cutover.");
    if lead > 0 {
        steps.insert(0, format!("Raise the revision of {name} by {lead} writes."));
    }
    steps
}

fn prefix(report: &ClusterReport) -> &str {
    report.standby.as_ref().map_or("", |standby| &standby.prefix)
}

pub(super) fn switched(name: &str, to: Stage, switched: &Switched) -> String {
    let (revision, waited) = (switched.revision, switched.waited.as_millis());
    let who = if to == Stage::Moved { "This cluster" } else { name };
    format!("{who} takes the writes after revision {revision}. They waited for {waited} ms.")
}

pub(super) fn unchanged(name: &str, stage: Stage) -> String {
    format!(
        "{} takes the writes already.",
        if stage == Stage::Moved { "This cluster" } else { name }
    )
}

pub(super) fn delete(name: &str, standby: &Standby, is_raised: bool) -> Vec<String> {
    let here = match standby.stage() {
        Stage::Watched => None,
        Stage::Copying => Some("Discard the unfinished copy.".to_owned()),
        Stage::Moved if !standby.prefix.is_empty() => {
            Some(format!("Stop passing requests on to {name}, and rule out a rollback."))
        }
        Stage::Moved => Some(format!("Stop keeping {name} in step, which rules out a rollback.")),
        _ if is_raised => Some(format!(
            "Keep the copy as a cluster of its own, with its revision raised by {RAISED_BY} and \
             its history compacted, so that clients list anew."
        )),
        _ => Some("Keep the copy as a cluster of its own, which takes writes.".to_owned()),
    };
    here.into_iter().chain([format!("Forget {name}, which keeps its data.")]).collect()
}

/// Why there can be no switch, and what helps. `loss` is what only the source may have.
pub(in crate::node::migration) fn apart(standby: &Standby, loss: Option<String>) -> String {
    let Standby { name, apart, .. } = standby;
    let first =
        loss.map_or(String::new(), |loss| format!("{loss}; save what must be kept, and then "));
    match standby.stage().follows() {
        true => format!(
            "{name} is no longer followed, and the copy is kept as it was: {apart}; `delete \
             --force` makes the copy a cluster of its own, and only an empty Orrery can follow \
             {name} as it is now"
        ),
        false => format!(
            "{name} is out of step ({apart}); {first}restore its members from a snapshot of this \
             cluster, and it is taken up again"
        ),
    }
}
