//! A fast path for high-volume KV RPCs. It bypasses the router, its layers and tonic's buffers, but
//! calls the same service and updates the same metrics.
//!
//! It accepts only requests that have fully arrived and pass every check of the [`Interceptor`].
//! All others fall back to the router unchanged, so rejections are implemented only there.

use std::{
    collections::VecDeque,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, Waker},
};

use axum::{BoxError, body::Body, extract::Request, response::Response};
use bytes::BufMut;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, header::CONTENT_TYPE, request::Parts};
use hyper::body::{Body as HttpBody, Bytes, Frame};
use prost::Message;
use tonic::{Status, metadata::MetadataMap};

use super::{
    Interceptor, compression::Encoding, frames::PREFIX, operations, or_abort, response::Call,
};
use crate::{
    grpc::{ListenerDefault, RpcResult, method, redirect::RedirectScope, status},
    memory::CallMemory,
};
use orrery_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    TxnRequest, TxnResponse, kv_server::Kv,
};

/// Maximum request size. Above it, the router's overhead is small compared to copying.
const BYTES_MAX: usize = 64 << 10;

type Reply<'a, A> = BoxFuture<'a, RpcResult<A>>;

/// The methods of [`Kv`] that have a fast path, in a form that allows a trait object.
trait Service: Send + Sync {
    fn range(&self, req: tonic::Request<RangeRequest>) -> Reply<'_, RangeResponse>;
    fn put(&self, req: tonic::Request<PutRequest>) -> Reply<'_, PutResponse>;
    fn delete_range(
        &self,
        req: tonic::Request<DeleteRangeRequest>,
    ) -> Reply<'_, DeleteRangeResponse>;
    fn txn(&self, req: tonic::Request<TxnRequest>) -> Reply<'_, TxnResponse>;
}

impl<T: Kv> Service for T {
    fn range(&self, req: tonic::Request<RangeRequest>) -> Reply<'_, RangeResponse> {
        Box::pin(Kv::range(self, req))
    }

    fn put(&self, req: tonic::Request<PutRequest>) -> Reply<'_, PutResponse> {
        Box::pin(Kv::put(self, req))
    }

    fn delete_range(
        &self,
        req: tonic::Request<DeleteRangeRequest>,
    ) -> Reply<'_, DeleteRangeResponse> {
        Box::pin(Kv::delete_range(self, req))
    }

    fn txn(&self, req: tonic::Request<TxnRequest>) -> Reply<'_, TxnResponse> {
        Box::pin(Kv::txn(self, req))
    }
}

/// Dispatches Range, Put, DeleteRange and Txn directly to the KV service.
#[derive(Clone)]
pub struct FastPath {
    interceptor: Arc<Interceptor>,
    kv: Arc<dyn Service>,
    default: Option<ListenerDefault>,
}

/// The response future, or the request for the router to handle.
type Attempt<Fallback> = Result<BoxFuture<'static, Response>, Fallback>;

impl FastPath {
    pub fn new(interceptor: Arc<Interceptor>, kv: Arc<impl Kv>) -> FastPath {
        FastPath { interceptor, kv, default: None }
    }

    /// Sets a per-listener default consistency level.
    pub fn with_default(self, default: ListenerDefault) -> FastPath {
        FastPath { default: Some(default), ..self }
    }

    /// Starts the RPC, or returns the request intact without updating any metrics.
    #[expect(clippy::result_large_err, reason = "`Err` only hands the request back")]
    pub fn try_serve<B>(&self, request: http::Request<B>) -> Attempt<Request>
    where
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin + Send + 'static,
    {
        let (parts, body) = request.into_parts();
        let Some(index) = self.eligible(&parts) else {
            return Err(Request::from_parts(parts, Body::new(body)));
        };
        let body = PeekedBody::new(body);
        let attempt = match body.message() {
            Some(message) => self.dispatch(index, parts, message),
            None => Err(parts),
        };
        attempt.map_err(|parts| Request::from_parts(parts, Body::new(body)))
    }

    /// Returns the method index if the RPC is eligible for the fast path.
    fn eligible(&self, parts: &Parts) -> Option<usize> {
        let index = method::index_of(parts.uri.path())?;
        let method = &method::ALL[index];
        let is_eligible = method.has_fast_path()
            && Encoding::from_headers(&parts.headers) == Ok(Encoding::Plain)
            && self.interceptor.readiness.check(method, &parts.headers).is_ok();
        is_eligible.then_some(index)
    }

    #[expect(clippy::result_large_err, reason = "`Err` only hands the request back")]
    fn dispatch(&self, index: usize, parts: Parts, message: Bytes) -> Attempt<Parts> {
        let kv = self.kv.clone();
        let settings = &self.interceptor.settings;
        let name = method::ALL[index].name;
        let operations =
            if name == "Txn" { operations::count(&message, settings) } else { Some(0) };
        let Some(operations) = operations else { return Err(parts) };
        let bytes = message.len() + operations * operations::OPERATION_BYTES;
        match name {
            _ if message.len() > settings.message_bytes_max() => Err(parts),
            _ if CallMemory::of(&parts.extensions).expect(bytes).is_err() => Err(parts),
            "Range" => self.serve(index, parts, message, |req| async move { kv.range(req).await }),
            "Put" => self.serve(index, parts, message, |req| async move { kv.put(req).await }),
            "DeleteRange" => {
                self.serve(index, parts, message, |req| async move { kv.delete_range(req).await })
            }
            "Txn" => self.serve(index, parts, message, |req| async move { kv.txn(req).await }),
            _ => Err(parts),
        }
    }

