//! Reads of keys that remain in the source cluster when only a prefix is migrated.

use std::sync::{Arc, OnceLock};

use futures::{StreamExt, stream};
use tonic::{Response, Status};

use super::{Kv, RangeStream};
use crate::{
    grpc::{RpcResult, offload, refused},
    memory::CallMemory,
};
use orrery_proto::etcdserverpb::{
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use orrery_requests::{Error, Freshness, PresentedCredentials};
use orrery_source_client::{ResponseStream, UnaryRpc};
use orrery_state_machine::{Authorizer, AuthzError};

/// The memory of a response as a multiple of its size: it is received, decoded and encoded again.
const COPIES: usize = 3;

impl Kv {
    pub(super) async fn source_range(
        &self,
        creds: &PresentedCredentials,
        memory: CallMemory,
        range: RangeRequest,
    ) -> RpcResult<RangeResponse> {
        self.authorize(creds, |authz| authz.range(&range)).await?;
        let mut response = self.read_source(memory, range).await?;
        self.header.fill(&mut response.header);
        Ok(offload::respond(response))
    }

    pub(super) async fn source_txn(
        &self,
        creds: &PresentedCredentials,
        memory: CallMemory,
        txn: TxnRequest,
    ) -> RpcResult<TxnResponse> {
        self.authorize(creds, |authz| authz.txn(&txn)).await?;
        let mut response = self.read_source(memory, txn).await?;
        self.header.fill(&mut response.header);
        Ok(offload::respond(response))
    }

    pub(super) async fn source_range_stream(
        &self,
        creds: &PresentedCredentials,
        memory: CallMemory,
        range: RangeRequest,
    ) -> RpcResult<RangeStream> {
        self.authorize(creds, |authz| authz.range(&range)).await?;
        memory.reserve(COPIES * self.settings.message_bytes_max()).await.map_err(refused)?;
        let path = "/etcdserverpb.KV/RangeStream";
        let upstream = self.router.migration.forward_stream(path, stream::iter([range])).await?;
        let next = async |(mut upstream, kv): (ResponseStream<RangeStreamResponse>, Kv)| {
            let Some(mut message) = upstream.next().await.map_err(Error::from)? else {
                return Ok(None);
            };
            // Only one of the messages has a header.
            if let Some(range) = message.range_response.as_mut().filter(|r| r.header.is_some()) {
                kv.header.fill(&mut range.header);
            }
            Ok(Some((message, (upstream, kv))))
        };
        Ok(Response::new(stream::try_unfold((upstream, self.clone()), next).boxed()))
    }

    /// Reserves memory for the response while it arrives. Waiting for it would also block the other
    /// calls on the connection to the source.
    async fn read_source<Q: UnaryRpc>(
        &self,
        memory: CallMemory,
        read: Q,
    ) -> Result<Q::Response, Status> {
        let refusal = Arc::new(OnceLock::new());
        let first_refusal = refusal.clone();
        let admit = move |bytes| {
            let reserved = memory.try_reserve(COPIES * bytes);
            reserved.map_err(|refusal| first_refusal.set(refusal)).is_ok()
        };
        let response = self.router.migration.forward_read(read, Some(Arc::new(admit))).await;
        response.map_err(|error| refusal.get().map_or_else(|| error.into(), |it| refused(*it)))
    }

    async fn authorize(
        &self,
        creds: &PresentedCredentials,
        check: impl FnOnce(Authorizer<'_>) -> Result<(), AuthzError>,
    ) -> Result<(), Error> {
        self.calls.admission.check(creds, &self.reader.view(Freshness::Any).await?, check).await
    }
}
