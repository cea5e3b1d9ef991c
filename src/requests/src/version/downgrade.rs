//! Cluster version downgrades (etcd's `Downgrade` RPC).

use tracing::warn;

use crate::{
    Error,
    proposal::Proposer,
    read::{Freshness, Reader},
    version::cancel_downgrade,
};
use orrery_proto::command::{DowngradeSet, command::Operation};
use orrery_state_machine::Rejection;
use orrery_tables::membership::{self, Versions};
use orrery_types::Version;

/// Validates, enables and cancels downgrades. Cheap to clone.
#[derive(Clone)]
pub struct Downgrades {
    pub proposer: Proposer,
    pub reader: Reader,
}

impl Downgrades {
    /// Checks that the cluster can be downgraded to `target`, and returns its current version.
    ///
    /// # Errors
    /// Fails if the downgrade is not allowed or no leader responds in time.
    pub async fn validate(&self, target: Version) -> Result<Version, Error> {
        let versions = self.versions().await?;
        versions.check_downgrade(target).map_err(rejected)?;
        versions.cluster.ok_or(rejected(membership::Rejection::VersionUnknown))
    }

    /// Starts a downgrade to `target`, and returns the version before the downgrade.
    ///
    /// # Errors
    /// Fails if the downgrade is not allowed or its outcome is unknown.
    pub async fn enable(&self, target: Version) -> Result<Version, Error> {
        let from = self.validate(target).await?;
        let target = target.to_string();
        self.proposer.command(Operation::DowngradeSet(DowngradeSet { target })).await?;
        Ok(from)
    }

    /// Cancels the downgrade and returns the cluster version.
    ///
    /// # Errors
    /// Fails if the cluster version is undecided or the outcome is unknown. As in etcd, having no
    /// downgrade to cancel is only logged.
    pub async fn cancel(&self) -> Result<Version, Error> {
        let cluster = self.versions().await?.cluster;
        let cluster = cluster.ok_or(rejected(membership::Rejection::VersionUnknown))?;
        match self.proposer.command(cancel_downgrade()).await {
            Err(Error::Rejected(Rejection::Cluster(membership::Rejection::NoDowngrade))) => {
                let error = "etcdserver: no inflight downgrade job";
                warn!(error, "failed to cancel downgrade");
                Ok(cluster)
            }
            result => result.map(|_| cluster),
        }
    }

    async fn versions(&self) -> Result<Versions, Error> {
        Ok(self.reader.view(Freshness::Linearizable).await?.members()?.versions)
    }
}

fn rejected(rejection: membership::Rejection) -> Error {
    Error::Rejected(Rejection::Cluster(rejection))
}