    #[expect(clippy::result_large_err, reason = "`Err` only hands the request back")]
    fn serve<Q, A, F>(
        &self,
        index: usize,
        mut parts: Parts,
        message: Bytes,
        service: impl FnOnce(tonic::Request<Q>) -> F,
    ) -> Attempt<Parts>
    where
        Q: Message + Default,
        A: Message + Unpin + 'static,
        F: Future<Output = Result<tonic::Response<A>, Status>> + Send + 'static,
    {
        let bytes = PREFIX + message.len();
        let Ok(req) = Q::decode(message) else { return Err(parts) };
        let Interceptor { metrics, .. } = &*self.interceptor;
        let call = Call::start(self.interceptor.clone(), index, &parts.headers);
        metrics.received_bytes.inc_by(bytes as u64);
        metrics.method(index).messages_received.inc();
        let mut abort = self.interceptor.abort_signal(&method::ALL[index], &parts.headers, None);
        if let Some(default) = self.default {
            parts.extensions.insert(default);
        }
        self.interceptor.name_method(&method::ALL[index], &mut parts.extensions);
        let scope = self.interceptor.redirect_scope(index, &parts.headers, &parts.extensions);
        let metadata = MetadataMap::from_headers(parts.headers);
        let reply = service(tonic::Request::from_parts(metadata, parts.extensions, req));
        Ok(Box::pin(async move {
            let handler =
                pin!(async { reply.await.and_then(to_http).unwrap_or_else(Status::into_http) });
            let response = or_abort(&method::ALL[index], &mut abort, handler);
            call.respond(RedirectScope::run(scope, response).await, None)
        }))
    }
}

/// A body whose immediately available frames have been read.
struct PeekedBody<B> {
    frames: VecDeque<Result<Frame<Bytes>, BoxError>>,
    /// `None` if the body has ended.
    rest: Option<B>,
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin> PeekedBody<B> {
    fn new(mut body: B) -> PeekedBody<B> {
        let mut frames = VecDeque::new();
        let mut bytes = 0;
        // A no-op waker suffices: the next reader registers its own.
        let mut cx = Context::from_waker(Waker::noop());
        while !body.is_end_stream() {
            let polled = if bytes < BYTES_MAX {
                Pin::new(&mut body).poll_frame(&mut cx)
            } else {
                Poll::Pending
            };
            let Poll::Ready(frame) = polled else { return PeekedBody { frames, rest: Some(body) } };
            let Some(frame) = frame else { break };
            let data = frame.as_ref().ok().and_then(Frame::data_ref);
            // Empty frames count towards the limit too, and a non-data frame stops the read.
            bytes += data.map_or(BYTES_MAX, |data| PREFIX + data.len());
            frames.push_back(frame.map_err(Into::into));
        }
        PeekedBody { frames, rest: None }
    }

    /// Returns the message if the body is complete and holds exactly one uncompressed message.
    fn message(&self) -> Option<Bytes> {
        let data = self.frames.iter().map(|frame| frame.as_ref().ok()?.data_ref());
        if self.rest.is_some() || data.clone().any(|data| data.is_none()) {
            return None;
        }
        let mut data = data.flatten().filter(|data| !data.is_empty());
        let whole = match data.clone().count() {
            1 => data.next()?.clone(),
            _ => data.map(Bytes::as_ref).collect::<Vec<_>>().concat().into(),
        };
        let [0, length @ ..] = *whole.first_chunk::<PREFIX>()? else { return None };
        (u32::from_be_bytes(length) as usize == whole.len() - PREFIX).then(|| whole.slice(PREFIX..))
    }
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin> HttpBody for PeekedBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match (self.frames.pop_front(), &mut self.rest) {
            (None, Some(rest)) => Pin::new(rest).poll_frame(cx).map_err(Into::into),
            (frame, _) => Poll::Ready(frame),
        }
    }
}

/// Builds the HTTP response. The message is encoded lazily when the body is polled, so that a large
/// one can be encoded on another thread.
fn to_http<A: Message + Unpin + 'static>(reply: tonic::Response<A>) -> Result<Response, Status> {
    let (metadata, message, extensions) = reply.into_parts();
    let bytes = message.encoded_len();
    let length = u32::try_from(bytes).map_err(|_| status::response_too_large(bytes))?;
    let mut response = Response::new(Body::new(UnaryBody::Message(message, length)));
    (*response.headers_mut(), *response.extensions_mut()) = (metadata.into_headers(), extensions);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Ok(response)
}

/// The unsent part of a successful unary response.
enum UnaryBody<A> {
    /// The message and its encoded length.
    Message(A, u32),
    Status,
    Done,
}

impl<A: Message + Unpin> HttpBody for UnaryBody<A> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = match std::mem::replace(&mut *self, UnaryBody::Done) {
            UnaryBody::Message(message, length) => {
                *self = UnaryBody::Status;
                let mut framed = Vec::with_capacity(PREFIX + length as usize);
                framed.put_u8(0);
                framed.put_u32(length);
                message.encode_raw(&mut framed);
                Some(Frame::data(framed.into()))
            }
            UnaryBody::Status => {
                let mut trailers = HeaderMap::new();
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
                Some(Frame::trailers(trailers))
            }
            UnaryBody::Done => None,
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, UnaryBody::Done)
    }
}

#[cfg(test)]
mod tests;
