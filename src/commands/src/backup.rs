//! `orrery backup list` and `status`.

pub(crate) mod restore;
pub(crate) mod verify;

use clap::Args;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::{history::reader::Cluster, target::Target};
use orrery_backup::{History, RestorableRange};
use orrery_cli::{
    Format, Output,
    failure::{Failure, failed},
    print,
    table::{Column, table},
};
use orrery_proto::{
    care::{BackupStatus, CareStatusRequest, Mark},
    mark::format_time,
};
use orrery_restore::point_in_time::BackupArgs;

#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    backup: BackupArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    target: Target,
}

impl List {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let store = self.backup.open("nothing to list")?;
        let histories = History::list(&store, &self.backup.selector()).await.map_err(failed)?;
        let mut rows = Vec::new();
        for history in &histories {
            for timeline in &history.timelines {
                let (ranges, missing) = timeline.ranges().await.map_err(failed)?;
                let name = history.identity.name();
                missing.iter().for_each(|gap| eprintln!("Missing in history {name}: {gap}."));
                rows.extend(ranges.into_iter().map(|range| Row { history, range }));
            }
        }
        if rows.is_empty() {
            return Err(failed(format!("{} has nothing that can be restored", store.url())));
        }
        rows.sort_by_key(|row| row.range.newest.unix_ms);
        let columns =
            ["CLUSTER", "FROM", "TO", "REVISIONS", "CHECKPOINTS", "SIZE", "HISTORY", "ORIGIN"];
        Ok(match self.output.format {
            Format::Json => format!("{:#}\n", Value::from_iter(rows.iter().map(Row::json))),
            Format::Table => table(columns.map(Column::left), rows.iter().map(Row::cells)),
        })
    }
}

/// One restorable range.
struct Row<'a> {
    history: &'a History,
    range: RestorableRange,
}

impl Row<'_> {
    fn bytes(&self) -> u64 {
        self.range.checkpoints.last().map_or(0, |name| name.bytes)
    }

    fn json(&self) -> Value {
        let Row { history: History { cluster, identity, .. }, range } = self;
        json!({
            "cluster": cluster.to_string(),
            "from": mark_json(Some(range.checkpoints[0].mark())),
            "to": mark_json(Some(range.newest.mark())),
            "checkpoints": range.checkpoints.len(),
            "bytes": self.bytes(),
            "history": identity.name(),
            "origin": identity.describe_origin(),
        })
    }

    fn cells(&self) -> [String; 8] {
        let (from, to) = (self.range.checkpoints[0], self.range.newest);
        [
            self.history.cluster.to_string(),
            format_time(from.unix_ms),
            format_time(to.unix_ms),
            format!("{} to {}", from.revision, to.revision),
            self.range.checkpoints.len().to_string(),
            HumanBytes(self.bytes()).to_string(),
            self.history.identity.name(),
            self.history.identity.describe_origin(),
        ]
    }
}

impl Status {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let Target { output, connection } = self.target;
        let req = CareStatusRequest { check_backup: true };
        let cluster = Cluster::connect(&connection).await?;
        let members = cluster.status(req).await?.ok_or_else(|| {
            failed("--endpoints must point to an Orrery release that supports backups")
        })?;
        let all = cluster.by_member(&members).await?.into_iter();
        let unchecked =
            Vec::from_iter(all.filter_map(|(name, status)| status.is_none().then_some(name)));
        for name in &unchecked {
            eprintln!(
                "Warning: {name} does not respond, so its access to the backup is unchecked."
            );
        }
        let Some((leader, status)) = members.iter().find_map(|m| Some((m, m.backup.as_ref()?)))
        else {
            return Err(failed(match members.iter().any(|m| !m.backup_to.is_empty()) {
                true => "backup is not running: there is no leader, or it has no --backup-to",
                false if !unchecked.is_empty() => "no member that responds has --backup-to",
                false => "backup is not configured: no member has --backup-to",
            }));
        };
        let BackupStatus { shipped, behind_ms, checkpoint, checkpoint_bytes, trial, .. } = *status;
        let (url, behind, errors) = (&leader.backup_to, behind_ms as f64 / 1e3, status.problems());
        print(&match output.format {
            Format::Json => format!(
                "{:#}\n",
                json!({
                    "target": url, "leader": leader.name, "restorable": mark_json(shipped),
                    "behindSeconds": behind, "checkpoint": mark_json(checkpoint),
                    "restoreTest": mark_json(trial), "errors": errors, "unchecked": unchecked,
                    "history": status.history.map(|history| history.name()),
                })
            ),
            Format::Table => format!(
                "Target:      {url}, written by {}\nRestorable:  {}\nBehind:      {behind:.1} s\n\
                 Checkpoint:  {} ({})\nLast trial:  {}\n",
                leader.name,
                format_mark(shipped),
                format_mark(checkpoint),
                HumanBytes(checkpoint_bytes),
                format_mark(trial)
            ),
        });
        if let Some(history) = status.history.filter(|_| output.format == Format::Table) {
            print(&format!("History:     {} ({})\n", history.name(), history.describe_origin()));
        }
        if !status.is_checked {
            eprintln!("Warning: the leader's release does not check that backup objects exist.");
        }
        if errors.is_empty() { Ok(String::new()) } else { Err(failed(errors.join("; "))) }
    }
}

fn format_mark(mark: Option<Mark>) -> String {
    mark.map_or("none yet".to_owned(), |mark| mark.to_string())
}

pub(crate) fn mark_json(mark: Option<Mark>) -> Value {
    let Some(mark) = mark else { return Value::Null };
    json!({ "revision": mark.revision, "time": format_time(mark.unix_ms) })
}
