//! The step after admission: hands a client's request to the local subsystems or, during a
//! migration, to the [`MigrationRouter`].

use std::{pin::pin, sync::Arc};

use crate::Permit;
use orrery_concurrency::watch;
use orrery_migration::MigrationRouter;
use orrery_proto::{connect::Stage, etcdserverpb::CompactionRequest};
use orrery_requests::{
    Error, Freshness, Leases, Operation, Proposer, ReadView, TimeToLive, observe,
};
use orrery_state_machine::{Rejection, View};
use orrery_tables::migration::{self, Connections, KeyedRequest, Side};
use orrery_telemetry::METRICS;
use orrery_types::LeaseId;

/// Routes admitted requests by the locally applied stage of migration. Cheap to clone.
#[derive(Clone)]
pub struct RequestRouter {
    pub(crate) proposer: Proposer,
    pub(crate) leases: Leases,
    pub(crate) connections: watch::Receiver<Arc<Connections>>,
    /// For what concerns only a migration, such as reads of unmigrated keys.
    pub migration: MigrationRouter,
}

impl RequestRouter {
    /// Executes a client's write.
    ///
    /// # Errors
    /// See [`Proposer::propose`].
    pub async fn propose<O: Operation>(
        &self,
        permit: &Permit,
        operation: O,
    ) -> Result<O::Reply, Error> {
        let proposal = pin!(async {
            match self.active_migration() {
                None => self.proposer.propose(permit.caller(), operation).await,
                Some(migration) => migration.propose(permit.caller(), operation).await,
            }
        });
        METRICS.raft.proposals_pending.inc();
        let record = |outcome: Option<&Result<O::Reply, Error>>| {
            METRICS.raft.proposals_pending.dec();
            if has_failed(outcome) {
                METRICS.raft.proposals_failed.inc();
            }
        };
        observe(proposal, record).await
    }

    /// Compacts the local history, and never that of a migration's source.
    pub(crate) async fn compact_local(&self, revision: i64) -> Result<(), Error> {
        if let Some(migration) = self.active_migration() {
            migration.wait_compactable(&CompactionRequest { revision, physical: false }).await;
        }
        self.proposer.compact(revision).await
    }

    /// Checks that there is data to serve.
    ///
    /// # Errors
    /// See [`MigrationRouter::check_readable`].
    pub fn check_readable(&self) -> Result<(), Error> {
        self.active_migration().map_or(Ok(()), MigrationRouter::check_readable)
    }

    /// Takes a view that meets `freshness` locally. On a standby, it must meet that at the source.
    ///
    /// # Errors
    /// See [`MigrationRouter::refresh`].
    pub async fn refresh(&self, read: ReadView, freshness: Freshness) -> Result<ReadView, Error> {
        match self.active_migration() {
            None => Ok(read),
            Some(migration) => migration.refresh(read, freshness).await,
        }
    }

    /// Renews a lease.
    ///
    /// # Errors
    /// See [`Leases::keep_alive`].
    pub async fn keep_alive(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        match self.active_migration() {
            None => self.leases.keep_alive(id).await,
            Some(migration) => migration.keep_alive(id).await,
        }
    }

    /// Returns the remaining time of a lease.
    ///
    /// # Errors
    /// See [`Leases::time_to_live`].
    pub async fn time_to_live(&self, id: LeaseId) -> Result<Option<TimeToLive>, Error> {
        match self.active_migration() {
            None => self.leases.time_to_live(id).await,
            Some(migration) => migration.time_to_live(id).await,
        }
    }

    /// Lists the leases.
    ///
    /// # Errors
    /// See [`Leases::list`].
    pub async fn leases(&self) -> Result<(View, Vec<LeaseId>), Error> {
        match self.active_migration() {
            None => self.leases.list().await,
            Some(migration) => migration.leases().await,
        }
    }

    /// Returns whether only a prefix is being migrated, so that the source owns the other keys.
    pub fn has_prefix(&self) -> bool {
        self.connections.borrow().has_prefix()
    }

    /// Returns the cluster that owns the keys of `request`.
    ///
    /// # Errors
    /// Fails if the request has keys of both.
    pub fn side(&self, request: &impl KeyedRequest) -> Result<Side, Error> {
        request.side(&self.connections.borrow().standby.prefix).map_err(rejected)
    }

    /// Checks a request that can only be served from local keys.
    ///
    /// # Errors
    /// Fails if the request includes unmigrated keys.
    pub fn check_local(&self, request: &impl KeyedRequest) -> Result<(), Error> {
        request.check_local(&self.connections.borrow().standby.prefix).map_err(rejected)
    }

    #[inline]
    pub(crate) fn stage(&self) -> Stage {
        self.connections.borrow().standby.stage()
    }

    #[inline]
    fn active_migration(&self) -> Option<&MigrationRouter> {
        self.stage().is_migrating().then_some(&self.migration)
    }
}

fn rejected(reason: migration::Rejection) -> Error {
    Error::Rejected(Rejection::Connection(reason))
}

/// Returns whether a proposal counts as failed. It has no `outcome` if its call was cancelled.
fn has_failed<T>(outcome: Option<&Result<T, Error>>) -> bool {
    match outcome {
        // A rejection is a definite outcome, and a redirected write was not proposed.
        Some(Ok(_) | Err(Error::Redirected | Error::Rejected(_))) => false,
        Some(Err(Error::Source(orrery_source_client::Error::Rejected { .. }))) => false,
        Some(Err(_)) | None => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposal_without_a_definite_outcome_has_failed() {
        let outcomes =
            [Some(Ok(())), Some(Err(Error::Redirected)), Some(Err(Error::Timeout)), None];
        assert_eq!(outcomes.map(|it| has_failed(it.as_ref())), [false, false, true, true]);
    }
}
