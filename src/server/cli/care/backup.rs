//! `orrery backup list` and `status`.

use clap::Args;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::{Backup, past::Cluster};
use crate::backup::Line;
use base::{
    proto::{
        care::{BackupStatus, Mark},
        mark::time,
    },
    tool::{
        Format, Output,
        client::Connection,
        failure::{Failure, failed},
        print,
        table::{Column, table},
    },
};

#[derive(Debug, Args)]
pub(super) struct List {
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    backup: Backup,
}

#[derive(Debug, Args)]
pub(super) struct Status {
    #[command(flatten)]
    output: Output,
    #[command(flatten, next_help_heading = "Reaching the cluster")]
    connection: Connection,
}

impl List {
    pub(super) async fn run(self) -> Result<String, Failure> {
        let (target, mut spans) = (self.backup.open("there is no backup to list")?, Vec::new());
        let clusters = Line::clusters(&target).await.map_err(failed)?;
        for cluster in
            clusters.into_iter().filter(|it| self.backup.cluster.is_none_or(|id| id == *it))
        {
            for line in Line::all(&target, cluster).await.map_err(failed)? {
                spans.extend(
                    line.span().await.map_err(failed)?.map(|span| (cluster.to_string(), span)),
                );
            }
        }
        spans.sort_by_key(|(_, span)| span.newest.unix_ms);
        let rows = spans.iter().map(|(cluster, span)| {
            let bytes = span.checkpoints.last().map_or(0, |name| name.bytes);
            (cluster, span.checkpoints[0].mark(), span.newest.mark(), span.checkpoints.len(), bytes)
        });
        if self.output.format == Format::Json {
            let all = rows.map(|(cluster, from, to, checkpoints, bytes)| {
                json!({ "cluster": cluster, "from": as_json(Some(from)), "to": as_json(Some(to)), "checkpoints": checkpoints, "bytes": bytes })
            });
            return Ok(format!("{:#}\n", Value::from_iter(all)));
        }
        if spans.is_empty() {
            return Ok(format!("{} has nothing that can be restored.\n", target.url()));
        }
        let columns =
            ["CLUSTER", "FROM", "TO", "REVISIONS", "CHECKPOINTS", "SIZE"].map(Column::left);
        Ok(table(
            columns,
            rows.map(|(cluster, from, to, checkpoints, bytes)| {
                let revisions = format!("{} to {}", from.revision, to.revision);
                [
                    cluster.clone(),
                    time(from.unix_ms),
                    time(to.unix_ms),
                    revisions,
                    checkpoints.to_string(),
                    HumanBytes(bytes).to_string(),
                ]
            }),
        ))
    }
}

impl Status {
    pub(super) async fn run(self) -> Result<String, Failure> {
        let members = Cluster::reach(&self.connection).await?.status().await?;
        let members = members.ok_or_else(|| {
            failed("--endpoints must name an Orrery of a release that makes backups")
        })?;
        let Some((leader, status)) = members.iter().find_map(|it| Some((it, it.backup.as_ref()?)))
        else {
            return Err(failed(match members.iter().any(|it| !it.backup_to.is_empty()) {
                true => "no backup is made now: there is no leader, or it has no --backup-to",
                false => "no backup is made: no member has --backup-to",
            }));
        };
        let BackupStatus { shipped, behind_ms, checkpoint, checkpoint_bytes, trial, .. } = *status;
        let (to, behind, troubles) = (&leader.backup_to, behind_ms as f64 / 1e3, status.troubles());
        print(&match self.output.format {
            Format::Json => format!(
                "{:#}\n",
                json!({
                    "target": to, "leader": leader.name, "restorable": as_json(shipped), "behindSeconds": behind,
                    "checkpoint": as_json(checkpoint), "trial": as_json(trial), "troubles": troubles,
                })
            ),
            Format::Table => format!(
                "Target:      {to}, written by {}\nRestorable:  {}\nBehind:      {behind:.1} s\n\
                 Checkpoint:  {} ({})\nLast trial:  {}\n",
                leader.name,
                words(shipped),
                words(checkpoint),
                HumanBytes(checkpoint_bytes),
                words(trial)
            ),
        });
        if troubles.is_empty() { Ok(String::new()) } else { Err(failed(troubles.join("; "))) }
    }
}

fn words(mark: Option<Mark>) -> String {
    mark.map_or("none yet".to_owned(), |mark| mark.to_string())
}

fn as_json(mark: Option<Mark>) -> Value {
    mark.map_or(
        Value::Null,
        |mark| json!({ "revision": mark.revision, "time": time(mark.unix_ms) }),
    )
}
