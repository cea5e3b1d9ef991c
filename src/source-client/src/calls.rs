//! Typed RPCs to the source cluster.

use std::time::Duration;

use futures::{Stream, StreamExt, future::try_join_all, stream};
use prost::Message;
use tonic::Streaming;

use super::{Error, Link};
use orrery_proto::{
    connect::{ClustersListRequest, ClustersResponse},
    etcdserverpb::{
        self as etcd, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
        RangeRequest, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
};

/// Timeout for a stream response that is expected promptly.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Renewals are spread over many streams, because etcd handles each stream sequentially and a
/// follower forwards every renewal to its leader.
const RENEWAL_STREAMS: usize = 32;
const RENEWALS_PER_STREAM_MIN: usize = 64;

/// The request of a unary RPC.
pub trait UnaryRpc: Message + Clone + 'static {
    const PATH: &'static str;
    type Response: Message + Default + 'static;
}

macro_rules! calls {
    ($($path:literal: $request:ident => $response:ident;)*) => {$(
        impl UnaryRpc for etcd::$request {
            const PATH: &'static str = concat!("/etcdserverpb.", $path);
            type Response = etcd::$response;
        }
    )*};
}

calls! {
    "KV/Range": RangeRequest => RangeResponse;
    "KV/Put": PutRequest => PutResponse;
    "KV/DeleteRange": DeleteRangeRequest => DeleteRangeResponse;
    "KV/Txn": TxnRequest => TxnResponse;
    "KV/Compact": CompactionRequest => CompactionResponse;
    "Lease/LeaseGrant": LeaseGrantRequest => LeaseGrantResponse;
    "Lease/LeaseRevoke": LeaseRevokeRequest => LeaseRevokeResponse;
    "Lease/LeaseTimeToLive": LeaseTimeToLiveRequest => LeaseTimeToLiveResponse;
    "Lease/LeaseLeases": LeaseLeasesRequest => LeaseLeasesResponse;
    "Cluster/MemberList": MemberListRequest => MemberListResponse;
    "Maintenance/Status": StatusRequest => StatusResponse;
    "Maintenance/HashKV": HashKvRequest => HashKvResponse;
    "Auth/Authenticate": AuthenticateRequest => AuthenticateResponse;
    "Auth/AuthStatus": AuthStatusRequest => AuthStatusResponse;
    "Auth/AuthEnable": AuthEnableRequest => AuthEnableResponse;
    "Auth/AuthDisable": AuthDisableRequest => AuthDisableResponse;
    "Auth/UserList": AuthUserListRequest => AuthUserListResponse;
    "Auth/UserGet": AuthUserGetRequest => AuthUserGetResponse;
    "Auth/UserAdd": AuthUserAddRequest => AuthUserAddResponse;
    "Auth/UserDelete": AuthUserDeleteRequest => AuthUserDeleteResponse;
    "Auth/UserChangePassword": AuthUserChangePasswordRequest => AuthUserChangePasswordResponse;
    "Auth/UserGrantRole": AuthUserGrantRoleRequest => AuthUserGrantRoleResponse;
    "Auth/UserRevokeRole": AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse;
    "Auth/RoleList": AuthRoleListRequest => AuthRoleListResponse;
    "Auth/RoleGet": AuthRoleGetRequest => AuthRoleGetResponse;
    "Auth/RoleAdd": AuthRoleAddRequest => AuthRoleAddResponse;
    "Auth/RoleDelete": AuthRoleDeleteRequest => AuthRoleDeleteResponse;
    "Auth/RoleGrantPermission": AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse;
    "Auth/RoleRevokePermission": AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse;
}

impl UnaryRpc for ClustersListRequest {
    const PATH: &'static str = "/orrery.Clusters/List";
    type Response = ClustersResponse;
}

/// gRPC path of the Watch RPC.
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The response stream of an RPC to the source.
pub struct ResponseStream<A> {
    link: Link,
    messages: Streaming<A>,
}

/// A watch on the source.
pub struct SourceWatch(ResponseStream<WatchResponse>);

/// Returns a request to watch all keys from `start_revision`; 0 means the next revision.
pub fn watch_all(start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = ("\0".into(), "\0".into());
    WatchCreateRequest { key, range_end, start_revision, fragment: true, ..Default::default() }
}

