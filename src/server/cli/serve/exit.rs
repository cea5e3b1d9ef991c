//! What becomes of a process whose member has ended by itself.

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
    /// Told not to wait for anything more.
    EndAtOnce,
    StartAgain,
    /// Its data is of no more use.
    Damaged,
}

/// Says why the member has ended, and does what has to be done before it starts again.
pub(super) fn next(ended: Ended, serving: &Serving) -> Then {
    match ended {
        // Not a failure: a supervisor that restarts failed processes must leave this one alone.
        Ended::Removed => {
            warn!("the member has been permanently removed from the cluster");
            warn!("data-dir used by this member must be removed");
            return Then::End(ExitCode::SUCCESS);
        }
        Ended::LeftOut => {
            warn!(
                "the cluster was recovered by force without this member, after the loss of a \
                 majority, and is another one since: it has no place for this member's data"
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
                    "told to go on without the others: from now on the member is a cluster of its own"
                );
                return Then::StartAgain;
            }
            Err(error) => error!(%error, "cannot note that the member is a cluster of its own"),
        },
        Ended::DataLost => {
            error!(
                "the cluster knows this member with another data directory: its data was lost, and \
                 with it what it has promised; remove the member and add it again"
            );
            return Then::Damaged;
        }
        Ended::Diverged(reason) => {
            error!(reason, "the data of this member is not the cluster's; {REPLACE_MEMBER}");
            if let Err(error) = serving.mark_diverged(&reason) {
                error!(%error, "cannot mark the data directory as diverged");
            }
            return Then::Damaged;
        }
        Ended::Damaged => return Then::Damaged,
        Ended::Failed(reason) => {
            error!(reason, "the member can't go on");
            // Nothing is left in which a look at the files could find damage.
            if !serving.is_intact() {
                return Then::Damaged;
            }
        }
    }
    Then::End(ExitCode::FAILURE)
}

/// Refuses a data directory that was marked as diverged, unless it is to found a new cluster.
pub(super) fn refuse_diverged(config: &Config, data_dir: &DataDir) -> anyhow::Result<()> {
    let Some(reason) = data_dir.divergence() else { return Ok(()) };
    anyhow::ensure!(
        config.settings.force_new_cluster,
        "--data-dir {}: the data of this member is not the cluster's: {reason}; {REPLACE_MEMBER}",
        data_dir.path().display()
    );
    Ok(data_dir.clear_divergence()?)
}
