//! Cluster version monitoring and downgrades. The leader derives the cluster version from the
//! members' versions, and every member logs changes.
//!
//! A binary has a single version, so a downgrade changes what the cluster guarantees, not the code
//! that runs. The cluster and storage versions drop by one minor version, so that an older binary
//! finds nothing unknown. The downgrade is complete once every member runs the target version.

pub mod downgrade;
pub mod format_upgrade;

use std::{sync::Arc, time::Duration};

use tracing::{debug, info, warn};

use crate::{leadership::leader_ticker, peer_rpc::versions::PeerVersions, proposal::Proposer};
use orrery_concurrency::watch;
use orrery_proto::{
    command::{ClusterVersionSet, DowngradeSet, command::Operation},
    peer::VersionsRequest,
};
use orrery_raft::Raft;
use orrery_settings::Settings;
use orrery_tables::membership::{Members, Versions};
use orrery_types::{Identity, Version};

/// Interval between checks of the members' versions, as in etcd.
const TICK: Duration = Duration::from_secs(4);

/// Shorter interval while the cluster version is unset or provisional, since the remaining members
/// are about to start.
const INITIAL_TICK: Duration = Duration::from_millis(200);

/// Ticks to wait for all members of a new cluster before setting its version without them.
const INITIAL_TICKS: u32 = 5;

/// Body of `/version`, with etcd's placeholders for unknown values.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct VersionInfo {
    etcdserver: String,
    etcdcluster: String,
    storage: String,
}

impl VersionInfo {
    pub fn new(server: &str, versions: Versions) -> VersionInfo {
        let text = |version: Option<Version>, unknown: &str| {
            version.map_or_else(|| unknown.to_owned(), |version| version.to_string())
        };
        VersionInfo {
            etcdserver: server.to_owned(),
            etcdcluster: text(versions.cluster, "not_decided"),
            storage: text(versions.storage(), "unknown"),
        }
    }

    pub fn json(&self) -> String {
        serde_json::to_string(self).expect("strings always serialize")
    }
}

/// Returns the command that cancels or completes a downgrade.
pub(crate) fn cancel_downgrade() -> Operation {
    Operation::DowngradeSet(DowngradeSet { target: String::new() })
}

/// Maintains the cluster version in the background.
pub struct VersionMonitor {
    pub raft: Raft,
    pub proposer: Proposer,
    pub members: watch::Receiver<Arc<Members>>,
    pub identity: Identity,
    pub versions: PeerVersions,
    /// The etcd version that this binary is compatible with, including the patch number.
    pub server: String,
    pub settings: Settings,
}

impl VersionMonitor {
    pub async fn run(self) {
        tokio::join!(self.monitor_version(), self.monitor_downgrade(), self.log_changes());
    }

    /// Updates the cluster version as needed while this member is the leader.
    async fn monitor_version(&self) {
        let mut members = self.members.clone();
        let mut ticker = leader_ticker::<u32>(&self.raft);
        while let Some(tries) = ticker.when(next_check(&mut members)).await {
            let cur = members.borrow_and_update().clone();
            if cur.cluster.is_none() {
                continue;
            }
            *tries += 1;
            let versions = cur.versions;
            let servers = self.min_version().await;
            let wait = versions.cluster.is_none() && servers.is_none() && *tries <= INITIAL_TICKS;
            if let Some(to) = versions.decide(servers).filter(|_| !wait) {
                self.set(versions.cluster, to).await;
            }
        }
    }

    async fn set(&self, from: Option<Version>, to: Version) {
        match from {
            None => info!(
                cluster_version = to.short(),
                "setting up initial cluster version using v3 API"
            ),
            Some(from) => {
                info!(from = from.short(), to = to.short(), "updating cluster version using v3 API")
            }
        }
        let from = from.map(|from| from.to_string()).unwrap_or_default();
        let set = ClusterVersionSet { from, to: to.to_string() };
        match self.proposer.command(Operation::ClusterVersionSet(set)).await {
            Ok(_) => info!(cluster_version = to.short(), "cluster version is updated"),
            Err(error) => warn!(%error, "failed to update cluster version"),
        }
    }

