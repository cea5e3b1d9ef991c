//! Keeps a weak key, such as a passphrase or a placeholder, away from new data.
//!
//! A replacement member and a restore carry existing data over. They may use the key that the
//! cluster has always had, although their data directory is new.

use anyhow::bail;
use futures::future::join_all;

use super::{adopt, member::dialer, tls};
use crate::config::{ClusterState, Config, MembersConfig, Restore};
use orrery_data_dir::DataDir;
use orrery_input::small_file::{GENERATE_ADVICE, SecretFile};
use orrery_key_store::MasterKeys;
use orrery_raft::transport::{PeerState, fetch_state};

/// Rejects the weak keys of a member that is about to bootstrap a cluster from its flags.
///
/// # Errors
/// Fails with the first such key.
pub(super) fn check_flags(config: &Config) -> anyhow::Result<()> {
    if DataDir::holds_member(&config.data_dir) || may_replace(config) {
        return Ok(());
    }
    config.admin.master_keys.clone().for_new_data().check_key_file()?;
    // Otherwise the leader decides, by what the backup store holds.
    if let Some(path) = config.admin.backup.as_ref().and_then(|store| store.key_file.as_ref())
        && let Some(weakness) = SecretFile::read(path)?.weakness_as_whole()
    {
        bail!("--backup-key-file {}: {weakness}; {GENERATE_ADVICE}", path.display());
    }
    Ok(())
}

/// Returns the master keys, which refuse to begin encryption with a weak key unless the member
/// carries data over.
pub(super) async fn master_keys(config: &Config, data_dir: &DataDir) -> MasterKeys {
    let masters = config.admin.master_keys.clone();
    let carries_data_over = match &config.admin.members {
        // The directory of a restore has not been started in.
        _ if data_dir.identity().is_some() => !data_dir.has_started(),
        _ if !may_replace(config) => false,
        Some(members) if masters.is_weak().await => {
            is_restoring(members) || is_cluster_running(config, members, data_dir).await
        }
        Some(_) => false,
        None => true,
    };
    if carries_data_over { masters } else { masters.for_new_data() }
}

/// Returns whether a member without an identity may be about to join a running cluster.
fn may_replace(config: &Config) -> bool {
    let dir = &config.data_dir;
    let is_adopting = adopt::is_adopted(dir)
        || config.settings.adopt_etcd_data && orrery_etcd_format::find(dir).is_some();
    let joins = config.admin.joins() || config.initial.state == ClusterState::Existing;
    orrery_data_dir::has_former_data(dir) || joins && !is_adopting
}

fn is_restoring(members: &MembersConfig) -> bool {
    members.restore().is_ok_and(|(restore, _)| !matches!(restore, Restore::Unset | Restore::None))
}

async fn is_cluster_running(config: &Config, members: &MembersConfig, data_dir: &DataDir) -> bool {
    let (Ok(list), Ok(tls)) = (members.list(), tls(config, data_dir)) else { return false };
    let dialer = dialer(config, tls.peers);
    let urls = list.iter().filter(|(name, _)| *name != config.name).flat_map(|(_, urls)| urls);
    let states = join_all(urls.map(|url| fetch_state(&*dialer.network, dialer.tls.as_ref(), url)));
    states.await.iter().any(|state| matches!(state, Ok(PeerState::Running { .. })))
}
