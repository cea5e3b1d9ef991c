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
    reader::{Cluster, Sources, State, StateResolver},
    scope::Scope,
};
use crate::point_in_time::{PointInTime, parse_point};
use base::{
    kubernetes::{self, field},
    proto::{
        etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest, lease_client::LeaseClient},
        mvccpb::KeyValue,
    },
    tool::{
        Output,
        client::rpc_failure,
        confirm,
        failure::{Failure, failed},
        report::Report,
    },
};

/// Maximum number of cached lease lookups.
const LEASE_CACHE_MAX: usize = 100_000;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    /// Point to revert to: a revision, a time such as 2026-12-20T14:03:07Z, or an age such as 10m.
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point)]
    to: PointInTime,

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

    #[command(flatten)]
    sources: Sources,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let cluster = self.sources.connect().await?;
        let mut report = Report::new(self.output.format);
        let plan = self.plan(&cluster, &mut report).await?;
        if self.dry_run || plan.len() == 0 {
            return Ok(String::new());
        }
        if !self.yes {
            // Prompt on a detached thread, so that Ctrl-C can exit the process.
            let (tx, rx) = oneshot::channel();
            std::thread::spawn(|| tx.send(confirm("undo")));
            if !rx.await.map_err(failed)?? {
                return Err(failed("nothing was changed"));
            }
        }
        writes::execute(&cluster, plan, report).await.map(|()| String::new())
    }

    /// Builds and prints the plan. Data restored from the backup is deleted before this returns.
    async fn plan(&self, cluster: &Cluster, report: &mut Report) -> Result<Plan, Failure> {
        let resolver = StateResolver::new(cluster, &self.scope.prefix(), &self.sources).await?;
        let (target, now) = (resolver.state(Some(self.to)).await?, resolver.state(None).await?);
        let (mut plan, mut leases, registry) =
            (Plan::new(), BTreeMap::new(), self.scope.registry());
        let mut changes = self.scope.changes([&target, &now]).await?;
        changes.progress.print(&report.list("plan"));
        while let Some(change) = changes.next().await? {
            let (action, note) = match (&change.old, &change.new) {
                (None, _) if self.delete_new => ("delete", None),
                (None, _) => ("leave", Some("new key; --delete-new deletes it".to_owned())),
                (Some(old), _) if !lease_exists(cluster, old.lease, &mut leases).await? => {
                    ("leave", Some("cannot be restored: its lease has expired".to_owned()))
                }
                (Some(old), None) => ("create", warning(old, None, &now, &registry).await?),
                (Some(old), new) => ("revert", warning(old, new.as_ref(), &now, &registry).await?),
            };
            let key = kubernetes::key(&change.key);
            let remark = note.as_ref().map(|note| format!("  ({note})")).unwrap_or_default();
            let json = || json!({ "key": key, "action": action, "note": note });
            changes.progress.print(&report.item(format!("{action:6}  {key}{remark}\n"), json));
            if action != "leave" {
                plan.add(change).map_err(|error| failed(format!("temporary file: {error}")))?;
            }
        }
        let text = format!("Keys to revert to {target}: {}.\n", plan.len());
        let json =
            json!({ "to": target.revision(), "planned": plan.len(), "dryRun": self.dry_run });
        changes.progress.print(&report.fields(text, &json));
        Ok(plan)
    }
}

async fn lease_exists(
    cluster: &Cluster,
    id: i64,
    cache: &mut BTreeMap<i64, bool>,
) -> Result<bool, Failure> {
    if let Some(exists) = cache.get(&id).copied().or((id == 0).then_some(true)) {
        return Ok(exists);
    }
    if cache.len() == LEASE_CACHE_MAX {
        cache.clear();
    }
    let mut leases = LeaseClient::new(cluster.session.clone());
    let resp = leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await;
    Ok(*cache.entry(id).or_insert(resp.map_err(rpc_failure)?.get_ref().ttl >= 0))
}

/// Returns a warning for the operator if restoring this Kubernetes object needs attention.
async fn warning(
    old: &KeyValue,
    new: Option<&KeyValue>,
    now: &State<'_>,
    registry: &str,
) -> Result<Option<String>, Failure> {
    if !old.key.starts_with(registry.as_bytes()) {
        return Ok(None);
    }
    let fields = kubernetes::fields(&old.key, &old.value);
    let deletion = "metadata.deletionTimestamp";
    let is_terminating =
        |kv: &KeyValue| field(&kubernetes::fields(&kv.key, &kv.value), deletion).is_some();
    Ok(match (field(&fields, "kind"), field(&fields, "spec.volumeName")) {
        _ if field(&fields, deletion).is_some() => {
            Some("was already terminating and will be deleted again".to_owned())
        }
        (Some("Namespace"), _) if new.is_some_and(is_terminating) => {
            Some("still being deleted; wait until it is gone".to_owned())
        }
        (Some("PersistentVolumeClaim"), Some(volume)) => {
            let key = format!("{registry}persistentvolumes/{volume}").into();
            let req = RangeRequest { key, count_only: true, ..Default::default() };
            let is_gone = now.range(req).await?.count == 0;
            is_gone.then(|| format!("its volume {volume} is gone and will not be restored"))
        }
        _ => None,
    })
}
