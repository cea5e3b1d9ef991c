//! Dispatch of peer requests. Appends, votes and snapshots are handled here; all other requests go
//! to the layer above.

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture, stream::BoxStream};

use super::{
    Incoming,
    message::{AppendReply, Failed, Reply, Request, SnapshotReply},
    transport::{AppendRequests, Arriving, Handler},
};
use crate::membership::{Members, Versions};
use base::{
    proto::etcdserverpb::Member,
    sync::watch,
    types::{ClusterId, MemberId},
};

/// Handles an encoded non-Raft request.
pub(crate) type Call =
    Box<dyn Fn(MemberId, Bytes) -> BoxFuture<'static, Result<Bytes, Failed>> + Send + Sync>;

/// The [`Handler`] of a running member.
pub(crate) struct Answering {
    pub(crate) incoming: Incoming,
    pub(crate) call: Call,
    pub(crate) join: Box<dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    /// The JSON body of `GET /version`.
    pub(crate) version: Box<dyn Fn(Versions) -> String + Send + Sync>,
}

impl Handler for Answering {
    fn answer(&self, from: MemberId, request: Request) -> BoxFuture<'_, Result<Reply, Failed>> {
        async move {
            Ok(match request {
                Request::Append(append) => Reply::Append(self.incoming.append(append).await?),
                Request::Vote(vote) => Reply::Vote(self.incoming.vote(vote).await?),
                Request::Transfer(order) => Reply::Transfer(self.incoming.transfer(order).await?),
                Request::Vacancy(vacancy) => Reply::Vacancy(self.incoming.vacancy(vacancy).await),
                Request::Confirm(confirm) => Reply::Confirm(self.incoming.confirm(confirm).await),
                Request::Call(call) => Reply::Call((self.call)(from, call).await?),
            })
        }
        .boxed()
    }

    fn append_stream(
        &self,
        _: MemberId,
        requests: AppendRequests,
    ) -> BoxStream<'_, Result<AppendReply, Failed>> {
        self.incoming.append_stream(requests)
    }

    fn snapshot(
        &self,
        from: MemberId,
        arriving: Arriving,
    ) -> BoxFuture<'_, Result<SnapshotReply, Failed>> {
        self.incoming.snapshot(from, arriving).boxed()
    }

    fn version(&self) -> String {
        (self.version)(self.members.borrow().versions)
    }

    fn members(&self) -> Vec<Member> {
        self.members.borrow().list()
    }

    fn join(&self, asked: Bytes) -> Option<BoxFuture<'static, Bytes>> {
        Some((self.join)(asked))
    }

    fn started(&self) -> Vec<MemberId> {
        let members = self.members.borrow();
        let rows = members.rows.iter().filter(|row| row.incarnation.is_some());
        rows.map(|row| MemberId(row.member.id)).collect()
    }

    fn former(&self) -> Vec<ClusterId> {
        self.members.borrow().former.clone()
    }
}