impl Link {
    /// Returns the source's cluster ID and current revision. On return, this endpoint has applied
    /// every write acknowledged before the call.
    pub async fn head(&self) -> Result<ResponseHeader, Error> {
        Ok(self.call(minimal_read()).await?.header.unwrap_or_default())
    }

    /// Returns the source's compact revision if it is above `revision`, which must not be in the
    /// future.
    pub async fn compact_rev_above(&self, revision: i64) -> Result<Option<i64>, Error> {
        match self.call(RangeRequest { revision, serializable: true, ..minimal_read() }).await {
            Err(error) if error.is_compacted() => {}
            other => return other.map(|_| None),
        }
        // Only a watch response reveals the compact revision.
        let create = WatchCreateRequest { range_end: "".into(), ..watch_all(revision) };
        let mut events = self.watch(create).await?;
        let wait = async {
            loop {
                if let rev @ 1.. = events.next().await?.compact_revision {
                    return Ok(Some(rev));
                }
            }
        };
        self.timeout(RESPONSE_TIMEOUT, wait).await
    }

    pub async fn watch(&self, create: WatchCreateRequest) -> Result<SourceWatch, Error> {
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = stream::iter([create]).chain(stream::pending());
        Ok(SourceWatch(self.stream(WATCH, requests).await?))
    }

    /// Opens a streaming RPC, using the token from the last unary call.
    pub async fn stream<Q, A>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<ResponseStream<A>, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let messages = self.timeout(RESPONSE_TIMEOUT, self.open(path, requests)).await?;
        Ok(ResponseStream { link: self.clone(), messages })
    }

    /// Returns the IDs of all leases known to this endpoint, earliest expiry first.
    pub async fn leases(&self) -> Result<Vec<i64>, Error> {
        let resp = self.call(LeaseLeasesRequest {}).await?;
        Ok(resp.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Renews leases and returns their TTLs in seconds, with 0 for an expired lease.
    pub async fn renew(&self, ids: Vec<i64>) -> Result<Vec<i64>, Error> {
        let per_stream = ids.len().div_ceil(RENEWAL_STREAMS).max(RENEWALS_PER_STREAM_MIN);
        let streams: Vec<_> =
            ids.chunks(per_stream).map(|batch| self.renew_on_stream(batch.to_vec())).collect();
        Ok(try_join_all(streams).await?.concat())
    }

    async fn renew_on_stream(&self, ids: Vec<i64>) -> Result<Vec<i64>, Error> {
        let (count, mut ttls) = (ids.len(), Vec::new());
        let requests = stream::iter(ids).map(|id| LeaseKeepAliveRequest { id });
        let mut responses: ResponseStream<LeaseKeepAliveResponse> =
            self.stream("/etcdserverpb.Lease/LeaseKeepAlive", requests).await?;
        while ttls.len() < count {
            ttls.push(self.timeout(RESPONSE_TIMEOUT, responses.expect_next()).await?.ttl);
        }
        Ok(ttls)
    }
}

impl<A> ResponseStream<A> {
    /// Returns the next response, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<A>, Error> {
        self.messages.message().await.map_err(|status| self.link.on_error(&status))
    }

    /// Like `next`, but treats the end of the stream as an error.
    pub async fn expect_next(&mut self) -> Result<A, Error> {
        self.next().await?.ok_or_else(|| Error::NoResponse("source closed the stream".to_owned()))
    }
}

impl SourceWatch {
    /// Like [`SourceWatch::next`], with a timeout.
    pub async fn expect_next(&mut self) -> Result<WatchResponse, Error> {
        self.0.link.clone().timeout(RESPONSE_TIMEOUT, self.next()).await
    }

    /// Waits indefinitely for the next response. Fails if the watch is cancelled for any reason
    /// other than compaction.
    pub async fn next(&mut self) -> Result<WatchResponse, Error> {
        let response = self.0.expect_next().await?;
        if response.canceled && response.compact_revision == 0 {
            let reason = response.cancel_reason;
            return Err(Error::NoResponse(format!("source cancelled the watch: {reason}")));
        }
        Ok(response)
    }
}

/// Returns the cheapest possible read.
pub(super) fn minimal_read() -> RangeRequest {
    RangeRequest { key: "\0".into(), count_only: true, ..RangeRequest::default() }
}
