//! Turns a state in the backup into the first state of a new cluster. `orrery backup restore` and
//! the server's `--restore` both use these steps, and add no rules about the state.

use super::{
    history::reader,
    point_in_time::{Fallback, PointInTime},
};
use crate::{
    backup::{History, Restore, RestorePlan, RestoreTarget},
    etcd_format::{self, Bump, ClusterSpec, RestoreResult},
    storage::{Storage, off_thread},
};
use base::tool::failure::{Failure, failed};

/// What to restore.
pub(super) struct ClusterRestore {
    pub(super) plan: RestorePlan,
    /// The amount by which the revision rises; 0 also keeps the history uncompacted.
    pub(super) bump: u64,
}

impl ClusterRestore {
    /// Plans the restore of `point`, or else of the latest state. The new revision exceeds those of
    /// `all` histories, because a restore from a snapshot file does not record its parent.
    ///
    /// # Errors
    /// Fails if the backup cannot be read, or lacks the state and `fallback` allows no other.
    pub(super) async fn plan(
        history: &History,
        all: &[History],
        point: Option<PointInTime>,
        fallback: Fallback,
    ) -> Result<ClusterRestore, Failure> {
        let target = match point {
            Some(point) => fallback.resolve(history, point).await?,
            None => RestoreTarget::Latest,
        };
        let plan = history.plan(target).await.map_err(failed)?;
        let (missing, end) = (plan.range.missing.join("; "), plan.range.end);
        if target == RestoreTarget::Latest && !missing.is_empty() && !fallback.allow_earlier {
            return Err(failed(match fallback.is_unattended {
                true => format!(
                    "the newest state is missing from the backup: {missing}; --restore={} restores \
                     the state before",
                    end.revision
                ),
                false => format!(
                    "the newest state is missing: {missing}; --allow-earlier restores {end}"
                ),
            }));
        }
        let revision = plan.lowest_revision();
        Ok(ClusterRestore { plan, bump: History::revision_bump(all, revision) })
    }

    /// Replaces the contents of `storage` with the planned state.
    ///
    /// # Errors
    /// Fails if the state cannot be reached.
    pub(super) async fn load(&self, storage: &Storage) -> Result<Restore, Failure> {
        reader::restore(&self.plan, storage).await
    }

    /// Makes the loaded state the first one of the cluster `spec`.
    ///
    /// # Errors
    /// Fails if the store cannot be written, or the revision would overflow.
    pub(super) async fn finish(
        &self,
        storage: &Storage,
        spec: ClusterSpec,
    ) -> Result<RestoreResult, Failure> {
        let (storage, bump) = (storage.clone(), (self.bump > 0).then_some(Bump(self.bump)));
        off_thread(move || etcd_format::reset_cluster(&storage, bump, &spec)).await.map_err(failed)
    }
}
