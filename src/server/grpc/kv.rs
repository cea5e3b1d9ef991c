//! The KV service.

mod chunks;
mod outside;
pub(crate) mod parts;
mod read_only;

use std::{sync::Arc, time::Instant};

use futures::FutureExt;
use tonic::{Request, Response, Status, async_trait};
use tracing::Instrument;

use self::{
    chunks::Chunks,
    parts::{Read, Views},
};
use crate::{
    connection::Side,
    grpc::{
        aside::{self, aside},
        consistency::{Asked, Facts, Levels},
        gate::Admission,
        header::Header,
        metrics::Proposals,
        validate, who,
    },
    mvcc,
    node::{
        Credentials, Error, Fresh, Freshness, Passage, Reader, Who, requests::spans, space::cost,
    },
    settings::Settings,
    state_machine::View,
};
use base::{
    proto::etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, kv_server,
    },
    telemetry::METERS,
    types::{RequestKind, Revision},
};

pub(crate) use chunks::Messages;
pub(crate) use read_only::{is_read_only, is_serializable};

#[derive(Clone)]
pub(crate) struct Kv {
    pub(crate) proposals: Proposals,
    pub(crate) reader: Reader,
    pub(crate) passage: Passage,
    pub(crate) credentials: Credentials,
    pub(crate) admission: Admission,
    pub(crate) header: Header,
    pub(crate) levels: Levels,
    pub(crate) settings: Settings,
}

#[async_trait]
impl kv_server::Kv for Kv {
    /// A call from within this server must read at most one key: a long answer gets its keys only
    /// on the way out.
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let asked = self.levels.of(&request, request.get_ref().serializable).await?;
        let (who, range) = (who::of(&request), request.into_inner());
        if !asked.is_local() {
            self.admission.voter_only()?;
        }
        validate::range(&range)?;
        if self.passage.side(&range)? == Side::There {
            // Boxed, as the others: it is large and rare.
            return Box::pin(self.range_there(&who, range)).await;
        }
        let span = spans::of_range("range", &range);
        let read = self.read(&who, range, &asked, parts::read_range).instrument(span);
        let (mut read, facts) = read.await?;
        self.header.fill_read(&mut read.response.header);
        let mut answer = read.answer(|| self.views())?;
        self.levels.tell(&asked, facts, answer.metadata_mut());
        Ok(answer)
    }

    type RangeStreamStream = Messages;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let asked = self.levels.of(&request, request.get_ref().serializable).await?;
        let (who, range) = (who::of(&request), request.into_inner());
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

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (who, put) = (who::of(&request), request.into_inner());
        let cost = cost::put(&put);
        self.proposals.admit(cost).await?;
        validate::put(&put, &self.settings)?;
        self.proposals.check_alarm(cost).await?;
        let caller = self.credentials.caller(&who).await?;
        let mut response = self.proposals.propose(&caller, put).await?;
        self.header.fill(&mut response.header);
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let (who, delete) = (who::of(&request), request.into_inner());
        validate::delete_range(&delete, &self.settings)?;
        let caller = self.credentials.caller(&who).await?;
        let mut response = self.proposals.propose(&caller, delete).await?;
        self.header.fill(&mut response.header);
        Ok(Response::new(response))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        // A transaction that may change something is always evaluated on the newest state.
        let asked = match read_only::is_serializable(request.get_ref()) {
            Some(serializable) => Some(self.levels.of(&request, serializable).await?),
            None => None,
        };
        let (who, txn) = (who::of(&request), request.into_inner());
        let cost = cost::txn(&txn);
        self.proposals.admit(cost).await?;
        validate::txn(&txn, &self.settings)?;
        let Some(asked) = asked else {
            validate::size(&txn, &self.settings)?;
            self.proposals.check_alarm(cost).await?;
            let caller = self.credentials.caller(&who).await?;
            let mut response = self.proposals.propose(&caller, txn).await?;
            self.header.fill(&mut response.header);
            return Ok(aside::answer(response));
        };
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

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let (who, compact) = (who::of(&request), request.into_inner());
        validate::compact(&compact, &self.settings)?;
        let caller = self.credentials.caller(&who).await?;
        let revision = self.proposals.propose(&caller, compact).await?;
        if compact.physical && !self.passage.has_prefix() {
            let floor = Revision::from_wire(compact.revision).unwrap_or(Revision::BEFORE_ALL);
            self.reader.compacted(floor).await?;
        }
        Ok(Response::new(CompactionResponse { header: self.header.at(revision) }))
    }
}

impl Kv {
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

    /// Reads what a range needs from a view.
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
        // This member may have learned of a prefix only now.
        self.passage.check_here(&range)?;
        self.credentials.check(who, &view, |judge| judge.range(&range)).await?;
        let turn = parts::turn(parts::needs_all(&range)).await;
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
        self.credentials.check(who, &view, |judge| judge.txn(&txn)).await?;
        let needs_all = read_only::ranges(&txn).any(parts::needs_all);
        let turn = parts::turn(needs_all).await;
        let read = if read_only::is_short(&txn) {
            parts::read_txn(view, &txn).map_err(|error| Error::from(error).into())
        } else {
            let _wanted = view.keys().snapshot().while_wanted();
            aside(move || {
                let _turn = turn;
                parts::read_txn(view, &txn)
            })
            .await
        };
        read.map(|read| (read, facts))
    }
}

#[cfg(test)]
mod tests;
