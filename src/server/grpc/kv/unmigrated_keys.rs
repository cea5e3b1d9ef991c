//! Reads of keys that remain in the source cluster when only a prefix is migrated.

use futures::{StreamExt, stream};
use tonic::{Response, Status};

use super::{Kv, Messages};
use crate::{
    grpc::offload,
    node::{Error, Freshness, Who},
    source_client::Answers,
    state_machine::{Denied, Judge},
};
use base::proto::etcdserverpb::{
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};

impl Kv {
    pub(super) async fn range_there(
        &self,
        who: &Who,
        range: RangeRequest,
    ) -> Result<Response<RangeResponse>, Status> {
        self.may(who, |judge| judge.range(&range)).await?;
        let mut response = self.passage.read_there(range).await?;
        self.header.fill(&mut response.header);
        Ok(offload::answer(response))
    }

    pub(super) async fn txn_there(
        &self,
        who: &Who,
        txn: TxnRequest,
    ) -> Result<Response<TxnResponse>, Status> {
        self.may(who, |judge| judge.txn(&txn)).await?;
        let mut response = self.passage.read_there(txn).await?;
        self.header.fill(&mut response.header);
        Ok(offload::answer(response))
    }

    pub(super) async fn range_stream_there(
        &self,
        who: &Who,
        range: RangeRequest,
    ) -> Result<Response<Messages>, Status> {
        self.may(who, |judge| judge.range(&range)).await?;
        let path = "/etcdserverpb.KV/RangeStream";
        let answers = self.passage.stream_there(path, stream::iter([range])).await?;
        let next = async |(mut answers, kv): (Answers<RangeStreamResponse>, Kv)| {
            let Some(mut message) = answers.next().await.map_err(Error::from)? else {
                return Ok(None);
            };
            // Only one of the messages has a header.
            if let Some(range) = message.range_response.as_mut().filter(|it| it.header.is_some()) {
                kv.header.fill(&mut range.header);
            }
            Ok(Some((message, (answers, kv))))
        };
        Ok(Response::new(stream::try_unfold((answers, self.clone()), next).boxed()))
    }

    async fn may(
        &self,
        who: &Who,
        may: impl FnOnce(Judge<'_>) -> Result<(), Denied>,
    ) -> Result<(), Error> {
        self.admission.check(who, &self.reader.view(Freshness::Any).await?, may).await
    }
}
