//! What connections ask of the layer above: which members to let in, and what to answer.

use bytes::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use tokio::sync::oneshot;
use tokio_stream::wrappers::ReceiverStream;

use super::{Refusal, SnapshotError};
use crate::raft::message::{
    AppendReply, AppendRequest, Failed, Reply, Request, SnapshotHeld, SnapshotReply, SnapshotStart,
};
use base::{
    proto::etcdserverpb::Member,
    types::{ClusterId, MemberId},
};

/// Judges other members.
pub trait Gate: Send + Sync {
    /// Whether the member may talk to this one, and whether what answers under its id is it. If its
    /// incarnation is not the recorded one, it has lost its data and must not come back under its
    /// id.
    fn admit(&self, member: MemberId, incarnation: u64) -> Result<(), Refusal>;

    /// Whether the cluster had this id before it was recovered by force.
    fn is_former(&self, _cluster: ClusterId) -> bool {
        false
    }

    /// The member `by` does not let this one in. Called at every dial, about once a second.
    fn refused(&self, by: MemberId, refusal: &Refusal);
}

/// The requests of one append stream, in order.
pub type AppendRequests = ReceiverStream<AppendRequest>;

/// The chunks of one snapshot. It is complete when the stream ends without an error.
pub type SnapshotChunks = ReceiverStream<Result<Bytes, SnapshotError>>;

/// A snapshot that this member is sent.
pub struct Arriving {
    pub start: SnapshotStart,
    /// The sender's name for it; 0 if the sender does not ask what is held of it.
    pub name: u64,
    /// Takes what is held of it since an earlier attempt, before the first chunk is sent.
    pub held: oneshot::Sender<SnapshotHeld>,
    pub chunks: SnapshotChunks,
}

/// Answers what other members ask. A future is dropped when the connection ends.
pub trait Handler: Send + Sync + 'static {
    /// What came over the urgent lane. A single append is a heartbeat.
    fn answer(&self, from: MemberId, request: Request) -> BoxFuture<'_, Result<Reply, Failed>>;

    /// One reply for each request, in order. The stream ends after a conflict or a higher vote.
    fn append_stream(
        &self,
        from: MemberId,
        requests: AppendRequests,
    ) -> BoxStream<'_, Result<AppendReply, Failed>>;

    fn snapshot(
        &self,
        from: MemberId,
        arriving: Arriving,
    ) -> BoxFuture<'_, Result<SnapshotReply, Failed>>;

    /// The JSON body of `GET /version`.
    fn version(&self) -> String;

    /// For `GET /members`.
    fn members(&self) -> Vec<Member>;

    /// Answers somebody who asks to join; `None` where nobody can.
    fn join(&self, _asked: Bytes) -> Option<BoxFuture<'static, Bytes>> {
        None
    }

    /// The members that have run.
    fn started(&self) -> Vec<MemberId> {
        Vec::new()
    }

    /// The ids that the cluster had before it was recovered by force.
    fn former(&self) -> Vec<ClusterId> {
        Vec::new()
    }
}
