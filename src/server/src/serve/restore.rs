//! The data source of a cluster that is bootstrapped with `--members`: an empty store or a backup.

use std::time::UNIX_EPOCH;

use anyhow::{Context, anyhow, bail, ensure};
use tracing::{info, warn};

use crate::config::{Config, MembersConfig, Restore};
use orrery_backup::{BackupStore, BackupTimeline, History};
use orrery_data_dir::DataDir;
use orrery_etcd_format::{ClusterSpec, Origin};
use orrery_member::admin::auto_bootstrap::NewCluster;
use orrery_restore::{
    ClusterRestore,
    point_in_time::{Fallback, PointInTime},
};
use orrery_state_machine::REVISION_BUMP;
use orrery_storage::{Location, Storage};
use orrery_types::MemberId;

/// The backup stores of a member.
#[derive(Clone, Copy)]
pub(super) struct Stores<'a> {
    /// `--backup-to`.
    pub(super) own: Option<&'a BackupStore>,
    /// `--restore-from`, which is only read.
    pub(super) source: Option<&'a BackupStore>,
}

/// Returns the state to restore, or `None` for an empty store.
///
/// # Errors
/// Fails if data has existed and `--restore` does not say what to do, or if the backup cannot be
/// read, lacks the requested state, or needs a master key.
pub(super) async fn plan(
    config: &Config,
    members: &MembersConfig,
    stores: Stores<'_>,
) -> anyhow::Result<Option<ClusterRestore>> {
    let (restore, history) = members.restore().map_err(anyhow::Error::msg)?;
    let point = match restore {
        Restore::Unset | Restore::None if stores.source.is_some() => {
            bail!("--restore-from needs --restore with latest, a revision or a time")
        }
        Restore::None => return Ok(None),
        Restore::Unset => return check_first_start(config, stores.own).await.map(|()| None),
        Restore::Latest => None,
        Restore::Revision(revision) => Some(PointInTime::Revision(revision)),
        Restore::Time(unix_ms) => Some(PointInTime::Time(unix_ms, None)),
    };
    if let (Some(own), Some(_)) = (stores.own, stores.source) {
        ensure!(
            BackupTimeline::clusters(own).await?.is_empty(),
            "--backup-to {} has a backup too; remove --restore-from to restore that one, or back \
             up to an empty location",
            own.url()
        );
    }
    let store = stores.source.or(stores.own).context("a restore needs --backup-to")?;
    let history = History::select_latest(store, history).await?;
    let all = History::all(store).await?;
    // The flag may be left over from the restore that created the child.
    if let Some(child) = all.iter().find(|child| point.is_none() && child.replaces(&history)) {
        let [old, new] = [&history, child].map(|h| h.identity.name());
        let end = history.newest;
        bail!(
            "history {old} was replaced by {new}; choose with --restore-history={new}, or set \
             --restore={} to omit the writes since then",
            end.revision
        );
    }
    let fallback = Fallback { allow_earlier: false, is_unattended: true };
    let restore = ClusterRestore::plan(&history, &all, point, fallback).await.map_err(|error| {
        let parent =
            all.iter().find(|h| point.is_some() && h.identity.id == history.identity.parent);
        let hint = parent.map(|parent| {
            let name = parent.identity.name();
            format!("; for a state before the last restore, set --restore-history={name}")
        });
        anyhow!("--restore: {}{}", error.message, hint.unwrap_or_default())
    })?;
    check_encryption(config, &restore)?;
    Ok(Some(restore))
}

/// See [`ClusterRestore::check_encryption`].
fn check_encryption(
    config: &Config,
    restore: &ClusterRestore,
) -> anyhow::Result<Option<&'static str>> {
    let result = restore.check_encryption(&config.admin.master_keys);
    result.map_err(|error| anyhow!("--restore: {}", error.message))
}

/// Fails unless nothing indicates that the members have lost their data.
async fn check_first_start(config: &Config, store: Option<&BackupStore>) -> anyhow::Result<()> {
    if let Some(store) = store {
        let clusters = BackupTimeline::clusters(store).await;
        let clusters = clusters.map_err(|error| anyhow!("cannot check for a backup: {error}"))?;
        ensure!(
            clusters.is_empty(),
            "all members are empty, but {} has a backup; set --restore=latest to restore it, or \
             --restore=none to start with an empty store",
            store.url()
        );
    }
    let checked = super::lost_files::check_no_former_data(config, "set --restore=none");
    checked.map_err(|error| anyhow!("all members are empty, but {error}"))
}

/// Identifies the state that `restore` leads to. Members compare this text, also between releases.
pub(super) fn describe(restore: &ClusterRestore) -> String {
    let ClusterRestore { plan, bump, .. } = restore;
    let mut text = format!("{} at index {}", plan.timeline().name(), plan.range.end.index);
    // Several revisions may end in the same log chunk.
    if let Some(revision) = plan.range.revision_before_end() {
        text += &format!(", up to revision {revision}");
    }
    if *bump != REVISION_BUMP.cast_unsigned() {
        text += &format!(", bumped by {bump}");
    }
    text
}

/// Runs `restore` into the empty store of `dir`, as the initial state of `cluster`.
pub(super) async fn run(
    config: &Config,
    restore: &ClusterRestore,
    cluster: &NewCluster,
    dir: &DataDir,
) -> anyhow::Result<()> {
    check_encryption(config, restore)?.inspect(|warning| warn!("{warning}"));
    let storage = Storage::open(Location::WithKeys(&dir.state(), dir.keys()))?;
    let restored = restore.load(&storage).await.map_err(|error| anyhow!(error.message))?;
    // The other members have agreed on the plan, and may not meet the same damage.
    ensure!(
        restored.missing.iter().all(|gap| restore.plan.range.missing.contains(gap)),
        "the backup is readable only up to {}: {}",
        restored.reached,
        restored.missing.join("; ")
    );
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    let spec = ClusterSpec {
        cluster: cluster.id,
        members: cluster.members.clone(),
        membership: orrery_raft::initial_membership(cluster.members.iter().map(|m| MemberId(m.id))),
        origin: Origin::Restore { unix_ms: u64::try_from(now).unwrap_or(0) },
    };
    let result = restore.finish(&storage, spec).await.map_err(|error| anyhow!(error.message))?;
    result.warnings.iter().for_each(|warning| warn!("{warning}"));
    info!(from = %restored.reached, revision = result.revision.get(), "restored the backup");
    Ok(())
}
