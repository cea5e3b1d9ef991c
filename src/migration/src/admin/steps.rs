//! Human-readable steps of each admin request, for dry runs and results.

use indicatif::HumanBytes;

use crate::cutover::CutoverResult;
use orrery_proto::connect::{ClusterReport, Stage, Standby};
use orrery_state_machine::REVISION_BUMP;

/// `standby` is the prefix to migrate, empty for all keys, or `None` to only monitor.
pub(super) fn connect(
    report: &ClusterReport,
    standby: Option<&str>,
    read_only: bool,
) -> Vec<String> {
    let ClusterReport { name, revision, .. } = report;
    let mut steps = vec![format!("Monitor {name} at {}.", report.endpoints.join(", "))];
    let Some(prefix) = standby else { return steps };
    if report.standby.is_none() {
        let size = HumanBytes(report.db_size.unsigned_abs());
        steps.push(format!("Copy a snapshot of {size}, at revision {revision} or later."));
    }
    steps.push(match prefix {
        "" => format!("Follow the revisions, leases and users of {name}, and compare HashKV."),
        _ => format!(
            "Follow and compare the keys that begin with {prefix}, with the leases and users of \
             {name}. Forward requests for other keys to it."
        ),
    });
    steps.push(if read_only {
        "Serve reads and watches, and reject writes.".to_owned()
    } else {
        format!("Serve reads and watches, and forward writes to {name}.")
    });
    steps
}

pub(super) fn cutover(report: &ClusterReport, urls: &[String]) -> Vec<String> {
    let name = &report.name;
    let urls = urls.join(", ");
    vec![
        format!("Pause writes at {urls}."),
        format!("Sync the last revision of {name}, {} or later, and its leases.", report.revision),
        "Resume writes on this cluster.".to_owned(),
        match prefix(report) {
            "" => {
                format!("Sync each revision to {}, for a rollback.", report.endpoints.join(", "))
            }
            prefix => format!("Number revisions of {prefix} locally, independently of {name}."),
        },
    ]
}

pub(super) fn rollback(report: &ClusterReport) -> Vec<String> {
    let name = &report.name;
    let revision = report.standby.as_ref().map_or(0, |s| s.revision);
    vec![
        "Pause writes.".to_owned(),
        format!("Sync the last revision, {revision} or later, and the leases to {name}."),
        if report.standby.as_ref().is_some_and(|standby| standby.read_only) {
            format!("Follow {name} as its read-only standby, and reject writes.")
        } else {
            format!("Forward writes to {}, and follow as its standby.", report.endpoints.join(", "))
        },
    ]
}

/// Returns the steps for rolling back a prefix while the source is `lag` revisions behind.
pub(super) fn rollback_prefix(report: &ClusterReport, lag: i64) -> Vec<String> {
    let name = &report.name;
    let prefix = prefix(report);
    let mut steps = rollback(report);
    steps[0] = format!("Pause writes under {prefix}.");
    steps[1] = format!("Write each key that has changed since the cutover to {name}.");
    if lag > 0 {
        steps.insert(0, format!("Raise the revision of {name} by {lag} writes."));
    }
    steps
}

fn prefix(report: &ClusterReport) -> &str {
    report.standby.as_ref().map_or("", |standby| &standby.prefix)
}

pub(super) fn switched(name: &str, to: Stage, switched: &CutoverResult) -> String {
    let revision = switched.revision;
    let waited = switched.waited.as_millis();
    let primary = if to == Stage::Moved { "This cluster" } else { name };
    format!("{primary} accepts writes after revision {revision}. Writes paused for {waited} ms.")
}

pub(super) fn unchanged(name: &str, stage: Stage) -> String {
    format!("{} already accepts writes.", if stage == Stage::Moved { "This cluster" } else { name })
}

pub(super) fn delete(name: &str, standby: &Standby, is_raised: bool) -> Vec<String> {
    let local = match standby.stage() {
        Stage::Watched => None,
        Stage::Copying => Some("Discard the unfinished copy.".to_owned()),
        Stage::Moved if !standby.prefix.is_empty() => {
            Some(format!("Stop forwarding requests to {name}, and rule out a rollback."))
        }
        Stage::Moved => Some(format!("Stop keeping {name} in sync, which rules out a rollback.")),
        _ if is_raised => Some(format!(
            "Keep the copy as an independent cluster, with its revision raised by {REVISION_BUMP} \
             and its history compacted, so that clients relist."
        )),
        _ => Some("Keep the copy as an independent cluster that accepts writes.".to_owned()),
    };
    local.into_iter().chain([format!("Disconnect {name}, which keeps its data.")]).collect()
}

/// Explains a divergence and its remedy. `loss` describes data that only the source may have.
pub(crate) fn diverged(standby: &Standby, loss: Option<String>) -> String {
    let Standby { name, divergence, .. } = standby;
    let first =
        loss.map_or(String::new(), |loss| format!("{loss}; save what must be kept, and then "));
    if standby.stage().is_following() {
        format!(
            "{name} is no longer followed, and the copy is kept as it was: {divergence}; `delete \
             --force` makes the copy an independent cluster, and only an empty Orrery can follow \
             {name} in its current state"
        )
    } else {
        format!(
            "{name} has diverged ({divergence}); {first}restore its members from a snapshot of \
             this cluster to resume syncing"
        )
    }
}
