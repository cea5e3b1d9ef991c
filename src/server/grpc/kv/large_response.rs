//! Range responses that are too large to hold in memory. Their keys are read at the client's pace.
//!
//! A gRPC message starts with its length, so a first pass reads all keys to measure them. Its pages
//! are cached while the memory budget lasts, and the rest are read again. tonic encodes the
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
use tonic::{Response, Status};

use crate::{
    grpc::{offload, status},
    mvcc::{self, Pages},
    node,
    state_machine::View,
};
use base::proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, TxnRequest, TxnResponse, range_request::SortTarget,
        response_op::Response as Operation,
    },
    mvccpb::KeyValue,
};

/// Total bytes of first-pass pages that may be cached. Enough to read most lists only once, and
/// small compared to a member's other memory use.
pub(super) const KEPT_BYTES_MAX: u32 = 64 << 20;

/// The cache budget. Process-wide, because members in one process share its memory.
pub(super) static ROOM: Semaphore = Semaphore::const_new(KEPT_BYTES_MAX as usize);

/// Allows one sort by value at a time, because it briefly holds all values in memory.
static VALUES: Semaphore = Semaphore::const_new(1);

/// Opens a view of the current state. A slow client must not pin an old view, which would keep
/// deleted data on disk.
pub(super) type Views =
    Arc<dyn Fn() -> BoxFuture<'static, Result<View, node::Error>> + Send + Sync>;

/// A response in which the keys of large ranges are deferred.
pub(super) struct Read<T> {
    pub(super) response: T,
    /// One entry per range. May be empty if nothing is deferred.
    missing: Vec<Option<Keys>>,
}

/// The keys of a range that exceeds one page.
struct Keys {
    kept: VecDeque<(Bytes, SemaphorePermit<'static>)>,
    /// Cursor at the first uncached page.
    rest: Option<Pages>,
    count: usize,
    /// Encoded size of all keys.
    bytes: usize,
}

enum Part {
    Bytes(Bytes),
    Keys(Box<Keys>),
}

/// Response extension that carries the deferred keys.
#[derive(Clone)]
struct Incomplete {
    /// Size of the full message.
    bytes: usize,
    /// The count and size of the deferred keys of each range.
    missing: Arc<[(usize, usize)]>,
    parts: Arc<Mutex<Option<Parts>>>,
}

/// The unsent parts of a message.
struct Parts {
    parts: VecDeque<Part>,
    views: Views,
}

/// Returns whether `request` sorts a range by value, and so needs a [`sort_permit`].
pub(super) fn needs_all(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Value && !request.range_end.is_empty()
}

pub(super) async fn turn(is_needed: bool) -> Option<SemaphorePermit<'static>> {
    if is_needed { VALUES.acquire().await.ok() } else { None }
}

pub(super) fn read_range(
    view: View,
    request: &RangeRequest,
) -> Result<Read<RangeResponse>, mvcc::Error> {
    let (response, missing) = read(&view, request)?;
    Ok(Read { response, missing: missing.map(Some).into_iter().collect() })
}

pub(super) fn read_txn(view: View, request: &TxnRequest) -> Result<Read<TxnResponse>, mvcc::Error> {
    let mut missing = Vec::new();
    let response = view.keys().txn_with(request, &mut |range| {
        let (response, keys) = read(&view, range)?;
        missing.push(keys);
        Ok(response)
    })?;
    Ok(Read { response, missing })
}

/// Reads a range. The response is complete if it fits on one page, as a single key always does.
/// Otherwise its keys are returned separately.
fn read(view: &View, request: &RangeRequest) -> Result<(RangeResponse, Option<Keys>), mvcc::Error> {
    let mut pages = view.keys().pages(request)?;
    let mut begin = pages.clone();
    let mut kvs = view.keys().next_page(&mut pages)?;
    if pages.are_done() {
        return Ok((RangeResponse { kvs, ..pages.end() }, None));
    }
    let mut keys = Keys { kept: VecDeque::new(), rest: None, count: 0, bytes: 0 };
    loop {
        keys.add(kvs, begin);
        if pages.are_done() {
            return Ok((pages.end(), Some(keys)));
        }
        begin = pages.clone();
        kvs = view.keys().next_page(&mut pages)?;
    }
}

impl Keys {
    /// Measures the page that starts at `start`, and caches it if the budget allows.
    fn add(&mut self, kvs: Vec<KeyValue>, begin: Pages) {
        let page = RangeResponse { kvs, ..RangeResponse::default() };
        let bytes = page.encoded_len();
        self.count += page.kvs.len();
        self.bytes += bytes;
        if self.rest.is_some() {
            return;
        }
        let room = u32::try_from(bytes).ok().and_then(|bytes| ROOM.try_acquire_many(bytes).ok());
        match room {
            Some(room) => self.kept.push_back((page.encode_to_vec().into(), room)),
            None => self.rest = Some(begin),
        }
    }

