//! Executes admitted reads.

use std::{pin::pin, sync::Arc, time::Instant};

use futures::FutureExt;
use tonic::{Request, Response, Status};
use tracing::Instrument;

use super::{
    Kv, RangeStream,
    large_response::{self, OpenView, PagedRead},
    range_stream::Chunks,
    read_memory::{Read, ReadKind},
    read_only,
};
use crate::grpc::{
    RpcResult,
    consistency::{ReadMetadata, ReadRequirement},
    credentials, validate,
};
use crate::memory::CallMemory;
use orrery_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use orrery_requests::{Error, Freshness, PresentedCredentials, ReadView, observe, spans};
use orrery_tables::migration::Side;
use orrery_telemetry::METRICS;
use orrery_types::RequestKind;

impl Kv {
    /// Serves a Range. In-process callers must read at most one key, because a large response gets
    /// its keys only when it is written to the wire.
    pub(super) async fn read_range(
        &self,
        request: Request<RangeRequest>,
    ) -> RpcResult<RangeResponse> {
        let required = self.policy.for_read(&request, request.get_ref().serializable).await?;
        let creds = credentials::extract(&request);
        let memory = CallMemory::of(request.extensions());
        let range = request.into_inner();
        if !required.is_local() {
            self.readiness.require_full_service()?;
        }
        validate::range(&range)?;
        if self.router.side(&range)? == Side::Source {
            // Boxed, here and below, because the future is large and rarely needed.
            return Box::pin(self.source_range(&creds, memory, range)).await;
        }
        let span = spans::for_range("range", &range);
        let read = pin!(self.read(&creds, &memory, range, &required, large_response::read_range));
        let (mut read, meta) = read.instrument(span).await?;
        self.header.fill_read(&mut read.response.header);
        let mut response = read.into_response(|| self.views())?;
        self.policy.set_headers(&required, meta, response.metadata_mut());
        Ok(response)
    }

    pub(super) async fn read_range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> RpcResult<RangeStream> {
        let required = self.policy.for_read(&request, request.get_ref().serializable).await?;
        let creds = credentials::extract(&request);
        let memory = CallMemory::of(request.extensions());
        let range = request.into_inner();
        validate::range_stream(&range)?;
        if self.router.side(&range)? == Side::Source {
            return Box::pin(self.source_range_stream(&creds, memory, range)).await;
        }
        let span = spans::for_range("range_streaming", &range);
        let read = self.read(&creds, &memory, range, &required, Chunks::begin).instrument(span);
        let (chunks, meta) = read.await?;
        let mut header = chunks.header();
        self.header.fill_read(&mut header);
        let messages = chunks.into_stream(header, self.views(), self.settings.max_request_bytes);
        let mut response = Response::new(messages);
        self.policy.set_headers(&required, meta, response.metadata_mut());
        Ok(response)
    }

    /// Serves a transaction without writes.
    pub(super) async fn read_txn(
        &self,
        request: Request<TxnRequest>,
        serializable: bool,
    ) -> RpcResult<TxnResponse> {
        let required = self.policy.for_read(&request, serializable).await?;
        let creds = credentials::extract(&request);
        let memory = CallMemory::of(request.extensions());
        let txn = request.into_inner();
        if self.router.side(&txn)? == Side::Source {
            return Box::pin(self.source_txn(&creds, memory, txn)).await;
        }
        let span = spans::for_read_only_txn(&txn);
        let (mut read, meta) =
            self.observe_txn(&creds, &memory, txn, &required).instrument(span).await?;
        self.header.fill_read(&mut read.response.header);
        let mut response = read.into_response(|| self.views())?;
        self.policy.set_headers(&required, meta, response.metadata_mut());
        Ok(response)
    }

    fn views(&self) -> OpenView {
        let reader = self.reader.clone();
        Arc::new(move || {
            let reader = reader.clone();
            async move { reader.view(Freshness::Any).await }.boxed()
        })
    }

    async fn view(&self, required: &ReadRequirement) -> Result<ReadView, Error> {
        self.router.refresh(required.view(&self.reader).await?, required.freshness).await
    }

    /// Runs `read` on a view that meets `required`, and records the request metrics.
    async fn read<T: Send + 'static>(
        &self,
        creds: &PresentedCredentials,
        memory: &CallMemory,
        range: RangeRequest,
        required: &ReadRequirement,
        read: Read<RangeRequest, T>,
    ) -> Result<(T, ReadMetadata), Status> {
        let read = pin!(self.read_fresh(creds, memory, range, required, read));
        observe(read, record_read(RequestKind::Range, required)).await
    }

    async fn read_fresh<T: Send + 'static>(
        &self,
        creds: &PresentedCredentials,
        memory: &CallMemory,
        range: RangeRequest,
        required: &ReadRequirement,
        read: Read<RangeRequest, T>,
    ) -> Result<(T, ReadMetadata), Status> {
        let ReadView { view, staleness } = self.view(required).await?;
        let meta = ReadMetadata { revision: view.keys().revision(), staleness };
        // Check again: catching up may have revealed a prefix migration.
        self.router.check_local(&range)?;
        self.calls.admission.check(creds, &view, |authz| authz.range(&range)).await?;
        let kind = ReadKind::of(range.range_end.is_empty(), [&range]);
        let start = Instant::now();
        let read = pin!(self.run_read(memory, kind, (view, range), read));
        let read = observe(read, |read| {
            METRICS.keys.ranges.inc();
            METRICS.operations.observe_range(read.is_some_and(Result::is_ok), start.elapsed());
        });
        read.await.map(|read| (read, meta))
    }

    async fn observe_txn(
        &self,
        creds: &PresentedCredentials,
        memory: &CallMemory,
        txn: TxnRequest,
        required: &ReadRequirement,
    ) -> Result<(PagedRead<TxnResponse>, ReadMetadata), Status> {
        let read = pin!(self.read_txn_fresh(creds, memory, txn, required));
        let read = observe(read, record_read(RequestKind::ReadonlyTxn, required)).await;
        let ranges = read.as_ref().map_or(0, |(read, _)| read.response.responses.len() as u64);
        METRICS.keys.ranges.inc_by(ranges);
        read
    }

    async fn read_txn_fresh(
        &self,
        creds: &PresentedCredentials,
        memory: &CallMemory,
        txn: TxnRequest,
        required: &ReadRequirement,
    ) -> Result<(PagedRead<TxnResponse>, ReadMetadata), Status> {
        let ReadView { view, staleness } = self.view(required).await?;
        let meta = ReadMetadata { revision: view.keys().revision(), staleness };
        self.router.check_local(&txn)?;
        self.calls.admission.check(creds, &view, |authz| authz.txn(&txn)).await?;
        let kind = ReadKind::of(read_only::is_short(&txn), read_only::ranges(&txn));
        let read = self.run_read(memory, kind, (view, txn), large_response::read_txn).await;
        read.map(|read| (read, meta))
    }
}

/// Returns a function that records the outcome of a read that starts now.
fn record_read<T>(
    kind: RequestKind,
    required: &ReadRequirement,
) -> impl FnOnce(Option<&Result<T, Status>>) + use<T> {
    let start = Instant::now();
    let level = required.level;
    move |read| {
        let is_ok = read.is_some_and(Result::is_ok);
        METRICS.reads.record(level, is_ok);
        METRICS.operations.observe_request(kind, is_ok, start.elapsed());
    }
}
