//! Requests for unmigrated keys during a prefix migration. They are forwarded to the source
//! unchanged, and their responses carry the source's revisions. Lease requests name no key, so
//! after cutover each side keeps the leases for its own keys.

use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use prost::Message;
use tokio::time::{Instant, sleep};

use super::{Passage, RETRY, Way, check_follows, lock, refused, writes};
use crate::{
    migration::{NamesKeys, Rejection as Refused, Side},
    node::{Caller, Error, Freshness, migration::sync::leases},
    source_client::{self, Answers, Call, Link},
    state_machine::{COMPACTION_KEY, Rejection, Reply},
};
use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::{
            DeleteRangeRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, TxnRequest,
            request_op::Request,
        },
    },
    types::{LeaseId, Revision},
};

/// Timeout for a read on the source; long enough for a large list.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

impl Passage {
    /// Returns whether only a prefix is being migrated.
    pub(crate) fn has_prefix(&self) -> bool {
        !self.parts().connections.borrow().standby.prefix.is_empty()
    }

    /// Waits until no prefix migration is active, so that all keys are served locally.
    pub(crate) async fn until_whole(&self) {
        self.until(|now| now.prefix.is_empty()).await;
    }

    /// Returns the side that owns the keys of `request`, according to the locally applied state.
    ///
    /// # Errors
    /// Fails if the request spans both sides.
    pub(crate) fn side(&self, request: &impl NamesKeys) -> Result<Side, Error> {
        request.side(&self.parts().connections.borrow().standby.prefix).map_err(refused)
    }

    /// Checks a request that can only be served from local keys.
    ///
    /// # Errors
    /// Fails if the request includes unmigrated keys.
    pub(crate) fn check_here(&self, request: &impl NamesKeys) -> Result<(), Error> {
        request.check_here(&self.parts().connections.borrow().standby.prefix).map_err(refused)
    }

    /// Forwards an already authorized read to the source.
    ///
    /// # Errors
    /// Fails if the source returns an error or is unreachable.
    pub(crate) async fn read_there<Q: Call>(&self, read: Q) -> Result<Q::Answer, Error> {
        let deadline = self.deadline();
        loop {
            match self.link(deadline).await?.call_within(read.clone(), READ_TIMEOUT).await {
                Err(source_client::Error::Unsent(_) | source_client::Error::Lost(_))
                    if Instant::now() < deadline => {}
                answer => return Ok(answer?),
            }
            sleep(RETRY).await;
        }
    }

    /// Forwards an already authorized streaming RPC to the source.
    ///
    /// # Errors
    /// Same as [`RequestRouter::forward_read`].
    pub(crate) async fn stream_there<Q, A>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Answers<A>, Error>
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
    pub(super) async fn write_outside(
        &self,
        caller: &Caller,
        operation: &Operation,
    ) -> Result<Option<(Reply, Revision)>, Error> {
        match operation {
            Operation::Put(_) | Operation::DeleteRange(_) | Operation::Txn(_) => {
                if self.side(operation)? == Side::Here {
                    return Ok(None);
                }
                self.note_forwarded(operation);
            }
            // The revision is the source's, because API servers read it from a key outside the
            // prefix.
            Operation::Compact(_) => {}
            Operation::LeaseGrant(_) => return Ok(None),
            Operation::LeaseRevoke(revoke) => {
                // Not cancellable: the lease must be revoked on both sides or on neither.
                let (own, caller, revoke) = (self.clone(), caller.clone(), *revoke);
                let both = async move { own.revoke(&caller, revoke).await };
                return crate::node::uncancelled(both).await;
            }
            _ => return Err(refused(Refused::Users)),
        }
        self.write_there(caller, operation).await.map(Some)
    }

