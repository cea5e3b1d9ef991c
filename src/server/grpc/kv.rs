//! Executes admitted KV requests.

pub(crate) mod large_response;
mod range_stream;
mod read_only;
mod unmigrated_keys;

use std::{pin::pin, sync::Arc, time::Instant};

use futures::FutureExt;
use tonic::{Request, Response, Status};
use tracing::Instrument;

use self::{
    large_response::{Read, Views},
    range_stream::Chunks,
};
use crate::{
    grpc::{
        consistency::{Asked, Facts, Levels},
        credentials,
        header::Header,
        metrics::Proposals,
        offload::{self, aside},
        readiness::Readiness,
        validate,
    },
    migration::Side,
    mvcc::{self, txn::is_serializable},
    node::{Admission, Error, Fresh, Freshness, Passage, Permit, Reader, Who, spans},
    settings::Settings,
    state_machine::View,
};
use base::{
    proto::etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
    },
    telemetry::METERS,
    types::{RequestKind, Revision},
};

pub(crate) use range_stream::Messages;

#[derive(Clone)]
pub(crate) struct Kv {
    pub(crate) proposals: Proposals,
    pub(crate) reader: Reader,
    pub(crate) passage: Passage,
    pub(crate) admission: Admission,
    pub(crate) readiness: Readiness,
    pub(crate) header: Header,
    pub(crate) levels: Levels,
    pub(crate) settings: Settings,
}

