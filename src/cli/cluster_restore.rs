//! Turns a state in the backup into the first state of a new cluster. `orrery backup restore` and
//! the server's `--restore` both use these steps, and add no rules about the state.

use super::{
    history::reader,
    point_in_time::{Fallback, PointInTime},
};
use backup::{History, Restore, RestorePlan, RestoreTarget};
use base::{
    proto::care::HistoryIdentity,
    tool::failure::{Failure, failed},
};
use etcd_format::{Bump, ClusterSpec, RestoreResult};
use storage::{Storage, off_thread};
use store::membership::history;

/// What to restore.
pub(super) struct ClusterRestore {
    pub(super) plan: RestorePlan,
    /// The amount by which the revision rises; 0 also keeps the history uncompacted.
    pub(super) bump: u64,
    /// The values of the same names in the new history's identity.
    parent_end: u64,
    backup_ends: u64,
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
        let (parent_end, backup_ends) = (history.newest.last, History::ends_digest(all));
        Ok(ClusterRestore {
            plan,
            bump: History::revision_bump(all, revision),
            parent_end,
            backup_ends,
        })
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
        let ClusterRestore { parent_end, backup_ends, .. } = *self;
        let reset = move || {
            let result = etcd_format::reset_cluster(&storage, bump, &spec)?;
            let snapshot = storage.snapshot();
            let (mut batch, identity) = (snapshot.batch(), history::read(&snapshot)?);
            history::put(&mut batch, &HistoryIdentity { parent_end, backup_ends, ..identity });
            batch.write()?;
            storage.flush()?;
            Ok::<_, etcd_format::Error>(result)
        };
        off_thread(reset).await.map_err(failed)
    }
}
