//! What the report of a connected cluster says of this one.

use super::{
    hindrances::{self, Here},
    orders::steps,
    posts::Posts,
    trouble::Trouble,
};
use crate::{connection::Rejection, node::Freshness, state_machine, storage::free_bytes};
use base::proto::connect::{ClusterReport, Stage, StandbyReport};

impl Posts {
    /// Adds the standby, and what hinders a move of the keys with a prefix, or of all.
    pub(super) async fn completed(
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
            // How much of the source has a prefix shows only in the copy.
            let quota_bytes = u64::try_from(self.parts.settings.quota_backend_bytes).ok();
            here.quota_bytes = quota_bytes.filter(|_| prefix.is_empty());
        }
        report.hindrances = hindrances::find(&report, &here);
        if standby.name == report.name && !standby.apart.is_empty() {
            let duty = self.duty(&report.name);
            let failed = duty.and_then(|duty| duty.progress.borrow().not_rebuilt.clone());
            let failed = failed.map(|why| format!("--rebuild-source-with has failed: {why}"));
            report.hindrances.splice(..0, [steps::apart(&standby)].into_iter().chain(failed));
        }
        Ok(report)
    }

    /// `None` unless this cluster holds data of that one.
    pub(super) fn standby_report(&self, report: &ClusterReport) -> Option<StandbyReport> {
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
