//! What an order does, in sentences with the real names.

use indicatif::HumanBytes;

use crate::{node::connect::switch::Switched, state_machine::RAISED_BY};
use base::proto::connect::{ClusterReport, Stage, Standby};

pub(super) fn connect(report: &ClusterReport, standby: bool, read_only: bool) -> Vec<String> {
    let ClusterReport { name, revision, .. } = report;
    let mut steps = vec![format!("Watch over {name} at {}.", report.endpoints.join(", "))];
    if !standby {
        return steps;
    }
    if report.standby.is_none() {
        let size = HumanBytes(report.db_size.unsigned_abs());
        steps.push(format!("Copy a snapshot of {size}, at revision {revision} or later."));
    }
    steps.push(format!("Follow the revisions, leases and users of {name}, and compare HashKV."));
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
        format!("Repeat each revision at {}, for a rollback.", report.endpoints.join(", ")),
    ]
}

pub(super) fn rollback(report: &ClusterReport) -> Vec<String> {
    let (name, revision) = (&report.name, report.standby.as_ref().map_or(0, |it| it.revision));
    vec![
        "Let writes wait.".to_owned(),
        format!("Give {name} the last revision, {revision} or later, and the leases."),
        format!(
            "Pass the writes on to {}, and follow as its standby.",
            report.endpoints.join(", ")
        ),
    ]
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

pub(super) fn delete(name: &str, stage: Stage, is_raised: bool) -> Vec<String> {
    let here = match stage {
        Stage::Watched => None,
        Stage::Copying => Some("Discard the unfinished copy.".to_owned()),
        Stage::Moved => Some(format!("Stop keeping {name} in step, which rules out a rollback.")),
        _ if is_raised => Some(format!(
            "Keep the copy as a cluster of its own, with its revision raised by {RAISED_BY} and \
             its history compacted, so that clients list anew."
        )),
        _ => Some("Keep the copy as a cluster of its own, which takes writes.".to_owned()),
    };
    here.into_iter().chain([format!("Forget {name}, which keeps its data.")]).collect()
}

/// Why there can be no switch, and what helps.
pub(super) fn apart(standby: &Standby) -> String {
    let Standby { name, apart, .. } = standby;
    match standby.stage().follows() {
        true => format!("{name} is no longer followed, and the copy is kept as it was: {apart}"),
        false => format!(
            "{name} is out of step ({apart}); restore its members from a snapshot of this \
             cluster, and it is taken up again"
        ),
    }
}
