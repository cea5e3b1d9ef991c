//! `orrery undo`: writes old values back as ordinary puts, so revisions never go backwards. Keys
//! modified after the plan was shown are skipped. It succeeds only if every key is restored.

mod allocations;
mod plan;
mod planner;
mod problems;
mod writes;

use clap::Args;
use serde_json::json;
use tokio::sync::oneshot;

use self::{
    allocations::Allocations,
    plan::Plan,
    planner::{Action, Outcome, Planner},
    problems::Problems,
};
use super::{
    reader::{Cluster, Sources, StateResolver},
    scope::Scope,
};
use orrery_cli::{
    Output, confirm,
    failure::{Failure, failed},
    report::Report,
};
use orrery_restore::point_in_time::{PointInTime, parse_point};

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
        let (mut report, mut problems) = (Report::new(self.output.format), Problems::default());
        let (plan, allocations) = self.plan(&cluster, &mut report, &mut problems).await?;
        if self.dry_run {
            return Ok(String::new());
        }
        if plan.len() > 0 {
            if !self.yes {
                // Prompt on a detached thread, so that Ctrl-C can exit the process.
                let (tx, rx) = oneshot::channel();
                std::thread::spawn(|| tx.send(confirm("undo")));
                if !rx.await.map_err(failed)?? {
                    return Err(failed("nothing was changed"));
                }
            }
            allocations.reserve(&cluster).await?;
            writes::execute(&cluster, plan, report, &mut problems).await?;
        }
        let errors = [problems.describe(), allocations.conflicts(&cluster, 0).await?].concat();
        if errors.is_empty() { Ok(String::new()) } else { Err(failed(errors.join("; "))) }
    }

    /// Builds and prints the plan. Data restored from the backup is deleted before this returns.
    async fn plan(
        &self,
        cluster: &Cluster,
        report: &mut Report,
        problems: &mut Problems,
    ) -> Result<(Plan, Allocations), Failure> {
        let resolver = StateResolver::new(cluster, &self.scope.prefix(), &self.sources).await?;
        let (target, now) = (resolver.state(Some(self.to)).await?, resolver.state(None).await?);
        let (scope, deletes_new) = (&self.scope, self.delete_new);
        let outcome = Outcome { scope, target: &target, now: &now, deletes_new };
        let (mut plan, mut planner) = (Plan::new(), Planner::new(cluster, outcome));
        let mut changes = scope.changes([&target, &now]).await?;
        changes.progress.print(&report.list("plan"));
        while let Some(change) = changes.next().await? {
            let step = planner.step(&change).await?;
            let (action, note) = (step.action.name(), step.note);
            let remark = note.as_ref().map(|note| format!("  ({note})")).unwrap_or_default();
            let text = format!("{action:6}  {}{remark}\n", orrery_values::quote(&change.key));
            let json = || json!({ "key": orrery_values::key(&change.key), "action": action, "note": note });
            changes.progress.print(&report.item(text, json));
            if let Some(note) = note.filter(|_| step.is_problem) {
                problems.add(note, &change.key);
            }
            if step.action != Action::Leave {
                plan.add(change).map_err(|error| failed(format!("temporary file: {error}")))?;
            }
        }
        let text = format!("Keys to revert to {target}: {}.\n", plan.len());
        let json =
            json!({ "to": target.revision(), "planned": plan.len(), "dryRun": self.dry_run });
        changes.progress.print(&report.fields(text, &json));
        Ok((plan, planner.allocations))
    }
}
