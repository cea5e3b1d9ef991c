//! Range responses that are too large to hold in memory. Their keys are read at the client's pace.
//!
//! A gRPC message starts with its length, so a first pass reads all keys to measure them. Its pages
//! are cached while memory is plentiful, and the rest are read again. tonic encodes the
//! response without the deferred keys, and [`splice`] replaces its output with the full message.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
};

use axum::body::Body;
use futures::{
    Stream, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use hyper::body::{Body as HttpBody, Bytes, Frame};
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Response;

use super::read_memory::{ReadMemory, SCAN_BYTES};
use crate::grpc::{RpcResult, offload, status};
use orrery_memory::{Charge, Class};
use orrery_proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, TxnRequest, TxnResponse, range_request::SortTarget,
        response_op::Response as Operation,
    },
    mvccpb::KeyValue,
};
use orrery_state_machine::View;
use orrery_tables::mvcc::{self, Pager};

/// Beyond 1/N of the memory target, even the small ranges of a transaction are deferred.
const TXN_DIVISOR: usize = 512;

/// Memory of a connection's buffers, which a list fills if its client is slow.
pub(super) const BUFFER_BYTES: usize = 256 << 10;

/// Allows one sort by value at a time, because it holds many values in memory.
static VALUE_SORT: Semaphore = Semaphore::const_new(1);

/// Opens a view of the current state. A slow client must not pin an old view, which would keep
/// deleted data on disk.
pub(super) type OpenView =
    Arc<dyn Fn() -> BoxFuture<'static, Result<View, orrery_requests::Error>> + Send + Sync>;

/// A response in which the keys of large ranges are deferred.
pub(super) struct PagedRead<T> {
    pub(super) response: T,
    /// One entry per range. May be empty if nothing is deferred.
    deferred: Vec<Option<PagedKeys>>,
}

/// The keys of a range that exceeds one page.
struct PagedKeys {
    cached: VecDeque<(Bytes, Charge)>,
    /// Cursor at the first uncached page.
    rest: Option<Pager>,
    count: usize,
    /// Encoded size of all keys, and of the largest page.
    bytes: usize,
    page_bytes: usize,
}

enum Part {
    Bytes(Bytes),
    Keys(Box<PagedKeys>),
}

/// Response extension that carries the deferred keys.
#[derive(Clone)]
struct Deferred {
    /// Size of the full message.
    bytes: usize,
    /// The count and size of the deferred keys of each range.
    deferred: Arc<[(usize, usize)]>,
    parts: Arc<Mutex<Option<PartQueue>>>,
}

/// The unsent parts of a message.
struct PartQueue {
    parts: VecDeque<Part>,
    views: OpenView,
}

/// Returns whether `request` sorts a range by value, and so needs a [`sort_permit`].
pub(super) fn sorts_by_value(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Value && !request.range_end.is_empty()
}

pub(super) async fn sort_permit(is_needed: bool) -> Option<SemaphorePermit<'static>> {
    if is_needed { VALUE_SORT.acquire().await.ok() } else { None }
}

pub(super) fn read_range(
    view: &View,
    request: &RangeRequest,
    memory: &mut ReadMemory,
) -> Result<PagedRead<RangeResponse>, mvcc::Error> {
    let (response, deferred) = read(view, request, true, memory)?;
    if let Some(keys) = &deferred {
        memory.hold(sending_bytes(keys.page_bytes))?;
    }
    Ok(PagedRead { response, deferred: deferred.map(Some).into_iter().collect() })
}

pub(super) fn read_txn(
    view: &View,
    request: &TxnRequest,
    memory: &mut ReadMemory,
) -> Result<PagedRead<TxnResponse>, mvcc::Error> {
    let mut deferred = Vec::new();
    let response = view.keys().txn_with(request, &mut |range| {
        // In-process callers read at most two keys, and cannot receive deferred ones.
        let may_hold =
            deferred.len() < 2 || memory.held_bytes() / 2 < orrery_memory::target() / TXN_DIVISOR;
        let (response, keys) = read(view, range, may_hold, memory)?;
        deferred.push(keys);
        Ok(response)
    })?;
    // The ranges are sent one after another.
    if let Some(page_bytes) = deferred.iter().flatten().map(|keys| keys.page_bytes).max() {
        memory.hold(sending_bytes(page_bytes))?;
    }
    Ok(PagedRead { response, deferred })
}

/// Starts a Range, once there is memory to sort its keys.
pub(super) fn pages(
    view: &View,
    request: &RangeRequest,
    memory: &mut ReadMemory,
) -> Result<Pager, mvcc::Error> {
    memory.borrow(view.keys().sort_bytes(request)?)?;
    let pages = view.keys().pages(request)?;
    memory.hold(pages.sorted_bytes())?;
    Ok(pages)
}