    /// Completes a downgrade once every member runs the target version. Acts only on the leader.
    async fn monitor_downgrade(&self) {
        let period = self.settings.downgrade_check_time;
        if period.is_zero() {
            return;
        }
        let mut ticker = leader_ticker(&self.raft);
        while let Some(()) = ticker.after(period).await {
            let versions = self.members.borrow().versions;
            let Some(target) = versions.downgrade else { continue };
            if !versions.is_downgraded(self.member_versions().await.into_iter()) {
                debug!(target_version = %target, "not all members run the downgrade target");
                continue;
            }
            info!(cluster_version = %target, "the cluster has been downgraded");
            if let Err(error) = self.proposer.command(cancel_downgrade()).await {
                warn!(%error, "failed to cancel downgrade");
            }
        }
    }

    /// Logs version changes as they are applied locally.
    async fn log_changes(&self) {
        let mut members = self.members.clone();
        let mut prev = members.borrow_and_update().versions;
        while members.changed().await.is_ok() {
            let cur = members.borrow_and_update().versions;
            let Identity { cluster, member } = self.identity;
            match (prev.cluster, cur.cluster) {
                (None, Some(version)) => info!(
                    cluster_id = %cluster, local_member_id = %member,
                    cluster_version = version.short(),
                    "set initial cluster version"
                ),
                (Some(from), Some(to)) if from != to => info!(
                    cluster_id = %cluster, local_member_id = %member,
                    from = from.short(), to = to.short(),
                    "updated cluster version"
                ),
                (Some(_) | None, Some(_) | None) => (),
            }
            if let Some(storage) = cur.storage().filter(|_| prev.storage() != cur.storage()) {
                info!(new_storage_version = %storage, "updated storage version");
                if cur.downgrade == Some(storage) {
                    info!(
                        target_version = %storage, server_version = self.server,
                        "The server is ready to downgrade"
                    );
                }
            }
            prev = cur;
        }
    }

    /// Returns the lowest member version, or `None` if any member does not respond.
    async fn min_version(&self) -> Option<Version> {
        let versions: Option<Vec<Version>> = self.member_versions().await.into_iter().collect();
        versions?.into_iter().min()
    }

    /// Returns each member's version; `None` if it does not respond.
    async fn member_versions(&self) -> Vec<Option<Version>> {
        let members = self.members.borrow().clone();
        let responses = self.versions.query_all(&members, VersionsRequest::default()).await;
        responses.into_iter().map(|resp| Version::parse(&resp?.server)).collect()
    }
}

/// Waits until the next cluster version check is due.
async fn next_check(members: &mut watch::Receiver<Arc<Members>>) {
    let is_first = members.borrow().versions.storage().is_none();
    // As in etcd, a downgrade takes effect only on the next tick, so that it can be cancelled.
    tokio::select! {
        () = tokio::time::sleep(if is_first { INITIAL_TICK } else { TICK }) => (),
        Ok(()) = members.changed(), if is_first => (),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(cluster: Option<&str>, json: &str) {
        let cluster = cluster.map(|text| Version::parse(text).unwrap());
        let versions = Versions { cluster, downgrade: None };
        assert_eq!(VersionInfo::new("3.7.0", versions).json(), json);
    }

    #[test]
    fn uses_etcd_placeholders_for_unknown_versions() {
        let json = r#"{"etcdserver":"3.7.0","etcdcluster":"not_decided","storage":"unknown"}"#;
        check(None, json);
        let json = r#"{"etcdserver":"3.7.0","etcdcluster":"3.0.0","storage":"unknown"}"#;
        check(Some("3.0"), json);
        let json = r#"{"etcdserver":"3.7.0","etcdcluster":"3.6.0","storage":"3.6.0"}"#;
        check(Some("3.6"), json);
    }
}
