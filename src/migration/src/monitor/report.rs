//! The local part of a source cluster's report: standby state, blockers and warnings.

use std::time::Duration;

use super::preflight::{self, LocalState};
use crate::{admin::steps, error::MigrationError, supervisor::MigrationSupervisor, sync::SyncTask};
use orrery_proto::connect::{ClusterReport, Stage, Standby, StandbyReport};
use orrery_requests::Freshness;
use orrery_state_machine::{COMPACTION_KEY, View};
use orrery_storage::free_bytes;
use orrery_tables::migration::Rejection;

/// Time for which a direct lease renewal on the source is reported after cutover.
const RENEWAL_WINDOW: Duration = Duration::from_secs(600);

const UNCHECKED: &str = "it has not been checked for direct writes yet";

/// Detects and reports the clients that use the source directly.
#[derive(Clone, Copy)]
pub(crate) struct ConflictMonitor<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn conflict_monitor(&self) -> ConflictMonitor<'_> {
        ConflictMonitor { task: self }
    }
}

impl ConflictMonitor<'_> {
    /// Describes direct changes on the source that a rollback overwrites only with `--force`.
    pub(crate) fn conflicts(self) -> Vec<String> {
        let progress = self.task.progress.borrow();
        let all = progress
            .late
            .writes
            .iter()
            .filter(|_| self.task.has_prefix())
            .chain(&progress.late.users);
        all.map(|detail| MigrationError::Conflict(detail.clone()).to_string()).collect()
    }

    /// Adds the blockers and warnings found by the sync task.
    fn add_findings(
        self,
        report: &mut ClusterReport,
        view: &View,
        standby: &Standby,
    ) -> Result<(), MigrationError> {
        let name = &standby.name;
        let keys = view.keys();
        let follows = standby.stage().is_following();
        if !standby.divergence.is_empty() {
            let progress = self.task.progress.borrow();
            let loss = progress
                .late
                .writes
                .clone()
                .or((!progress.late.is_checked).then(|| UNCHECKED.into()));
            let errors = progress.rebuild.error.iter();
            let failed = errors.map(|err| format!("--rebuild-source-with has failed: {err}"));
            let diverged = steps::diverged(standby, loss);
            report.hindrances.splice(..0, [diverged].into_iter().chain(failed));
        } else if follows {
            report.hindrances.extend(self.task.limit_check().large_values(keys)?);
            report.warnings.extend(self.task.limit_check().limits_warning());
        }
        report.hindrances.extend(self.conflicts());
        let source_compacts = keys
            .compact_rev()
            .is_some_and(|rev| rev.get() > 0 && (follows || rev.get() <= standby.moved_at));
        let has_api_server = keys.prev_kv(COMPACTION_KEY, keys.revision().next())?.is_some();
        let retention =
            self.task.deps.members.borrow().capacity.effective_retention(self.task.deps.retention);
        if source_compacts && !has_api_server && !retention.compacts() && !self.task.has_prefix() {
            report.warnings.push(format!(
                "{name} has been compacted; unless a client does that, this cluster needs \
                 --auto-compaction-retention, or keeps all history after the cutover"
            ));
        }
        Ok(())
    }
}

impl MigrationSupervisor {
    /// Adds the standby state and the blockers for migrating `prefix`, which is empty for all keys.
    pub(crate) async fn fill_report(
        &self,
        mut report: ClusterReport,
        prefix: &str,
    ) -> Result<ClusterReport, MigrationError> {
        let view = self.deps.reader.view(Freshness::Any).await?;
        let standby = view.standby()?;
        let mut local = LocalState::default();
        report.standby = self.standby_report(&report);
        if report.standby.is_some() {
            local.copies =
                self.sync_task(&report.name).map_or(0, |task| task.progress.borrow().copy.attempts);
        } else {
            local.conflict = match standby.stage() {
                Stage::Watched => orrery_state_machine::has_data(view.keys().snapshot())?
                    .then_some(Rejection::NotEmpty),
                _ => Some(Rejection::OtherSource(standby.name.clone())),
            };
            local.free_bytes = self.deps.dir.as_deref().and_then(|dir| free_bytes(dir).ok());
            // The size of a prefix is unknown until it is copied.
            let quota_bytes = self.deps.quota.quota();
            local.quota_bytes = quota_bytes.filter(|_| prefix.is_empty());
        }
        report.hindrances = preflight::blockers(&report, &local);
        report.warnings.clear();
        if let Some(task) = self.sync_task(&report.name) {
            task.conflict_monitor().add_findings(&mut report, &view, &standby)?;
            if standby.stage() == Stage::Moved {
                let renewed =
                    task.conflict_monitor().renewals(|t| t.renewed_within(RENEWAL_WINDOW));
                report.warnings.extend(task.conflict_monitor().describe_renewals(renewed).await?);
            }
        }
        Ok(report)
    }

    /// Returns `None` unless the reported cluster is the one being migrated.
    pub(crate) fn standby_report(&self, report: &ClusterReport) -> Option<StandbyReport> {
        let standby = self.deps.connections.borrow().standby.clone();
        if standby.name != report.name {
            return None;
        }
        let head = self.deps.hub.head().get();
        let stage = standby.stage();
        let mut out = StandbyReport {
            stage: standby.stage,
            read_only: standby.read_only,
            revision: head,
            apart: standby.divergence,
            prefix: standby.prefix,
            ..StandbyReport::default()
        };
        if let Some(task) = self.sync_task(&report.name) {
            let progress = task.progress.borrow();
            let rev = progress.polls.back().map_or(report.revision, |(_, rev)| *rev);
            let lag = if stage.is_following() {
                rev.max(report.revision) - head
            } else if task.has_prefix() {
                0
            } else {
                head - progress.reverse.synced.unwrap_or(rev)
            };
            out.lag = lag.max(0);
            (out.compared_revision, out.compared_at) = progress.compared;
            out.received_bytes = progress.copy.received_bytes;
            out.copied_bytes = progress.copy.copied_bytes;
            out.is_rebuilding = progress.rebuild.is_running;
            out.trouble.clone_from(&progress.error);
        }
        Some(out)
    }
}
