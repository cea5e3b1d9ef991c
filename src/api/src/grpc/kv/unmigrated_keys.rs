//! Reads of keys that remain in the source cluster when only a prefix is migrated.

use futures::{StreamExt, stream};
use tonic::Response;

use super::{Kv, RangeStream};
use crate::grpc::{RpcResult, offload};
use orrery_proto::etcdserverpb::{
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use orrery_requests::{Error, Freshness, PresentedCredentials};
use orrery_source_client::ResponseStream;
use orrery_state_machine::{Authorizer, AuthzError};

impl Kv {
    pub(super) async fn source_range(
        &self,
        creds: &PresentedCredentials,
        range: RangeRequest,
    ) -> RpcResult<RangeResponse> {
        self.authorize(creds, |authz| authz.range(&range)).await?;
        let mut response = self.router.migration.forward_read(range).await?;
        self.header.fill(&mut response.header);
        Ok(offload::respond(response))
    }

    pub(super) async fn source_txn(
        &self,
        creds: &PresentedCredentials,
        txn: TxnRequest,
    ) -> RpcResult<TxnResponse> {
        self.authorize(creds, |authz| authz.txn(&txn)).await?;
        let mut response = self.router.migration.forward_read(txn).await?;
        self.header.fill(&mut response.header);
        Ok(offload::respond(response))
    }

    pub(super) async fn source_range_stream(
        &self,
        creds: &PresentedCredentials,
        range: RangeRequest,
    ) -> RpcResult<RangeStream> {
        self.authorize(creds, |authz| authz.range(&range)).await?;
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

    async fn authorize(
        &self,
        creds: &PresentedCredentials,
        check: impl FnOnce(Authorizer<'_>) -> Result<(), AuthzError>,
    ) -> Result<(), Error> {
        self.calls.admission.check(creds, &self.reader.view(Freshness::Any).await?, check).await
    }
}
