//! Turns a state in the backup into the first state of a new cluster. `orrery backup restore` and
//! the server's `--restore` both use these steps, and add no rules about the state.

// Its `eprint!` and `eprintln!` escape control sequences.
#[macro_use]
extern crate orrery_cli;

mod load;
pub mod point_in_time;

pub use load::load;

use crate::point_in_time::{Fallback, PointInTime};
use orrery_backup::{History, Restore, RestorePlan, RestoreTarget};
use orrery_cli::failure::{Failure, failed};
use orrery_etcd_format::{Bump, ClusterSpec};
use orrery_key_store::MasterKeys;
use orrery_proto::{care::HistoryIdentity, read_mode::ReadMode};
use orrery_state_machine::region_policy;
use orrery_storage::{Snapshot, Storage, off_thread};
use orrery_tables::membership::{Members, history};
use orrery_types::Revision;

/// What to restore.
pub struct ClusterRestore {
    pub plan: RestorePlan,
    /// The amount by which the revision rises; 0 also keeps the history uncompacted.
    pub bump: u64,
    /// See [`History::was_encrypted`].
    pub was_encrypted: Option<bool>,
    /// The values of the same names in the new history's identity.
    parent_end: u64,
    backup_ends: u64,
}

/// The first state of the new cluster.
pub struct Outcome {
    pub revision: Revision,
    /// What the old cluster had, and the new one lacks.
    pub warnings: Vec<String>,
}

impl ClusterRestore {
    /// Plans the restore of `point`, or else of the latest state. The new revision exceeds those of
    /// `all` histories, because a restore from a snapshot file does not record its parent.
    ///
    /// # Errors
    /// Fails if the backup cannot be read, or lacks the state and `fallback` allows no other.
    pub async fn plan(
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
            was_encrypted: history.was_encrypted(&plan).await.map_err(failed)?,
            plan,
            bump: History::revision_bump(all, revision),
            parent_end,
            backup_ends,
        })
    }

    /// Checks that a data directory with `masters` is as protected as the old cluster's, unless
    /// `--encrypt-with=none` says otherwise. Returns a warning if the backup does not tell.
    ///
    /// # Errors
    /// Fails if an encrypted cluster would be restored in plaintext.
    pub fn check_encryption(&self, masters: &MasterKeys) -> Result<Option<&'static str>, Failure> {
        match self.was_encrypted {
            _ if masters.wrap_with.is_some() || masters.is_plaintext_chosen => Ok(None),
            Some(false) => Ok(None),
            Some(true) => Err(failed(
                "the backup is of an encrypted cluster; set --encryption-key-file or \
                 --encryption-kms, or --encrypt-with=none to restore it in plaintext",
            )),
            None => Ok(Some(
                "restoring in plaintext; the release that wrote the backup did not record whether \
                 the cluster was encrypted",
            )),
        }
    }

    /// Replaces the contents of `storage` with the planned state.
    ///
    /// # Errors
    /// Fails if the state cannot be reached.
    pub async fn load(&self, storage: &Storage) -> Result<Restore, Failure> {
        load(&self.plan, storage).await
    }

    /// Makes the loaded state the first one of the cluster `spec`.
    ///
    /// # Errors
    /// Fails if the store cannot be written, or the revision would overflow.
    pub async fn finish(&self, storage: &Storage, spec: ClusterSpec) -> Result<Outcome, Failure> {
        let (storage, bump) = (storage.clone(), (self.bump > 0).then_some(Bump(self.bump)));
        let ClusterRestore { parent_end, backup_ends, .. } = *self;
        let reset = move || {
            let mut warnings = dropped_settings(&storage.snapshot())?;
            let result = orrery_etcd_format::reset_cluster(&storage, bump, &spec)?;
            warnings.extend(result.warnings());
            let snapshot = storage.snapshot();
            let (mut batch, identity) = (snapshot.batch(), history::read(&snapshot)?);
            history::put(&mut batch, &HistoryIdentity { parent_end, backup_ends, ..identity });
            batch.write()?;
            storage.flush()?;
            Ok::<_, orrery_etcd_format::Error>(Outcome { revision: result.revision, warnings })
        };
        off_thread(reset).await.map_err(failed)
    }
}

/// Describes the settings in `snapshot` that depend on the old members' clocks and locations.
fn dropped_settings(snapshot: &Snapshot) -> Result<Vec<String>, orrery_storage::Error> {
    let mode = Some(Members::read(snapshot)?.read_mode).filter(|mode| *mode != ReadMode::ReadIndex);
    let mode = mode.map(ReadMode::name).map(|name| {
        format!("the read mode is not restored; set it again with `orrery read-mode set {name}`")
    });
    let policy = region_policy::read(snapshot)?.map(|_| {
        "the region policy is not restored; set it again with `orrery region configure`".to_owned()
    });
    Ok(mode.into_iter().chain(policy).collect())
}
