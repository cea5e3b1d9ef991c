//! Decides what the process does after its member stops on its own.

use std::process::ExitCode;

use tracing::{error, warn};

use super::member::Serving;
use crate::{config::Config, node::Ended};
use base::{data_dir::DataDir, types::ClusterId};

const REPLACE_MEMBER: &str = "remove the member and add it again with an empty data directory, or \
                              start it with --join";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Then {
    End(ExitCode),
    /// Exit without waiting for a graceful shutdown.
    EndAtOnce,
    StartAgain,
    /// The member's data is no longer usable.
    Damaged,
}

/// Logs why the member stopped, persists anything that a restart needs, and returns the next
/// action.
pub(super) fn next(ended: Ended, serving: &Serving) -> Then {
    match ended {
        // Exit successfully, so that a supervisor does not restart the process.
        Ended::Removed => {
            warn!("the member has been permanently removed from the cluster");
            warn!("data-dir used by this member must be removed");
            return Then::End(ExitCode::SUCCESS);
        }
        Ended::LeftOut => {
            warn!(
                "the cluster lost quorum and was recovered by force without this member; this \
                 member's data is not valid in the new cluster"
            );
            warn!(
                "to join it, remove data-dir, add the member to the cluster, and start it with \
                 --initial-cluster-state=existing"
            );
            return Then::End(ExitCode::SUCCESS);
        }
        Ended::Recovering(recovery) => match serving.begin_recovery(recovery) {
            Ok(()) => {
                let (cluster_id, revision) = (ClusterId(recovery.cluster_id), recovery.revision);
                warn!(
                    %cluster_id, revision,
                    "forced recovery requested; restarting as a single-member cluster"
                );
                return Then::StartAgain;
            }
            Err(error) => error!(%error, "failed to persist the forced recovery"),
        },
        Ended::DataLost => {
            error!(
                "the cluster knows this member with another data directory: its data was lost, \
                 including its votes and acknowledged entries; remove the member and add it again"
            );
            return Then::Damaged;
        }
        Ended::Diverged(reason) => {
            error!(reason, "this member's data has diverged from the cluster; {REPLACE_MEMBER}");
            if let Err(error) = serving.mark_diverged(&reason) {
                error!(%error, "cannot mark the data directory as diverged");
            }
            return Then::Damaged;
        }
        Ended::Damaged => return Then::Damaged,
        Ended::Failed(reason) => {
            error!(reason, "member stopped on a fatal error");
            // The files are gone, so a corruption check would find nothing.
            if !serving.is_intact() {
                return Then::Damaged;
            }
        }
    }
    Then::End(ExitCode::FAILURE)
}

/// Rejects a data directory marked as diverged, unless `--force-new-cluster` is set.
pub(super) fn refuse_diverged(config: &Config, data_dir: &DataDir) -> anyhow::Result<()> {
    let Some(reason) = data_dir.divergence() else { return Ok(()) };
    anyhow::ensure!(
        config.settings.force_new_cluster,
        "--data-dir {}: this member's data has diverged from the cluster: {reason}; \
         {REPLACE_MEMBER}",
        data_dir.path().display()
    );
    Ok(data_dir.clear_divergence()?)
}
