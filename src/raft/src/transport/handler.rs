//! The interfaces through which the transport admits peers and dispatches their requests.

use bytes::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use tokio::sync::oneshot;
use tokio_stream::wrappers::ReceiverStream;

use super::{Refusal, SnapshotError};
use crate::message::{
    AppendReply, AppendRequest, RemoteError, Reply, Request, SnapshotProgress, SnapshotReply,
    SnapshotStart,
};
use orrery_proto::etcdserverpb::Member;
use orrery_types::{ClusterId, MemberId};

/// Decides which peers may connect.
pub trait PeerFilter: Send + Sync {
    /// Checks a peer's identity, on both incoming and outgoing connections. A member whose
    /// incarnation differs from the recorded one has lost its data and must not rejoin under its
    /// old id.
    fn admit(&self, member: MemberId, incarnation: u64) -> Result<(), Refusal>;

    /// Returns whether the cluster had this id before a forced recovery.
    fn is_former(&self, _cluster: ClusterId) -> bool {
        false
    }

    /// Reports that `peer`, which has this `incarnation`, rejected this member. Called on every
    /// dial, about once per second.
    fn on_refused(&self, peer: MemberId, incarnation: u64, refusal: &Refusal);
}

/// The requests of one append stream, in order.
pub type AppendRequests = ReceiverStream<AppendRequest>;

/// The chunks of one snapshot. It is complete when the stream ends without an error.
pub type SnapshotChunks = ReceiverStream<Result<Bytes, SnapshotError>>;

/// An incoming snapshot transfer.
pub struct IncomingSnapshot {
    pub start: SnapshotStart,
    /// The sender's snapshot id; 0 if the sender does not request the progress.
    pub id: u64,
    /// Reports the progress of an earlier attempt. The sender waits for it before the first chunk.
    pub progress: oneshot::Sender<SnapshotProgress>,
    pub chunks: SnapshotChunks,
}

/// Handles peer requests. A returned future is dropped when its connection closes.
pub trait Handler: Send + Sync + 'static {
    /// Handles a request on the control lane. A unary append is a heartbeat. The future runs in
    /// the connection's task, so it must move long work to another task.
    fn handle(&self, from: MemberId, request: Request)
    -> BoxFuture<'_, Result<Reply, RemoteError>>;

    /// Returns whether the peer does nothing with this reply, so that it can share a later write.
    fn can_delay(&self, _reply: &Reply) -> bool {
        false
    }

    /// Yields one reply per request, in order. The stream ends after a conflict or a higher vote.
    fn append_stream(
        &self,
        from: MemberId,
        requests: AppendRequests,
    ) -> BoxStream<'_, Result<AppendReply, RemoteError>>;

    fn snapshot(
        &self,
        from: MemberId,
        transfer: IncomingSnapshot,
    ) -> BoxFuture<'_, Result<SnapshotReply, RemoteError>>;

    /// Returns the JSON body of `GET /version`.
    fn version(&self) -> String;

    /// Returns the members for `GET /members`.
    fn members(&self) -> Vec<Member>;

    /// Returns the members that this member bootstraps its cluster with, if any.
    fn initial_members(&self) -> Vec<Member> {
        Vec::new()
    }

    /// Handles a join request. Returns `None` if joining is not supported.
    fn join(&self, _request: Bytes) -> Option<BoxFuture<'static, Bytes>> {
        None
    }

    /// Returns the members that have started at least once.
    fn started(&self) -> Vec<MemberId> {
        Vec::new()
    }

    /// Returns the cluster's ids from before forced recoveries.
    fn former_ids(&self) -> Vec<ClusterId> {
        Vec::new()
    }

    /// Returns the ID of the cluster's history, if a forced start has begun it.
    fn forced_history(&self) -> Option<u64> {
        None
    }
}
