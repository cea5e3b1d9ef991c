//! Decides what the process does after its member stops on its own.

use std::process::ExitCode;

use tracing::{error, warn};

use super::{member::Server, readmission::Successor};
use crate::config::Config;
use orrery_data_dir::{DataDir, Removal};
use orrery_member::ExitReason;
use orrery_types::ClusterId;

const REPLACE_MEMBER: &str = "remove the member and add it again with an empty data directory, or \
                              start it with --join";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ExitAction {
    Exit(ExitCode),
    Restart,
    /// The member's data is no longer usable.
    Corrupt,
    /// The member was removed, and joins as a new member once it is wanted again.
    Rejoin(Removal),
    /// The member was removed, and the cluster awaits this new one in its place.
    Replace(Successor),
}

/// Logs why the member stopped, persists anything that a restart needs, and returns the next
/// action.
pub(super) fn handle_stop(cause: ExitReason, member: &Server, config: &Config) -> ExitAction {
    match cause {
        ExitReason::Removed | ExitReason::Excluded
            if config.admin.members.is_some() && !config.settings.force_new_cluster =>
        {
            warn!("the member has been removed from the cluster; waiting until it is wanted again");
            // The cluster says later whether that was by force.
            return ExitAction::Rejoin(Removal::Agreed);
        }
        // Exit successfully, so that a supervisor does not restart the process.
        ExitReason::Removed => {
            warn!("the member has been permanently removed from the cluster");
            warn!("data-dir used by this member must be removed");
            return ExitAction::Exit(ExitCode::SUCCESS);
        }
        ExitReason::Excluded => {
            warn!(
                "the cluster lost quorum and was recovered by force without this member; this \
                 member's data is not valid in the new cluster"
            );
            warn!(
                "to join it, add the member to the cluster and start it again; it then sets its \
                 data aside"
            );
            return ExitAction::Exit(ExitCode::SUCCESS);
        }
        ExitReason::Recovering(recovery) => match member.begin_recovery(recovery) {
            Ok(()) => {
                let cluster_id = ClusterId(recovery.cluster_id);
                let revision = recovery.revision;
                warn!(
                    %cluster_id, revision,
                    "forced recovery requested; restarting as a single-member cluster"
                );
                return ExitAction::Restart;
            }
            Err(error) => error!(%error, "failed to persist the forced recovery"),
        },
        ExitReason::DataLost => {
            error!(
                "the cluster knows this member with another data directory: its data was lost, \
                 including its votes and acknowledged entries; remove the member and add it again"
            );
            return ExitAction::Corrupt;
        }
        ExitReason::Diverged(reason) => {
            error!(reason, "this member's data has diverged from the cluster; {REPLACE_MEMBER}");
            if let Err(error) = member.mark_diverged(&reason) {
                error!(%error, "cannot mark the data directory as diverged");
            }
            return ExitAction::Corrupt;
        }
        ExitReason::Corrupt => return ExitAction::Corrupt,
        ExitReason::Failed(reason) => {
            error!(reason, "member stopped on a fatal error");
            // The files are gone, so a corruption check would find nothing.
            if !member.is_intact() {
                return ExitAction::Corrupt;
            }
        }
    }
    ExitAction::Exit(ExitCode::FAILURE)
}

/// Rejects a data directory marked as diverged, unless `--force-new-cluster` is set.
pub(super) fn reject_diverged(config: &Config, data_dir: &DataDir) -> anyhow::Result<()> {
    let Some(reason) = data_dir.divergence() else { return Ok(()) };
    anyhow::ensure!(
        config.settings.force_new_cluster,
        "--data-dir {}: this member's data has diverged from the cluster: {reason}; \
         {REPLACE_MEMBER}",
        data_dir.path().display()
    );
    Ok(data_dir.clear_divergence()?)
}
