//! Cluster version monitoring and downgrades. The leader derives the cluster version from the
//! members' versions, and every member logs changes.
//!
//! A binary has a single version, so a downgrade changes what the cluster guarantees, not the code
//! that runs. The cluster and storage versions drop by one minor version, so that an older binary
//! finds nothing unknown. The downgrade is complete once every member runs the target version.

pub(crate) mod downgrade;
pub(crate) mod format_upgrade;

use std::{sync::Arc, time::Duration};

use tracing::{debug, info, warn};

use crate::{
    membership::{Members, Versions},
    node::{leadership::while_leading, peer_rpc::versions::Programs, proposal::Proposer},
    raft::Raft,
    settings::Settings,
};
use base::{
    proto::{
        command::{ClusterVersionSet, DowngradeSet, command::Operation},
        peer::VersionsAsked,
    },
    sync::watch,
    types::{Identity, Version},
};

/// Interval between checks of the members' versions, as in etcd.
const TURN: Duration = Duration::from_secs(4);

/// Shorter interval while the cluster version is unset or provisional, since the remaining members
/// are about to start.
const FIRST_TURN: Duration = Duration::from_millis(200);

/// Ticks to wait for all members of a new cluster before setting its version without them.
const FIRST_TURNS: u32 = 5;

/// Body of `/version`, with etcd's placeholders for unknown values.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct VersionPage {
    etcdserver: String,
    etcdcluster: String,
    storage: String,
}

impl VersionPage {
    pub fn new(server: &str, versions: Versions) -> VersionPage {
        let text = |version: Option<Version>, unknown: &str| {
            version.map_or_else(|| unknown.to_owned(), |version| version.to_string())
        };
        VersionPage {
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
pub(crate) fn cancel() -> Operation {
    Operation::DowngradeSet(DowngradeSet { target: String::new() })
}

/// Maintains the cluster version in the background.
pub(crate) struct VersionKeeper {
    pub(crate) raft: Raft,
    pub(crate) proposer: Proposer,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) identity: Identity,
    pub(crate) programs: Programs,
    /// The etcd version that this binary is compatible with, including the patch number.
    pub(crate) server: String,
    pub(crate) settings: Settings,
}

impl VersionKeeper {
    pub(crate) async fn run(self) {
        tokio::join!(self.keep_decided(), self.end_downgrades(), self.tell());
    }

    /// Updates the cluster version as needed while this member is the leader.
    async fn keep_decided(&self) {
        let (mut members, mut turns) = (self.members.clone(), while_leading::<u32>(&self.raft));
        while let Some(tries) = turns.when(decision_due(&mut members)).await {
            let now = members.borrow_and_update().clone();
            if now.cluster.is_none() {
                continue;
            }
            *tries += 1;
            let (versions, servers) = (now.versions, self.oldest_server().await);
            let wait = versions.cluster.is_none() && servers.is_none() && *tries <= FIRST_TURNS;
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
    async fn end_downgrades(&self) {
        let period = self.settings.downgrade_check_time;
        if period.is_zero() {
            return;
        }
        let mut turns = while_leading(&self.raft);
        while let Some(()) = turns.after(period).await {
            let versions = self.members.borrow().versions;
            let Some(target) = versions.downgrade else { continue };
            if !versions.is_downgraded(self.servers().await.into_iter()) {
                debug!(target_version = %target, "not all members run the downgrade target");
                continue;
            }
            info!(cluster_version = %target, "the cluster has been downgraded");
            if let Err(error) = self.proposer.command(cancel()).await {
                warn!(%error, "failed to cancel downgrade");
            }
        }
    }

    /// Logs version changes as they are applied locally.
    async fn tell(&self) {
        let mut members = self.members.clone();
        let mut told = members.borrow_and_update().versions;
        while members.changed().await.is_ok() {
            let now = members.borrow_and_update().versions;
            let Identity { cluster, member } = self.identity;
            match (told.cluster, now.cluster) {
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
            if let Some(storage) = now.storage().filter(|_| told.storage() != now.storage()) {
                info!(new_storage_version = %storage, "updated storage version");
                if now.downgrade == Some(storage) {
                    info!(
                        target_version = %storage, server_version = self.server,
                        "The server is ready to downgrade"
                    );
                }
            }
            told = now;
        }
    }

    /// Returns the lowest member version, or `None` if any member does not respond.
    async fn oldest_server(&self) -> Option<Version> {
        self.servers().await.into_iter().collect::<Option<Vec<Version>>>()?.into_iter().min()
    }

    /// Returns each member's version; `None` if it does not respond.
    async fn servers(&self) -> Vec<Option<Version>> {
        let members = self.members.borrow().clone();
        let answers = self.programs.ask_all(&members, VersionsAsked::default()).await;
        answers.into_iter().map(|answer| Version::parse(&answer?.server)).collect()
    }
}

/// Waits until the next cluster version check is due.
async fn decision_due(members: &mut watch::Receiver<Arc<Members>>) {
    let is_first = members.borrow().versions.storage().is_none();
    // As in etcd, a downgrade takes effect only on the next tick, so that it can be cancelled.
    tokio::select! {
        () = tokio::time::sleep(if is_first { FIRST_TURN } else { TURN }) => (),
        Ok(()) = members.changed(), if is_first => (),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(cluster: Option<&str>, page: &str) {
        let cluster = cluster.map(|text| Version::parse(text).unwrap());
        let versions = Versions { cluster, downgrade: None };
        assert_eq!(VersionPage::new("3.7.0", versions).json(), page);
    }

    #[test]
    fn what_is_not_known_yet_has_etcds_words() {
        let page = r#"{"etcdserver":"3.7.0","etcdcluster":"not_decided","storage":"unknown"}"#;
        check(None, page);
        let page = r#"{"etcdserver":"3.7.0","etcdcluster":"3.0.0","storage":"unknown"}"#;
        check(Some("3.0"), page);
        let page = r#"{"etcdserver":"3.7.0","etcdcluster":"3.6.0","storage":"3.6.0"}"#;
        check(Some("3.6"), page);
    }
}
