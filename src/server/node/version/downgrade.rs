//! Going back to an earlier version of etcd, as people ask for it.

use tracing::warn;

use crate::{
    membership::{self, Versions},
    node::{
        Error,
        proposal::Proposer,
        read::{Freshness, Reader},
        version::cancel,
    },
    state_machine::Rejection,
};
use base::{
    proto::command::{DowngradeSet, command::Operation},
    types::Version,
};

/// Changes the version that the cluster speaks. Clones share everything.
#[derive(Clone)]
pub struct Downgrades {
    pub(crate) proposer: Proposer,
    pub(crate) reader: Reader,
}

impl Downgrades {
    /// The cluster's version, if it could be changed to this one.
    ///
    /// # Errors
    /// It could not, or no leader could be asked in time.
    pub async fn validate(&self, target: Version) -> Result<Version, Error> {
        let versions = self.versions().await?;
        versions.check_downgrade(target).map_err(rejected)?;
        versions.cluster.ok_or(rejected(membership::Rejection::VersionUnknown))
    }

    /// Has the cluster go back to this version; returns the one that it comes from.
    ///
    /// # Errors
    /// It can't, or the outcome is unknown.
    pub async fn enable(&self, target: Version) -> Result<Version, Error> {
        let from = self.validate(target).await?;
        let target = target.to_string();
        self.proposer.command(Operation::DowngradeSet(DowngradeSet { target })).await?;
        Ok(from)
    }

    /// Calls it off; returns the cluster's version.
    ///
    /// # Errors
    /// No version is decided yet, or the outcome is unknown. That there is nothing to call off is
    /// only logged, as in etcd.
    pub async fn cancel(&self) -> Result<Version, Error> {
        let cluster = self.versions().await?.cluster;
        let cluster = cluster.ok_or(rejected(membership::Rejection::VersionUnknown))?;
        match self.proposer.command(cancel()).await {
            Err(Error::Rejected(Rejection::Cluster(membership::Rejection::NoDowngrade))) => {
                let error = "etcdserver: no inflight downgrade job";
                warn!(error, "failed to cancel downgrade");
                Ok(cluster)
            }
            done => done.map(|_| cluster),
        }
    }

    async fn versions(&self) -> Result<Versions, Error> {
        Ok(self.reader.view(Freshness::Linearizable).await?.members()?.versions)
    }
}

fn rejected(rejection: membership::Rejection) -> Error {
    Error::Rejected(Rejection::Cluster(rejection))
}
