//! `orrery undo`: writes old values back as ordinary puts, so revisions never go backwards. Keys
//! modified after the plan was shown are skipped.

mod plan;
mod writes;

use std::collections::BTreeMap;

use clap::Args;
use serde_json::json;
use tokio::sync::oneshot;

use self::plan::Plan;
use super::{
    reader::{Cluster, Past, State},
    scope::Scope,
};
use crate::cli::admin::{Backup, Fallback, Moment, moment};
use base::{
    kubernetes::{self, field},
    proto::{
        etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest, lease_client::LeaseClient},
        mvccpb::KeyValue,
    },
    tool::{
        Output,
        client::{Connection, of_status},
        confirm,
        failure::{Failure, failed},
        report::Report,
    },
};

/// Maximum number of cached lease lookups.
const LEASES_KNOWN_MAX: usize = 100_000;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    /// Point to revert to: a revision, a time such as 2026-12-20T14:03:07Z, or an age such as 10m.
    #[arg(long, value_name = "MOMENT", value_parser = moment)]
    to: Moment,

    #[command(flatten)]
    fallback: Fallback,

    #[command(flatten)]
    scope: Scope,

    /// Also delete keys created after --to. Kubernetes finalizers do not run for them.
    #[arg(long)]
    delete_new: bool,

    /// Show the plan without changing anything.
    #[arg(long)]
    dry_run: bool,

    /// Skip the confirmation prompt.
    #[arg(long, short = 'y')]
    yes: bool,

    #[command(flatten, next_help_heading = "Connection options")]
    connection: Connection,

    #[command(flatten)]
    backup: Backup,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let cluster = Cluster::reach(&self.connection).await?;
        let mut report = Report::new(self.output.format);
        let plan = self.plan(&cluster, &mut report).await?;
        if self.dry_run || plan.len() == 0 {
            return Ok(String::new());
        }
        if !self.yes {
            // Prompt on a detached thread, so that Ctrl-C can exit the process.
            let (sender, answer) = oneshot::channel();
            std::thread::spawn(|| sender.send(confirm("undo")));
            if !answer.await.map_err(failed)?? {
                return Err(failed("nothing was changed"));
            }
        }
        writes::carry_out(&cluster, plan, report).await.map(|()| String::new())
    }

    /// Builds and prints the plan. Data restored from the backup is deleted before this returns.
    async fn plan(&self, cluster: &Cluster, report: &mut Report) -> Result<Plan, Failure> {
        let past = Past::of(cluster, &self.scope.prefix(), &self.backup, self.fallback).await?;
        let (then, now) = (past.state(Some(self.to)).await?, past.state(None).await?);
        let (mut plan, mut leases, registry) =
            (Plan::new(), BTreeMap::new(), self.scope.registry());
        let mut changes = self.scope.changes([&then, &now]).await?;
        changes.progress.print(&report.list("plan"));
        while let Some(changed) = changes.next().await? {
            let (verb, note) = match (&changed.then, &changed.later) {
                (None, _) if self.delete_new => ("delete", None),
                (None, _) => ("leave", Some("new key; --delete-new deletes it".to_owned())),
                (Some(old), _) if !lives(cluster, old.lease, &mut leases).await? => {
                    ("leave", Some("cannot be restored: its lease has expired".to_owned()))
                }
                (Some(old), None) => ("create", warning(old, None, &now, &registry).await?),
                (Some(old), later) => {
                    ("revert", warning(old, later.as_ref(), &now, &registry).await?)
                }
            };
            let key = kubernetes::key(&changed.key);
            let remark = note.as_ref().map(|note| format!("  ({note})")).unwrap_or_default();
            let json = || json!({ "key": key, "action": verb, "note": note });
            changes.progress.print(&report.item(format!("{verb:6}  {key}{remark}\n"), json));
            if verb != "leave" {
                plan.add(changed).map_err(|error| failed(format!("temporary file: {error}")))?;
            }
        }
        let text = format!("Keys to revert to {then}: {}.\n", plan.len());
        let json = json!({ "to": then.revision(), "planned": plan.len(), "dryRun": self.dry_run });
        changes.progress.print(&report.fields(text, &json));
        Ok(plan)
    }
}

async fn lives(
    cluster: &Cluster,
    id: i64,
    known: &mut BTreeMap<i64, bool>,
) -> Result<bool, Failure> {
    if let Some(lives) = known.get(&id).copied().or((id == 0).then_some(true)) {
        return Ok(lives);
    }
    if known.len() == LEASES_KNOWN_MAX {
        known.clear();
    }
    let mut leases = LeaseClient::new(cluster.wire.clone());
    let answer = leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await;
    Ok(*known.entry(id).or_insert(answer.map_err(of_status)?.get_ref().ttl >= 0))
}

/// Returns a warning for the operator if restoring this Kubernetes object needs attention.
async fn warning(
    old: &KeyValue,
    later: Option<&KeyValue>,
    now: &State<'_>,
    registry: &str,
) -> Result<Option<String>, Failure> {
    if !old.key.starts_with(registry.as_bytes()) {
        return Ok(None);
    }
    let (fields, ends) = (kubernetes::fields(&old.key, &old.value), "metadata.deletionTimestamp");
    let is_ending = |kv: &KeyValue| field(&kubernetes::fields(&kv.key, &kv.value), ends).is_some();
    Ok(match (field(&fields, "kind"), field(&fields, "spec.volumeName")) {
        _ if field(&fields, ends).is_some() => {
            Some("was already terminating and will be deleted again".to_owned())
        }
        (Some("Namespace"), _) if later.is_some_and(is_ending) => {
            Some("still being deleted; wait until it is gone".to_owned())
        }
        (Some("PersistentVolumeClaim"), Some(volume)) => {
            let key = format!("{registry}persistentvolumes/{volume}").into();
            let is_gone = now
                .range(RangeRequest { key, count_only: true, ..Default::default() })
                .await?
                .count
                == 0;
            is_gone.then(|| format!("its volume {volume} is gone and will not be restored"))
        }
        _ => None,
    })
}
