//! Where only a prefix is moved: requests about other keys go to the source as they are, and come
//! back with its revisions. Leases name no key, so after a cutover each side keeps them for its
//! own.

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

/// How long a read may take at the source; a list may be long.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

impl Passage {
    /// Whether only keys with a prefix are kept here.
    pub(crate) fn has_prefix(&self) -> bool {
        !self.parts().connections.borrow().standby.prefix.is_empty()
    }

    /// Returns once this cluster keeps all keys that it is asked for.
    pub(crate) async fn until_whole(&self) {
        self.until(|now| now.prefix.is_empty()).await;
    }

    /// The side that keeps the keys of a request, by what this member has applied.
    ///
    /// # Errors
    /// It names keys of both.
    pub(crate) fn side(&self, request: &impl NamesKeys) -> Result<Side, Error> {
        request.side(&self.parts().connections.borrow().standby.prefix).map_err(refused)
    }

    /// For what only this cluster's own keys can serve.
    ///
    /// # Errors
    /// The request names others.
    pub(crate) fn check_here(&self, request: &impl NamesKeys) -> Result<(), Error> {
        request.check_here(&self.parts().connections.borrow().standby.prefix).map_err(refused)
    }

    /// Has the source answer a read, which the caller has been found to be allowed.
    ///
    /// # Errors
    /// The source's own, or it can't be reached.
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

    /// The same for a call with several messages.
    ///
    /// # Errors
    /// As [`Passage::read_there`].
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
        // A stream does not log in again by itself.
        link.head().await?;
        Ok(link.stream(path, requests).await?)
    }

    /// Does what is not, or not only, for the side that takes the writes under the prefix. `None`
    /// for all else.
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
            // Its revision is the source's: API servers take it from a key outside the prefix.
            Operation::Compact(_) => {}
            Operation::LeaseGrant(_) => return Ok(None),
            Operation::LeaseRevoke(revoke) => {
                // The lease is revoked at the source and here, or at neither.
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

    /// A lease that was granted here comes to the source with the first key there that needs it.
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

    /// `None` while the source keeps the time of all leases.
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
            // A rollback has come in between, and may have granted it there again.
            (Err(Error::Rejected(Rejection::Connection(Refused::Standby))), _) => Ok(None),
            (here, _) => here.map(Some),
        }
    }

    /// API servers that come here for one kind only still compact through this cluster.
    fn note_forwarded(&self, operation: &Operation) {
        let mut is_needed = false;
        operation.each_range(&mut |key: &Bytes, _| is_needed |= key != COMPACTION_KEY);
        if is_needed {
            *lock(&self.0.forwarded) = Some(Instant::now());
        }
    }

    /// Waits while the source can't be reached.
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