/// Reads a range. With `may_hold`, the response is complete if it fits on one page, as a single key
/// always does. Otherwise its keys are returned separately.
fn read(
    view: &View,
    request: &RangeRequest,
    may_hold: bool,
    memory: &mut ReadMemory,
) -> Result<(RangeResponse, Option<PagedKeys>), mvcc::Error> {
    let mut pages = pages(view, request, memory)?;
    let mut start = pages.clone();
    let mut kvs = view.keys().next_page(&mut pages)?;
    if pages.is_done() && (may_hold || kvs.is_empty()) {
        // The keys are held both decoded and encoded.
        memory.hold(2 * kvs.iter().map(mvcc::size_in_memory).sum::<usize>())?;
        return Ok((RangeResponse { kvs, ..pages.summary() }, None));
    }
    memory.make_long()?;
    let mut keys =
        PagedKeys { cached: VecDeque::new(), rest: None, count: 0, bytes: 0, page_bytes: 0 };
    loop {
        keys.add(kvs, start, memory)?;
        if pages.is_done() {
            return Ok((pages.summary(), Some(keys)));
        }
        start = pages.clone();
        kvs = view.keys().next_page(&mut pages)?;
    }
}

/// Returns the memory of a list while it is sent in pages of `page_bytes`.
fn sending_bytes(page_bytes: usize) -> usize {
    BUFFER_BYTES + 2 * page_bytes
}

impl PagedKeys {
    /// Measures the page that starts at `start`, and caches it if memory is plentiful.
    fn add(
        &mut self,
        kvs: Vec<KeyValue>,
        start: Pager,
        memory: &mut ReadMemory,
    ) -> Result<(), mvcc::Error> {
        let page = RangeResponse { kvs, ..RangeResponse::default() };
        let bytes = page.encoded_len();
        self.count += page.kvs.len();
        self.bytes += bytes;
        self.page_bytes = self.page_bytes.max(bytes);
        if bytes > SCAN_BYTES {
            memory.borrow(bytes)?;
        }
        if self.rest.is_none() {
            match memory.share().charge(Class::Cache, bytes) {
                Ok(charge) => self.cached.push_back((page.encode_to_vec().into(), charge)),
                Err(_) => self.rest = Some(start),
            }
        }
        Ok(())
    }

    /// Returns the next encoded page, or `None` at the end.
    async fn next(&mut self, views: &OpenView) -> Result<Option<Bytes>, axum::Error> {
        if let Some((keys, _)) = self.cached.pop_front() {
            return Ok(Some(keys));
        }
        let Some(mut pages) = self.rest.take().filter(|pages| !pages.is_done()) else {
            return Ok(None);
        };
        let view = views().await.map_err(axum::Error::new)?;
        let read = offload::next_page(move || {
            let kvs = view.keys().next_page(&mut pages)?;
            Ok((RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec(), pages))
        });
        let (page, pages) = read.await.map_err(axum::Error::new)?;
        self.rest = Some(pages);
        Ok(Some(page.into()))
    }
}

impl PagedRead<RangeResponse> {
    /// Builds the response. [`splice`] adds the deferred keys later.
    pub(super) fn into_response(
        self,
        views: impl FnOnce() -> OpenView,
    ) -> RpcResult<RangeResponse> {
        let PagedRead { response, mut deferred } = self;
        let Some(keys) = deferred.pop().flatten() else { return Ok(offload::respond(response)) };
        let deferred = Arc::new([(keys.count, keys.bytes)]);
        let parts = range_parts(&response, keys);
        defer(response, deferred, PartQueue { parts: parts.into(), views: views() })
    }
}

impl PagedRead<TxnResponse> {
    /// Builds the response. [`splice`] adds the deferred keys later.
    pub(super) fn into_response(self, views: impl FnOnce() -> OpenView) -> RpcResult<TxnResponse> {
        let PagedRead { response, deferred: all } = self;
        if all.iter().all(Option::is_none) {
            return Ok(offload::respond(response));
        }
        let deferred =
            all.iter().map(|keys| keys.as_ref().map_or((0, 0), |k| (k.count, k.bytes))).collect();
        let TxnResponse { header, succeeded, ref responses } = response;
        let head = TxnResponse { header, succeeded, responses: Vec::new() };
        let mut parts = VecDeque::from([part(&head)]);
        for (operation, keys) in responses.iter().zip(all) {
            match (&operation.response, keys) {
                (Some(Operation::ResponseRange(range)), Some(keys)) => {
                    parts.extend(operation_parts(range, keys));
                }
                (Some(_) | None, _) => {
                    let responses = vec![operation.clone()];
                    parts.push_back(part(&TxnResponse { responses, ..TxnResponse::default() }));
                }
            }
        }
        defer(response, deferred, PartQueue { parts, views: views() })
    }
}

