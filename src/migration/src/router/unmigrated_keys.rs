//! Requests for unmigrated keys during a prefix migration. They are forwarded to the source
//! unchanged, and their responses carry the source's revisions. Lease requests name no key, so
//! after cutover each side keeps the leases for its own keys.

use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use prost::Message;
use tokio::time::{Instant, sleep};

use super::{MigrationRouter, RETRY, Route, check_follows, lock, rejected, writes};
use crate::sync::leases;
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{
        DeleteRangeRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, TxnRequest,
        request_op::Request,
    },
};
use orrery_requests::{Caller, Error, Freshness};
use orrery_source_client::{Admit, Link, ResponseStream, UnaryRpc};
use orrery_state_machine::{COMPACTION_KEY, Rejection, Reply};
use orrery_tables::migration::{KeyedRequest, Rejection as StandbyError, Side};
use orrery_types::{LeaseId, Revision};

/// Timeout for a read on the source; long enough for a large list.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

impl MigrationRouter {
    pub(super) fn has_prefix(&self) -> bool {
        self.deps().connections.borrow().has_prefix()
    }

    /// Waits until no prefix migration is active, so that all keys are served locally.
    pub async fn wait_no_prefix(&self) {
        self.wait_for(|s| s.prefix.is_empty()).await;
    }

    /// Forwards an already authorized read to the source.
    ///
    /// # Errors
    /// Fails if the source returns an error or is unreachable, or `admit` refuses its response.
    pub async fn forward_read<Q: UnaryRpc>(
        &self,
        read: Q,
        admit: Option<Admit>,
    ) -> Result<Q::Response, Error> {
        let deadline = self.deadline();
        loop {
            let link = self.link(deadline).await?;
            match link.call_admitted(read.clone(), READ_TIMEOUT, admit.clone()).await {
                Err(
                    orrery_source_client::Error::Unsent(_)
                    | orrery_source_client::Error::NoResponse(_),
                ) if Instant::now() < deadline => {}
                resp => return Ok(resp?),
            }
            sleep(RETRY).await;
        }
    }

