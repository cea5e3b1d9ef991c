//! The data source of a cluster that is bootstrapped with `--members`: an empty store or a backup.

use std::time::UNIX_EPOCH;

use anyhow::{Context, anyhow, bail, ensure};
use tracing::{info, warn};

use crate::{
    backup::{BackupStore, BackupTimeline, History, RestorePlan, RestoreTarget},
    cli::history::reader,
    config::{Config, MembersConfig, Restore},
    etcd_format::{self, Bump, ClusterSpec, Origin},
    node::admin::auto_bootstrap::NewCluster,
    raft,
    state_machine::REVISION_BUMP,
    storage::{Format, Location, Storage, off_thread},
};
use base::{
    data_dir::{self, DataDir},
    types::MemberId,
};

/// Returns the state to restore, or `None` for an empty store.
///
/// # Errors
/// Fails if data has existed and `--restore` does not say what to do, or if the backup cannot be
/// read or lacks the requested state.
pub(super) async fn plan(
    config: &Config,
    members: &MembersConfig,
    store: Option<&BackupStore>,
) -> anyhow::Result<Option<RestorePlan>> {
    let (restore, history) = members.restore().map_err(anyhow::Error::msg)?;
    let store = match restore {
        Restore::None => return Ok(None),
        Restore::Unset => return check_first_start(config, store).await.map(|()| None),
        _ => store.context("a restore needs --backup-to")?,
    };
    let history = History::select_latest(store, history).await?;
    let target = match restore {
        Restore::Revision(revision) => RestoreTarget::Revision(revision),
        Restore::Time(unix_ms) => {
            let state = history.coverage(unix_ms).await?.state(false, "the backup");
            RestoreTarget::Index(state.map_err(|reason| anyhow!("--restore: {reason}"))?.index)
        }
        Restore::Latest | Restore::Unset | Restore::None => RestoreTarget::Latest,
    };
    let plan = history.plan(target).await?;
    ensure!(
        target != RestoreTarget::Latest || plan.range.missing.is_empty(),
        "the newest state is missing from the backup: {}; --restore={} restores the state before",
        plan.range.missing.join("; "),
        plan.range.end.revision
    );
    Ok(Some(plan))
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
    if data_dir::has_former_data(&config.data_dir) {
        bail!(
            "all members are empty, but {} has data that was set aside; set --restore=none to \
             start with an empty store",
            config.data_dir.display()
        );
    }
    Ok(())
}

/// Identifies the state that `plan` restores.
pub(super) fn describe(plan: &RestorePlan) -> String {
    format!("{} at index {}", plan.timeline().name(), plan.range.end.index)
}

/// Restores `plan` into the empty store of `dir`, as the initial state of `cluster`.
pub(super) async fn run(
    config: &Config,
    plan: &RestorePlan,
    cluster: &NewCluster,
    dir: &DataDir,
) -> anyhow::Result<()> {
    let format = Format::from_number(config.settings.store_format).unwrap_or(Format::NEWEST);
    let storage = Storage::open_as(Location::WithKeys(&dir.state(), dir.keys()), format)?;
    let restored = reader::restore(plan, &storage).await.map_err(|error| anyhow!(error.message))?;
    // The other members have agreed on exactly this state.
    ensure!(
        restored.reached.index == plan.range.end.index,
        "the backup is readable only up to {}: {}",
        restored.reached,
        restored.missing.join("; ")
    );
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    let spec = ClusterSpec {
        cluster: cluster.id,
        members: cluster.members.clone(),
        membership: raft::initial_membership(cluster.members.iter().map(|m| MemberId(m.id))),
        origin: Origin::Restore { unix_ms: u64::try_from(now).unwrap_or(0) },
    };
    let bump = Some(Bump(REVISION_BUMP.cast_unsigned()));
    let result = off_thread(move || etcd_format::reset_cluster(&storage, bump, &spec)).await?;
    result.warnings().for_each(|warning| warn!("{warning}"));
    info!(from = %restored.reached, revision = result.revision.get(), "restored the backup");
    Ok(())
}