fn defer<T: Message>(
    response: T,
    deferred: Arc<[(usize, usize)]>,
    parts: PartQueue,
) -> RpcResult<T> {
    let bytes: usize = parts.parts.iter().map(Part::bytes).sum();
    if u32::try_from(bytes).is_err() {
        return Err(status::response_too_large(bytes));
    }
    let mut resp = Response::new(response);
    let parts = Arc::new(Mutex::new(Some(parts)));
    resp.extensions_mut().insert(Deferred { bytes, deferred, parts });
    Ok(resp)
}

fn part(message: &impl Message) -> Part {
    Part::Bytes(message.encode_to_vec().into())
}

/// Fields are encoded in field number order, so the keys follow the header.
fn range_parts(response: &RangeResponse, keys: PagedKeys) -> [Part; 3] {
    let RangeResponse { header, more, count, .. } = *response;
    let head = RangeResponse { header, ..RangeResponse::default() };
    let end = RangeResponse { more, count, ..RangeResponse::default() };
    [part(&head), Part::Keys(Box::new(keys)), part(&end)]
}

/// Returns the parts of a range that is nested in a `TxnResponse`.
fn operation_parts(response: &RangeResponse, keys: PagedKeys) -> impl Iterator<Item = Part> {
    /// Tags of `TxnResponse.responses` and `ResponseOp.response_range`, both length-delimited.
    const FIELDS: [u8; 2] = [3 << 3 | 2, 1 << 3 | 2];
    let parts = range_parts(response, keys);
    let range: usize = parts.iter().map(Part::bytes).sum();
    let operation = 1 + prost::length_delimiter_len(range) + range;
    let mut head = Vec::new();
    for (field, length) in FIELDS.into_iter().zip([operation, range]) {
        head.push(field);
        prost::encode_length_delimiter(length, &mut head).expect("a Vec can grow");
    }
    std::iter::once(Part::Bytes(head.into())).chain(parts)
}

impl Part {
    fn bytes(&self) -> usize {
        match self {
            Part::Bytes(bytes) => bytes.len(),
            Part::Keys(keys) => keys.bytes,
        }
    }
}

/// Returns the size of the full message, including deferred keys.
pub(crate) fn encoded_len<T: Message>(resp: &Response<T>) -> usize {
    let ext = resp.extensions().get::<Deferred>();
    ext.map_or_else(|| resp.get_ref().encoded_len(), |ext| ext.bytes)
}

/// Returns the number of deferred keys in the range at index `range`.
pub(crate) fn deferred_keys<T>(resp: &Response<T>, range: usize) -> usize {
    deferred_size(resp, range).0
}

/// Returns the number and encoded size of the deferred keys in the range at index `range`.
pub(crate) fn deferred_size<T>(resp: &Response<T>, range: usize) -> (usize, usize) {
    let ext = resp.extensions().get::<Deferred>();
    ext.and_then(|ext| ext.deferred.get(range)).copied().unwrap_or_default()
}

/// Replaces the body of a response that has deferred keys with the full message.
pub(crate) fn splice(response: axum::response::Response) -> axum::response::Response {
    let Some(ext) = response.extensions().get::<Deferred>() else { return response };
    let length = u32::try_from(ext.bytes).expect("checked in `defer`");
    let parts = ext.parts.lock().unwrap_or_else(PoisonError::into_inner).take();
    let Some(parts) = parts else { return response };
    response.map(|body| {
        let [b0, b1, b2, b3] = length.to_be_bytes();
        let prefix = Frame::data(Bytes::copy_from_slice(&[0, b0, b1, b2, b3]));
        let frames = stream::once(async { Ok(prefix) })
            .chain(stream::try_unfold(parts, PartQueue::next))
            .chain(BodyStream(body).filter(|frame| {
                // Drop the encoder's message, but keep its trailers.
                let is_message = frame.as_ref().is_ok_and(Frame::is_data);
                std::future::ready(!is_message)
            }));
        Body::new(StreamBody(frames.boxed()))
    })
}

impl PartQueue {
    async fn next(mut self) -> Result<Option<(Frame<Bytes>, PartQueue)>, axum::Error> {
        while let Some(part) = self.parts.front_mut() {
            let next = match part {
                Part::Bytes(bytes) => Some(std::mem::take(bytes)).filter(|b| !b.is_empty()),
                Part::Keys(keys) => keys.next(&self.views).await?,
            };
            match next {
                Some(bytes) => return Ok(Some((Frame::data(bytes), self))),
                None => drop(self.parts.pop_front()),
            }
        }
        Ok(None)
    }
}

type FrameOrError = Result<Frame<Bytes>, axum::Error>;

/// Adapts a body to a stream of frames.
struct BodyStream(Body);

impl Stream for BodyStream {
    type Item = FrameOrError;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<FrameOrError>> {
        Pin::new(&mut self.0).poll_frame(cx)
    }
}

/// Adapts a stream of frames to a body.
struct StreamBody(BoxStream<'static, FrameOrError>);

impl HttpBody for StreamBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<FrameOrError>> {
        self.0.poll_next_unpin(cx)
    }
}
