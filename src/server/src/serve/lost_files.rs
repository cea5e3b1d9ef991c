//! Checks that keep a member whose files are missing from starting as if for the first time.
//!
//! These cover a whole store or log. The log detects missing segments itself, and the member a
//! store that is older than its log.

use anyhow::ensure;

use super::{adopt, wal_dir};
use crate::config::Config;
use orrery_data_dir::{DataDir, former_data, has_former_data, member_dir};
use orrery_raft::StartError;
use orrery_raft_log::{Log, OsFs};

/// Fails if `--wal-dir` has files although the data directory has no member. It runs before that
/// directory is created, which may be on a volume that is not mounted yet.
///
/// A member that was interrupted while it set its data aside continues with those files.
pub(super) fn check_wal_dir(config: &Config) -> anyhow::Result<()> {
    let Some(dir) = adopt::wal_dir(config).filter(|dir| dir.is_dir()) else { return Ok(()) };
    let is_rejoining = config.admin.joins() && has_former_data(&config.data_dir);
    ensure!(
        is_rejoining || DataDir::exists(&config.data_dir) || wal_dir::is_empty(&dir)?,
        "--wal-dir {} is not empty, but --data-dir {} has no member; put its data back, or delete \
         the files of both to start a new member",
        dir.display(),
        config.data_dir.display()
    );
    Ok(())
}

/// Returns whether the member has had a store, and it is gone.
pub(super) fn is_store_lost(data_dir: &DataDir) -> bool {
    data_dir.needs_store() && !orrery_storage::exists(&data_dir.state())
}

/// Fails if a member lacks the store or the log that it has had. `--force-new-cluster` continues
/// with either one.
pub(super) fn check(config: &Config, data_dir: &DataDir) -> anyhow::Result<()> {
    let has_log = !Log::is_absent(&OsFs, &wal_dir::log_options(data_dir));
    ensure!(
        !(has_log && data_dir.is_new_restore()),
        "--data-dir {} has a restored store and the log of an earlier member; delete member/ \
         before you put the restored one in its place",
        data_dir.path().display()
    );
    let is_forced = config.settings.force_new_cluster;
    if is_store_lost(data_dir) && !(is_forced && has_log) {
        return Err(StartError::StoreMissing(data_dir.state()).into());
    }
    if data_dir.has_started() && !has_log && !is_forced {
        return Err(StartError::LogMissing(data_dir.log()).into());
    }
    Ok(())
}

/// Fails if a new cluster would start empty beside data that was set aside. `otherwise` is the
/// advice for an operator who wants that.
pub(super) fn check_no_former_data(config: &Config, otherwise: &str) -> anyhow::Result<()> {
    let Some(former) = former_data(&config.data_dir).into_iter().max() else { return Ok(()) };
    anyhow::bail!(
        "{} has data that was set aside. If no other member has the cluster's data, replace {} \
         with {}, and start once with --force-new-cluster; or {otherwise} to start with an empty \
         store",
        config.data_dir.display(),
        member_dir(&config.data_dir).display(),
        member_dir(&former).display()
    )
}
