//! The local part of a source cluster's report: standby state, blockers and warnings.

use std::time::Duration;

use super::preflight::{self, Here};
use crate::{
    migration::Rejection,
    node::{
        Freshness,
        migration::{admin::steps, error::Trouble, supervisor::Posts, sync::Duty},
    },
    state_machine::{self, COMPACTION_KEY, View},
    storage::free_bytes,
};
use base::proto::connect::{ClusterReport, Stage, Standby, StandbyReport};

/// Time for which a direct lease renewal on the source is reported after cutover.
const RENEWALS_SHOWN: Duration = Duration::from_secs(600);

const UNEXAMINED: &str = "it has not been checked for direct writes yet";

impl Duty {
    /// Describes direct changes on the source that a rollback overwrites only with `--force`.
    pub(crate) fn conflicts(&self) -> Vec<String> {
        let progress = self.progress.borrow();
        let all =
            progress.foreign.iter().filter(|_| self.has_prefix()).chain(&progress.foreign_users);
        all.map(|what| Trouble::Overwrites(what.clone()).to_string()).collect()
    }

    /// Adds the blockers and warnings found by the sync task.
    fn add_findings(
        &self,
        report: &mut ClusterReport,
        view: &View,
        standby: &Standby,
    ) -> Result<(), Trouble> {
        let (name, keys, follows) = (&standby.name, view.keys(), standby.stage().follows());
        if !standby.apart.is_empty() {
            let progress = self.progress.borrow();
            let loss =
                progress.foreign.clone().or((!progress.is_examined).then(|| UNEXAMINED.into()));
            let failed = progress
                .not_rebuilt
                .iter()
                .map(|why| format!("--rebuild-source-with has failed: {why}"));
            report.hindrances.splice(..0, [steps::apart(standby, loss)].into_iter().chain(failed));
        } else if follows {
            report.hindrances.extend(self.large_values(keys)?);
            report.warnings.extend(self.limits_warning());
        }
        report.hindrances.extend(self.conflicts());
        let is_compacted_there = keys
            .floor()
            .is_some_and(|it| it.get() > 0 && (follows || it.get() <= standby.moved_at));
        let has_api_server = keys.before(COMPACTION_KEY, keys.revision().next())?.is_some();
        if is_compacted_there && !has_api_server && !self.parts.compacts && !self.has_prefix() {
            report.warnings.push(format!(
                "{name} has been compacted; unless a client does that, this cluster needs \
                 --auto-compaction-retention, or keeps all history after the cutover"
            ));
        }
        Ok(())
    }
}

impl Posts {
    /// Adds the standby state and the blockers for migrating `prefix`, which is empty for all keys.
    pub(crate) async fn completed(
        &self,
        mut report: ClusterReport,
        prefix: &str,
    ) -> Result<ClusterReport, Trouble> {
        let view = self.parts.reader.view(Freshness::Any).await?;
        let (standby, mut here) = (view.standby()?, Here::default());
        report.standby = self.standby_report(&report);
        if report.standby.is_some() {
            here.copies = self.duty(&report.name).map_or(0, |duty| duty.progress.borrow().copies);
        } else {
            here.taken = match standby.stage() {
                Stage::Watched => {
                    state_machine::has_data(view.keys().snapshot())?.then_some(Rejection::OwnData)
                }
                _ => Some(Rejection::OtherStandby(standby.name.clone())),
            };
            here.free_bytes = self.parts.dir.as_deref().and_then(|dir| free_bytes(dir).ok());
            // The size of a prefix is unknown until it is copied.
            let quota_bytes = u64::try_from(self.parts.settings.quota_backend_bytes).ok();
            here.quota_bytes = quota_bytes.filter(|_| prefix.is_empty());
        }
        report.hindrances = preflight::find(&report, &here);
        report.warnings.clear();
        if let Some(duty) = self.duty(&report.name) {
            duty.add_findings(&mut report, &view, &standby)?;
            if standby.stage() == Stage::Moved {
                let renewed = duty.renewals(|seen| seen.within(RENEWALS_SHOWN));
                report.warnings.extend(duty.renewals_sentence(renewed).await?);
            }
        }
        Ok(report)
    }

    /// Returns `None` unless the reported cluster is the one being migrated.
    pub(crate) fn standby_report(&self, report: &ClusterReport) -> Option<StandbyReport> {
        let standby = self.parts.connections.borrow().standby.clone();
        if standby.name != report.name {
            return None;
        }
        let (head, stage) = (self.parts.hub.head().get(), standby.stage());
        let mut told = StandbyReport {
            stage: standby.stage,
            read_only: standby.read_only,
            revision: head,
            apart: standby.apart,
            prefix: standby.prefix,
            ..StandbyReport::default()
        };
        if let Some(duty) = self.duty(&report.name) {
            let progress = duty.progress.borrow();
            let seen = progress.looks.back().map_or(report.revision, |(_, seen)| *seen);
            told.lag = match stage.follows() {
                true => seen.max(report.revision) - head,
                false if duty.has_prefix() => 0,
                false => head - progress.replayed.unwrap_or(seen),
            }
            .max(0);
            (told.compared_revision, told.compared_at) = progress.compared;
            (told.received_bytes, told.copied_bytes) =
                (progress.received_bytes, progress.copied_bytes);
            told.is_rebuilding = progress.is_rebuilding;
            told.trouble.clone_from(&progress.trouble);
        }
        Some(told)
    }
}