    /// Returns the next encoded page, or `None` at the end.
    async fn next(&mut self, views: &Views) -> Result<Option<Bytes>, axum::Error> {
        if let Some((keys, _)) = self.kept.pop_front() {
            return Ok(Some(keys));
        }
        let Some(mut pages) = self.rest.take().filter(|pages| !pages.are_done()) else {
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

impl Read<RangeResponse> {
    /// Builds the response. [`splice`] adds the deferred keys later.
    pub(super) fn answer(
        self,
        views: impl FnOnce() -> Views,
    ) -> Result<Response<RangeResponse>, Status> {
        let Read { response, mut missing } = self;
        let Some(keys) = missing.pop().flatten() else { return Ok(offload::answer(response)) };
        let (missing, parts) = (Arc::new([(keys.count, keys.bytes)]), range_parts(&response, keys));
        incomplete(response, missing, Parts { parts: parts.into(), views: views() })
    }
}

impl Read<TxnResponse> {
    /// Builds the response. [`splice`] adds the deferred keys later.
    pub(super) fn answer(
        self,
        views: impl FnOnce() -> Views,
    ) -> Result<Response<TxnResponse>, Status> {
        let Read { response, missing: all } = self;
        if all.iter().all(Option::is_none) {
            return Ok(offload::answer(response));
        }
        let missing = all
            .iter()
            .map(|keys| keys.as_ref().map_or((0, 0), |it| (it.count, it.bytes)))
            .collect();
        let TxnResponse { header, succeeded, ref responses } = response;
        let begin = TxnResponse { header, succeeded, responses: Vec::new() };
        let mut parts = VecDeque::from([part(&begin)]);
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
        incomplete(response, missing, Parts { parts, views: views() })
    }
}

fn incomplete<T: Message>(
    response: T,
    missing: Arc<[(usize, usize)]>,
    parts: Parts,
) -> Result<Response<T>, Status> {
    let bytes: usize = parts.parts.iter().map(Part::bytes).sum();
    if u32::try_from(bytes).is_err() {
        return Err(status::answer_too_large(bytes));
    }
    let mut answer = Response::new(response);
    let parts = Arc::new(Mutex::new(Some(parts)));
    answer.extensions_mut().insert(Incomplete { bytes, missing, parts });
    Ok(answer)
}

fn part(message: &impl Message) -> Part {
    Part::Bytes(message.encode_to_vec().into())
}

/// Fields are encoded in field number order, so the keys follow the header.
fn range_parts(response: &RangeResponse, keys: Keys) -> [Part; 3] {
    let RangeResponse { header, more, count, .. } = *response;
    let begin = RangeResponse { header, ..RangeResponse::default() };
    let end = RangeResponse { more, count, ..RangeResponse::default() };
    [part(&begin), Part::Keys(Box::new(keys)), part(&end)]
}

/// Returns the parts of a range that is nested in a `TxnResponse`.
fn operation_parts(response: &RangeResponse, keys: Keys) -> impl Iterator<Item = Part> {
    /// Tags of `TxnResponse.responses` and `ResponseOp.response_range`, both length-delimited.
    const FIELDS: [u8; 2] = [3 << 3 | 2, 1 << 3 | 2];
    let parts = range_parts(response, keys);
    let range: usize = parts.iter().map(Part::bytes).sum();
    let operation = 1 + prost::length_delimiter_len(range) + range;
    let mut begin = Vec::new();
    for (field, length) in FIELDS.into_iter().zip([operation, range]) {
        begin.push(field);
        prost::encode_length_delimiter(length, &mut begin).expect("a Vec can grow");
    }
    std::iter::once(Part::Bytes(begin.into())).chain(parts)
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
pub(crate) fn bytes<T: Message>(answer: &Response<T>) -> usize {
    let incomplete = answer.extensions().get::<Incomplete>();
    incomplete.map_or_else(|| answer.get_ref().encoded_len(), |incomplete| incomplete.bytes)
}

/// Returns the number of deferred keys in the range at index `range`.
pub(crate) fn missing<T>(answer: &Response<T>, range: usize) -> usize {
    missing_with_bytes(answer, range).0
}

/// Returns the number and encoded size of the deferred keys in the range at index `range`.
pub(crate) fn missing_with_bytes<T>(answer: &Response<T>, range: usize) -> (usize, usize) {
    let incomplete = answer.extensions().get::<Incomplete>();
    incomplete.and_then(|incomplete| incomplete.missing.get(range)).copied().unwrap_or_default()
}

/// Replaces the body of a response that has deferred keys with the full message.
pub(crate) fn completed(response: axum::response::Response) -> axum::response::Response {
    let Some(incomplete) = response.extensions().get::<Incomplete>() else { return response };
    let length = u32::try_from(incomplete.bytes).expect("checked in `defer`");
    let parts = incomplete.parts.lock().unwrap_or_else(PoisonError::into_inner).take();
    let Some(parts) = parts else { return response };
    response.map(|body| {
        let [one, two, three, four] = length.to_be_bytes();
        let prefix = Frame::data(Bytes::copy_from_slice(&[0, one, two, three, four]));
        let frames = stream::once(async { Ok(prefix) })
            .chain(stream::try_unfold(parts, Parts::next))
            .chain(Frames(body).filter(|frame| {
                // Drop the encoder's message, but keep its trailers.
                let is_message = frame.as_ref().is_ok_and(Frame::is_data);
                std::future::ready(!is_message)
            }));
        Body::new(Whole(frames.boxed()))
    })
}

impl Parts {
    async fn next(mut self) -> Result<Option<(Frame<Bytes>, Parts)>, axum::Error> {
        while let Some(part) = self.parts.front_mut() {
            let next = match part {
                Part::Bytes(bytes) => Some(std::mem::take(bytes)).filter(|it| !it.is_empty()),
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
struct Frames(Body);

impl Stream for Frames {
    type Item = FrameOrError;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<FrameOrError>> {
        Pin::new(&mut self.0).poll_frame(context)
    }
}

/// Adapts a stream of frames to a body.
struct Whole(BoxStream<'static, FrameOrError>);

impl HttpBody for Whole {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<FrameOrError>> {
        self.0.poll_next_unpin(context)
    }
}
