//! Dispatch of peer requests. Appends, votes and snapshots are handled here; all other requests go
//! to the layer above.

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture, stream::BoxStream};

use super::{
    RaftService,
    message::{AppendReply, RemoteError, Reply, Request, SnapshotReply},
    transport::{AppendRequests, Handler, IncomingSnapshot},
};
use orrery_concurrency::watch;
use orrery_proto::etcdserverpb::Member;
use orrery_tables::membership::{Members, Versions};
use orrery_types::{ClusterId, MemberId};

/// Handles an encoded non-Raft request.
pub(crate) type CallHandler =
    Box<dyn Fn(MemberId, Bytes) -> BoxFuture<'static, Result<Bytes, RemoteError>> + Send + Sync>;

/// The [`Handler`] of a running member.
pub struct RaftHandler {
    pub incoming: RaftService,
    pub call: CallHandler,
    /// The reply to a call that may be delayed.
    pub delayed_reply: Option<Bytes>,
    pub join: Box<dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>,
    pub members: watch::Receiver<Arc<Members>>,
    pub initial_members: Vec<Member>,
    /// Implements [`Handler::forced_history`].
    pub forced_history: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    /// The JSON body of `GET /version`.
    pub version: Box<dyn Fn(Versions) -> String + Send + Sync>,
}

impl Handler for RaftHandler {
    fn handle(
        &self,
        from: MemberId,
        request: Request,
    ) -> BoxFuture<'_, Result<Reply, RemoteError>> {
        async move {
            Ok(match request {
                Request::Append(append) => {
                    Reply::Append(self.incoming.bounded(self.incoming.append(append)).await?)
                }
                Request::Vote(vote) => Reply::Vote(self.incoming.vote(vote).await?),
                Request::Transfer(req) => Reply::Transfer(self.incoming.transfer(req).await?),
                Request::LeaderLost(req) => Reply::LeaderLost(self.incoming.leader_lost(req).await),
                Request::Confirm(confirm) => Reply::Confirm(
                    self.incoming.bounded(self.incoming.confirm(confirm).map(Ok)).await?,
                ),
                Request::Call(call) => Reply::Call((self.call)(from, call).await?),
            })
        }
        .boxed()
    }

    fn can_delay(&self, reply: &Reply) -> bool {
        matches!(reply, Reply::Call(reply) if Some(reply) == self.delayed_reply.as_ref())
    }

    fn append_stream(
        &self,
        _: MemberId,
        requests: AppendRequests,
    ) -> BoxStream<'_, Result<AppendReply, RemoteError>> {
        self.incoming.append_stream(requests)
    }

    fn snapshot(
        &self,
        from: MemberId,
        transfer: IncomingSnapshot,
    ) -> BoxFuture<'_, Result<SnapshotReply, RemoteError>> {
        self.incoming.snapshot(from, transfer).boxed()
    }

    fn version(&self) -> String {
        (self.version)(self.members.borrow().versions)
    }

    fn members(&self) -> Vec<Member> {
        self.members.borrow().list()
    }

    fn initial_members(&self) -> Vec<Member> {
        self.initial_members.clone()
    }

    fn join(&self, request: Bytes) -> Option<BoxFuture<'static, Bytes>> {
        Some((self.join)(request))
    }

    fn started(&self) -> Vec<MemberId> {
        let members = self.members.borrow();
        let rows = members.rows.iter().filter(|row| row.incarnation.is_some());
        rows.map(|row| MemberId(row.member.id)).collect()
    }

    fn former_ids(&self) -> Vec<ClusterId> {
        self.members.borrow().former_ids.clone()
    }

    fn forced_history(&self) -> Option<u64> {
        (self.forced_history)()
    }
}