    async fn write_there(
        &self,
        caller: &Caller,
        operation: &Operation,
    ) -> Result<(Reply, Revision), Error> {
        if self.parts().connections.borrow().standby.read_only {
            return Err(refused(Refused::ReadOnly));
        }
        let view = self.parts().reader.view(Freshness::Any).await?;
        self.parts().credentials.check_command(caller, &view, operation)?;
        drop(view);
        let (deadline, mut has_granted) = (self.deadline(), false);
        loop {
            let link = self.link(deadline).await?;
            match writes::send(&link, operation.clone()).await {
                Err(Error::Source(source_client::Error::Unsent(_)))
                    if Instant::now() < deadline =>
                {
                    sleep(RETRY).await;
                }
                Err(Error::Source(error)) if error.lacks_lease() && !has_granted => {
                    self.grant_there(&link, operation).await?;
                    has_granted = true;
                }
                answered => {
                    let answered = answered?;
                    let revision =
                        Revision::from_wire(answered.header.unwrap_or_default().revision);
                    return Ok((answered.reply, revision.ok_or(Error::Timeout)?));
                }
            }
        }
    }

    /// Grants local leases on the source, when the first unmigrated key needs them.
    async fn grant_there(&self, link: &Link, operation: &Operation) -> Result<(), Error> {
        if self.stage().follows() {
            return Ok(());
        }
        let view = self.parts().reader.view(Freshness::Linearizable).await?;
        let named = match operation {
            Operation::Put(put) => vec![put.lease],
            Operation::Txn(txn) => leases_of(txn),
            _ => Vec::new(),
        };
        let mut known = Vec::new();
        for id in named.into_iter().filter_map(LeaseId::from_wire) {
            known.extend(view.lease(id)?.map(|lease| (id.get(), lease.ttl_secs)));
        }
        Ok(leases::grant(link, known).await?)
    }

    /// Revokes a lease on both sides. Returns `None` while the source owns all leases.
    async fn revoke(
        &self,
        caller: &Caller,
        revoke: LeaseRevokeRequest,
    ) -> Result<Option<(Reply, Revision)>, Error> {
        let asked = LeaseTimeToLiveRequest { id: revoke.id, keys: true };
        let keys = self.read_there(asked).await?.keys;
        let view = self.parts().reader.view(Freshness::Any).await?;
        for key in keys {
            let delete = Operation::DeleteRange(DeleteRangeRequest { key, ..Default::default() });
            self.parts().credentials.check_command(caller, &view, &delete)?;
        }
        drop(view);
        if let Way::There(_) = self.way(self.deadline()).await? {
            return Ok(None);
        }
        let operation = Operation::LeaseRevoke(revoke);
        let there = match self.write_there(caller, &operation).await {
            Err(Error::Source(error)) if error.lacks_lease() => None,
            there => Some(there?),
        };
        match (self.parts().proposer.propose(caller, operation).await, there) {
            (Err(Error::Rejected(Rejection::LeaseNotFound(_))), Some(there)) => Ok(Some(there)),
            // A concurrent rollback may have granted the lease on the source again.
            (Err(Error::Rejected(Rejection::Connection(Refused::Standby))), _) => Ok(None),
            (here, _) => here.map(Some),
        }
    }

    /// Records a write to an unmigrated key. The compaction key is exempt, because an API server
    /// writes it through this cluster even if it uses it for only one kind.
    fn note_forwarded(&self, operation: &Operation) {
        let mut is_needed = false;
        operation.each_range(&mut |key: &Bytes, _| is_needed |= key != COMPACTION_KEY);
        if is_needed {
            *lock(&self.0.forwarded) = Some(Instant::now());
        }
    }

    /// Returns a link to the source, retrying until `deadline`.
    pub(super) async fn link(&self, deadline: Instant) -> Result<Link, Error> {
        loop {
            check_follows(&self.parts().connections.borrow().standby)?;
            match self.source_link().await {
                Err(Error::Source(_)) if Instant::now() + RETRY < deadline => sleep(RETRY).await,
                link => return link,
            }
        }
    }
}

fn leases_of(txn: &TxnRequest) -> Vec<i64> {
    let named = |request: &Request| match request {
        Request::RequestPut(put) => vec![put.lease],
        Request::RequestTxn(nested) => leases_of(nested),
        Request::RequestRange(_) | Request::RequestDeleteRange(_) => Vec::new(),
    };
    let operations = txn.success.iter().chain(&txn.failure);
    operations.filter_map(|it| it.request.as_ref()).flat_map(named).collect()
}