impl Kv {
    /// Serves a Range. In-process callers must read at most one key, because a large response gets
    /// its keys only when it is written to the wire.
    pub(crate) async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let asked = self.levels.of(&request, request.get_ref().serializable).await?;
        let (who, range) = (credentials::of(&request), request.into_inner());
        if !asked.is_local() {
            self.readiness.voter_only()?;
        }
        validate::range(&range)?;
        if self.passage.side(&range)? == Side::There {
            // Boxed, here and below, because the future is large and rarely needed.
            return Box::pin(self.range_there(&who, range)).await;
        }
        let span = spans::of_range("range", &range);
        let read = pin!(self.read(&who, range, &asked, large_response::read_range));
        let (mut read, facts) = read.instrument(span).await?;
        self.header.fill_read(&mut read.response.header);
        let mut answer = read.answer(|| self.views())?;
        self.levels.tell(&asked, facts, answer.metadata_mut());
        Ok(answer)
    }

    pub(crate) async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Messages>, Status> {
        let asked = self.levels.of(&request, request.get_ref().serializable).await?;
        let (who, range) = (credentials::of(&request), request.into_inner());
        validate::range_stream(&range)?;
        if self.passage.side(&range)? == Side::There {
            return Box::pin(self.range_stream_there(&who, range)).await;
        }
        let span = spans::of_range("range_streaming", &range);
        let read = self.read(&who, range, &asked, Chunks::begin).instrument(span);
        let (chunks, facts) = read.await?;
        let mut header = chunks.header();
        self.header.fill_read(&mut header);
        let messages = chunks.messages(header, self.views(), self.settings.max_request_bytes);
        let mut answer = Response::new(messages);
        self.levels.tell(&asked, facts, answer.metadata_mut());
        Ok(answer)
    }

    pub(crate) async fn put(
        &self,
        permit: &Permit,
        request: Request<PutRequest>,
    ) -> Result<Response<PutResponse>, Status> {
        let put = request.into_inner();
        let mut response = self.proposals.propose(permit, put).await?;
        self.header.fill(&mut response.header);
        Ok(Response::new(response))
    }

    pub(crate) async fn delete_range(
        &self,
        permit: &Permit,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let delete = request.into_inner();
        let mut response = self.proposals.propose(permit, delete).await?;
        self.header.fill(&mut response.header);
        Ok(Response::new(response))
    }

    pub(crate) async fn txn(
        &self,
        permit: &Permit,
        request: Request<TxnRequest>,
    ) -> Result<Response<TxnResponse>, Status> {
        // A transaction that may write goes through the log, so consistency levels do not apply.
        let asked = match is_serializable(request.get_ref()) {
            Some(serializable) => Some(self.levels.of(&request, serializable).await?),
            None => None,
        };
        let Some(asked) = asked else {
            let txn = request.into_inner();
            let mut response = self.proposals.propose(permit, txn).await?;
            self.header.fill(&mut response.header);
            return Ok(offload::answer(response));
        };
        let (who, txn) = (credentials::of(&request), request.into_inner());
        if self.passage.side(&txn)? == Side::There {
            return Box::pin(self.txn_there(&who, txn)).await;
        }
        let span = spans::of_reading_txn(&txn);
        let (mut read, facts) = self.read_txn(&who, txn, &asked).instrument(span).await?;
        self.header.fill_read(&mut read.response.header);
        let mut answer = read.answer(|| self.views())?;
        self.levels.tell(&asked, facts, answer.metadata_mut());
        Ok(answer)
    }

    pub(crate) async fn compact(
        &self,
        permit: &Permit,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let compact = request.into_inner();
        let revision = self.proposals.propose(permit, compact).await?;
        if compact.physical && !self.passage.has_prefix() {
            let floor = Revision::from_wire(compact.revision).unwrap_or(Revision::BEFORE_ALL);
            self.reader.compacted(floor).await?;
        }
        Ok(Response::new(CompactionResponse { header: self.header.at(revision) }))
    }

    fn views(&self) -> Views {
        let reader = self.reader.clone();
        Arc::new(move || {
            let reader = reader.clone();
            async move { reader.view(Freshness::Any).await }.boxed()
        })
    }

    async fn view(&self, asked: &Asked) -> Result<Fresh, Error> {
        self.passage.freshen(asked.view(&self.reader).await?, asked.freshness).await
    }

    /// Runs `read` on a view that meets `required`, and records the request metrics.
    async fn read<T: Send + 'static>(
        &self,
        who: &Who,
        range: RangeRequest,
        asked: &Asked,
        read: fn(View, &RangeRequest) -> Result<T, mvcc::Error>,
    ) -> Result<(T, Facts), Status> {
        let begun = Instant::now();
        let read = self.read_fresh(who, range, asked, read).await;
        METERS.reads.done(asked.level, read.is_ok());
        METERS.operations.requested(RequestKind::Range, read.is_ok(), begun.elapsed());
        read
    }

    async fn read_fresh<T: Send + 'static>(
        &self,
        who: &Who,
        range: RangeRequest,
        asked: &Asked,
        read: fn(View, &RangeRequest) -> Result<T, mvcc::Error>,
    ) -> Result<(T, Facts), Status> {
        let Fresh { view, staleness } = self.view(asked).await?;
        let facts = Facts { revision: view.keys().revision(), staleness };
        // Check again: catching up may have revealed a prefix migration.
        self.passage.check_here(&range)?;
        self.admission.check(who, &view, |judge| judge.range(&range)).await?;
        let turn = large_response::turn(large_response::needs_all(&range)).await;
        let begun = Instant::now();
        let read = if range.range_end.is_empty() {
            read(view, &range).map_err(|error| Error::from(error).into())
        } else {
            let _wanted = view.keys().snapshot().while_wanted();
            aside(move || {
                let _turn = turn;
                read(view, &range)
            })
            .await
        };
        METERS.keys.ranges.inc();
        METERS.operations.read(read.is_ok(), begun.elapsed());
        read.map(|read| (read, facts))
    }

    async fn read_txn(
        &self,
        who: &Who,
        txn: TxnRequest,
        asked: &Asked,
    ) -> Result<(Read<TxnResponse>, Facts), Status> {
        let begun = Instant::now();
        let read = self.read_txn_fresh(who, txn, asked).await;
        METERS.reads.done(asked.level, read.is_ok());
        METERS.operations.requested(RequestKind::ReadonlyTxn, read.is_ok(), begun.elapsed());
        let ranges = read.as_ref().map_or(0, |(read, _)| read.response.responses.len() as u64);
        METERS.keys.ranges.inc_by(ranges);
        read
    }

    async fn read_txn_fresh(
        &self,
        who: &Who,
        txn: TxnRequest,
        asked: &Asked,
    ) -> Result<(Read<TxnResponse>, Facts), Status> {
        let Fresh { view, staleness } = self.view(asked).await?;
        let facts = Facts { revision: view.keys().revision(), staleness };
        self.passage.check_here(&txn)?;
        self.admission.check(who, &view, |judge| judge.txn(&txn)).await?;
        let needs_all = read_only::ranges(&txn).any(large_response::needs_all);
        let turn = large_response::turn(needs_all).await;
        let read = if read_only::is_short(&txn) {
            large_response::read_txn(view, &txn).map_err(|error| Error::from(error).into())
        } else {
            let _wanted = view.keys().snapshot().while_wanted();
            aside(move || {
                let _turn = turn;
                large_response::read_txn(view, &txn)
            })
            .await
        };
        read.map(|read| (read, facts))
    }
}

#[cfg(test)]
mod tests;
