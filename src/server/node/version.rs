//! Which version the cluster speaks: decided by the leader from the versions of the members, and
//! logged by every member; and going back to an earlier one.
//!
//! One program has one version of its own, so a downgrade changes what the cluster promises, not
//! what runs: the cluster's version and that of what is stored go down by one, so that an older
//! program finds nothing that it does not know. It is complete when every member runs a program of
//! that version.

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

/// How often the leader looks at the members' versions when nothing tells it to, as in etcd.
const TURN: Duration = Duration::from_secs(4);

/// The same while there is no version, or only the one that a cluster begins with before all its
/// members have answered: they are about to start.
const FIRST_TURN: Duration = Duration::from_millis(200);

/// Turns to wait for the members of a new cluster before its version is set without them.
const FIRST_TURNS: u32 = 5;

/// `/version`: what this member knows, with etcd's words for what it does not know.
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
        serde_json::to_string(self).expect("three strings become JSON")
    }
}

/// The command that calls a downgrade off, or ends it.
pub(crate) fn cancel() -> Operation {
    Operation::DowngradeSet(DowngradeSet { target: String::new() })
}

/// The work on versions that goes on besides requests.
pub(crate) struct VersionKeeper {
    pub(crate) raft: Raft,
    pub(crate) proposer: Proposer,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) identity: Identity,
    pub(crate) programs: Programs,
    /// The version of etcd that this program stands in for, with its patch number.
    pub(crate) server: String,
    pub(crate) settings: Settings,
}

impl VersionKeeper {
    pub(crate) async fn run(self) {
        tokio::join!(self.keep_decided(), self.end_downgrades(), self.tell());
    }

    /// While this member leads: sets the cluster's version whenever another one is due.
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

    /// While this member leads: ends a downgrade once every member has come down.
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
                debug!(target_version = %target, "not all members run the target of the downgrade");
                continue;
            }
            info!(cluster_version = %target, "the cluster has been downgraded");
            if let Err(error) = self.proposer.command(cancel()).await {
                warn!(%error, "failed to cancel downgrade");
            }
        }
    }

    /// Logs what has become of it on this member.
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

    /// The lowest version of all members; `None` if one does not answer.
    async fn oldest_server(&self) -> Option<Version> {
        self.servers().await.into_iter().collect::<Option<Vec<Version>>>()?.into_iter().min()
    }

    /// The version of each member, `None` for one that does not answer.
    async fn servers(&self) -> Vec<Option<Version>> {
        let members = self.members.borrow().clone();
        let answers = self.programs.ask_all(&members, VersionsAsked::default()).await;
        answers.into_iter().map(|answer| Version::parse(&answer?.server)).collect()
    }
}

/// Returns when the cluster's version should be looked at again.
async fn decision_due(members: &mut watch::Receiver<Arc<Members>>) {
    let is_first = members.borrow().versions.storage().is_none();
    // A downgrade waits for its turn, as in etcd: so it can be called off.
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