    /// Returns the keys of a lease that only the source has. The caller must authorize them.
    ///
    /// # Errors
    /// Same as [`MigrationRouter::forward_read`].
    pub fn unmigrated_lease_keys(&self, id: LeaseId) -> BoxFuture<'_, Result<Vec<Bytes>, Error>> {
        let prefix = self.deps().connections.borrow().standby.prefix.clone();
        Box::pin(async move {
            if prefix.is_empty() {
                return Ok(Vec::new());
            }
            let request = LeaseTimeToLiveRequest { id: id.get(), keys: true };
            let mut keys = self.forward_read(request, None).await?.keys;
            // After the cutover, the source's keys under the prefix are out of date.
            keys.retain(|key| !key.starts_with(prefix.as_bytes()));
            Ok(keys)
        })
    }

    /// Forwards an already authorized streaming RPC to the source.
    ///
    /// # Errors
    /// Same as [`MigrationRouter::forward_read`].
    pub async fn forward_stream<Q, A>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<ResponseStream<A>, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let link = self.link(self.deadline()).await?;
        // Refresh the token first, since a stream does not reauthenticate.
        link.head().await?;
        Ok(link.stream(path, requests).await?)
    }

    /// Executes an operation that involves unmigrated keys. Returns `None` if the operation
    /// concerns only the side that accepts writes under the prefix.
    pub(super) async fn write_unmigrated(
        &self,
        caller: &Caller,
        operation: &Operation,
    ) -> Result<Option<(Reply, Revision)>, Error> {
        match operation {
            Operation::Put(_) | Operation::DeleteRange(_) | Operation::Txn(_) => {
                let side = operation.side(&self.deps().connections.borrow().standby.prefix);
                if side.map_err(rejected)? == Side::Local {
                    return Ok(None);
                }
                self.record_forward(operation);
            }
            // The revision is the source's, because API servers read it from a key outside the
            // prefix.
            Operation::Compact(_) => {}
            Operation::LeaseGrant(_) => return Ok(None),
            Operation::LeaseRevoke(revoke) => {
                // Not cancellable: the lease must be revoked on both sides or on neither.
                let this = self.clone();
                let caller = caller.clone();
                let revoke = *revoke;
                let both = async move { this.revoke(&caller, revoke).await };
                return orrery_requests::uncancelled(both).await;
            }
            _ => return Err(rejected(StandbyError::AuthChange)),
        }
        self.forward_write(caller, operation).await.map(Some)
    }

    async fn forward_write(
        &self,
        caller: &Caller,
        operation: &Operation,
    ) -> Result<(Reply, Revision), Error> {
        if self.deps().connections.borrow().standby.read_only {
            return Err(rejected(StandbyError::ReadOnly));
        }
        let view = self.deps().reader.view(Freshness::Any).await?;
        self.deps().auth.check_command(caller, &view, operation)?;
        drop(view);
        let deadline = self.deadline();
        let mut has_granted = false;
        loop {
            let link = self.link(deadline).await?;
            match writes::send(&link, operation.clone()).await {
                Err(Error::Source(orrery_source_client::Error::Unsent(_)))
                    if Instant::now() < deadline =>
                {
                    sleep(RETRY).await;
                }
                Err(Error::Source(error)) if error.is_lease_not_found() && !has_granted => {
                    self.grant_on_source(&link, operation).await?;
                    has_granted = true;
                }
                resp => {
                    let resp = resp?;
                    let revision = Revision::from_wire(resp.header.unwrap_or_default().revision);
                    return Ok((resp.reply, revision.ok_or(Error::Timeout)?));
                }
            }
        }
    }

    /// Grants local leases on the source, when the first unmigrated key needs them.
    async fn grant_on_source(&self, link: &Link, operation: &Operation) -> Result<(), Error> {
        if self.stage().is_following() {
            return Ok(());
        }
        let view = self.deps().reader.view(Freshness::Linearizable).await?;
        let ids = match operation {
            Operation::Put(put) => vec![put.lease],
            Operation::Txn(txn) => leases_of(txn),
            _ => Vec::new(),
        };
        let mut grants = Vec::new();
        for id in ids.into_iter().filter_map(LeaseId::from_wire) {
            grants.extend(view.lease(id)?.map(|lease| (id.get(), lease.ttl_secs)));
        }
        Ok(leases::grant(link, grants).await?)
    }

    /// Revokes a lease on both sides. Returns `None` while the source owns all leases.
    async fn revoke(
        &self,
        caller: &Caller,
        revoke: LeaseRevokeRequest,
    ) -> Result<Option<(Reply, Revision)>, Error> {
        let req = LeaseTimeToLiveRequest { id: revoke.id, keys: true };
        let keys = self.forward_read(req, None).await?.keys;
        let view = self.deps().reader.view(Freshness::Any).await?;
        for key in keys {
            let delete = Operation::DeleteRange(DeleteRangeRequest { key, ..Default::default() });
            self.deps().auth.check_command(caller, &view, &delete)?;
        }
        drop(view);
        if let Route::Source(_) = self.select_route(self.deadline()).await? {
            return Ok(None);
        }
        let operation = Operation::LeaseRevoke(revoke);
        let remote = match self.forward_write(caller, &operation).await {
            Err(Error::Source(error)) if error.is_lease_not_found() => None,
            remote => Some(remote?),
        };
        match (self.deps().proposer.propose(caller, operation).await, remote) {
            (Err(Error::Rejected(Rejection::LeaseNotFound(_))), Some(remote)) => Ok(Some(remote)),
            // A concurrent rollback may have granted the lease on the source again.
            (Err(Error::Rejected(Rejection::Connection(StandbyError::Standby))), _) => Ok(None),
            (local, _) => local.map(Some),
        }
    }

    /// Records a write to an unmigrated key. The compaction key is exempt, because an API server
    /// writes it through this cluster even if it uses it for only one kind.
    fn record_forward(&self, operation: &Operation) {
        let mut is_needed = false;
        operation.visit_ranges(&mut |key: &Bytes, _| is_needed |= key != COMPACTION_KEY);
        if is_needed {
            *lock(&self.0.forwarded_at) = Some(Instant::now());
        }
    }

    /// Returns a link to the source, retrying until `deadline`.
    pub(super) async fn link(&self, deadline: Instant) -> Result<Link, Error> {
        loop {
            check_follows(&self.deps().connections.borrow().standby)?;
            self.check_protected()?;
            match self.source_link().await {
                Err(Error::Source(_)) if Instant::now() + RETRY < deadline => sleep(RETRY).await,
                link => return link,
            }
        }
    }
}

fn leases_of(txn: &TxnRequest) -> Vec<i64> {
    let ids = |request: &Request| match request {
        Request::RequestPut(put) => vec![put.lease],
        Request::RequestTxn(nested) => leases_of(nested),
        Request::RequestRange(_) | Request::RequestDeleteRange(_) => Vec::new(),
    };
    let operations = txn.success.iter().chain(&txn.failure);
    operations.filter_map(|op| op.request.as_ref()).flat_map(ids).collect()
}
