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

use super::{Gate, compression::Encoding, frames::PREFIX, operations, response::Call, until};
use crate::grpc::{ListenerDefault, kv::Messages, method, status};
use base::proto::etcdserverpb::kv_server::Kv;

/// Maximum request size. Above it, the router's overhead is small compared to copying.
const BYTES_MAX: usize = 64 << 10;

type Service = Arc<dyn Kv<RangeStreamStream = Messages>>;

/// Dispatches Range, Put, DeleteRange and Txn directly to the KV service.
#[derive(Clone)]
pub struct ShortWay {
    gate: Arc<Gate>,
    kv: Service,
    default: Option<ListenerDefault>,
}

/// The response future, or the request for the router to handle.
type Taken<Refused> = Result<BoxFuture<'static, Response>, Refused>;

impl ShortWay {
    pub(crate) fn new(gate: Arc<Gate>, kv: Service) -> ShortWay {
        ShortWay { gate, kv, default: None }
    }

    /// Sets a per-listener default consistency level.
    pub fn with_default(self, default: ListenerDefault) -> ShortWay {
        ShortWay { default: Some(default), ..self }
    }

    /// Starts the RPC, or returns the request intact without updating any metrics.
    #[expect(clippy::result_large_err, reason = "`Err` only hands the request back")]
    pub(crate) fn take<B>(&self, request: http::Request<B>) -> Taken<Request>
    where
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin + Send + 'static,
    {
        let (parts, body) = request.into_parts();
        let Some(position) = self.admitted(&parts) else {
            return Err(Request::from_parts(parts, Body::new(body)));
        };
        let body = Arrived::of(body);
        let taken = match body.message() {
            Some(message) => self.begin(position, parts, message),
            None => Err(parts),
        };
        taken.map_err(|parts| Request::from_parts(parts, Body::new(body)))
    }

    /// Returns the method index if the RPC is eligible for the fast path.
    fn admitted(&self, parts: &Parts) -> Option<usize> {
        let position = method::position(parts.uri.path())?;
        let method = &method::ALL[position];
        let is_admitted = method.is_frequent()
            && Encoding::of(&parts.headers) == Ok(Encoding::Plain)
            && self.gate.readiness.check(method, &parts.headers).is_ok();
        is_admitted.then_some(position)
    }

    #[expect(clippy::result_large_err, reason = "`Err` only hands the request back")]
    fn begin(&self, position: usize, parts: Parts, message: Bytes) -> Taken<Parts> {
        let (kv, settings) = (self.kv.clone(), &self.gate.settings);
        let (name, call) = (method::ALL[position].name, (position, parts));
        match name {
            _ if message.len() > settings.message_bytes_max() => Err(call.1),
            "Range" => self.serve(call, message, |it| async move { kv.range(it).await }),
            "Put" => self.serve(call, message, |it| async move { kv.put(it).await }),
            "DeleteRange" => {
                self.serve(call, message, |it| async move { kv.delete_range(it).await })
            }
            "Txn" if operations::are_few(&message, settings) => {
                self.serve(call, message, |it| async move { kv.txn(it).await })
            }
            _ => Err(call.1),
        }
    }

    #[expect(clippy::result_large_err, reason = "`Err` only hands the request back")]
    fn serve<Q, A, F>(
        &self,
        (position, mut parts): (usize, Parts),
        message: Bytes,
        service: impl FnOnce(tonic::Request<Q>) -> F,
    ) -> Taken<Parts>
    where
        Q: Message + Default,
        A: Message + Unpin + 'static,
        F: Future<Output = Result<tonic::Response<A>, Status>> + Send + 'static,
    {
        let bytes = PREFIX + message.len();
        let Ok(asked) = Q::decode(message) else { return Err(parts) };
        let Gate { metrics, .. } = &*self.gate;
        let call = Call::start(self.gate.clone(), position, &parts.headers);
        metrics.received_bytes.inc_by(bytes as u64);
        metrics.method(position).messages_received.inc();
        let mut end = self.gate.end_of_call(&method::ALL[position], &parts.headers);
        if let Some(default) = self.default {
            parts.extensions.insert(default);
        }
        let metadata = MetadataMap::from_headers(parts.headers);
        let answer = service(tonic::Request::from_parts(metadata, parts.extensions, asked));
        Ok(Box::pin(async move {
            let answered =
                pin!(async { answer.await.and_then(encoded).unwrap_or_else(Status::into_http) });
            call.answer(until(&mut end, answered).await, None)
        }))
    }
}

/// A body whose immediately available frames have been read.
struct Arrived<B> {
    read: VecDeque<Result<Frame<Bytes>, BoxError>>,
    /// `None` if the body has ended.
    rest: Option<B>,
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin> Arrived<B> {
    fn of(mut body: B) -> Arrived<B> {
        let (mut read, mut bytes) = (VecDeque::new(), 0);
        // A no-op waker suffices: the next reader registers its own.
        let mut context = Context::from_waker(Waker::noop());
        while !body.is_end_stream() {
            let polled = match bytes < BYTES_MAX {
                true => Pin::new(&mut body).poll_frame(&mut context),
                false => Poll::Pending,
            };
            let Poll::Ready(frame) = polled else { return Arrived { read, rest: Some(body) } };
            let Some(frame) = frame else { break };
            let data = frame.as_ref().ok().and_then(Frame::data_ref);
            // Empty frames count towards the limit too, and a non-data frame stops the read.
            bytes += data.map_or(BYTES_MAX, |data| PREFIX + data.len());
            read.push_back(frame.map_err(Into::into));
        }
        Arrived { read, rest: None }
    }

    /// Returns the message if the body is complete and holds exactly one uncompressed message.
    fn message(&self) -> Option<Bytes> {
        let data = self.read.iter().map(|frame| frame.as_ref().ok()?.data_ref());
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

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin> HttpBody for Arrived<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match (self.read.pop_front(), &mut self.rest) {
            (None, Some(rest)) => Pin::new(rest).poll_frame(context).map_err(Into::into),
            (read, _) => Poll::Ready(read),
        }
    }
}

/// Builds the HTTP response. The message is encoded lazily when the body is polled, so that a large
/// one can be encoded on another thread.
fn encoded<A: Message + Unpin + 'static>(answer: tonic::Response<A>) -> Result<Response, Status> {
    let (metadata, message, extensions) = answer.into_parts();
    let bytes = message.encoded_len();
    let length = u32::try_from(bytes).map_err(|_| status::answer_too_large(bytes))?;
    let mut response = Response::new(Body::new(Answer::Message(message, length)));
    (*response.headers_mut(), *response.extensions_mut()) = (metadata.into_headers(), extensions);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Ok(response)
}

/// The unsent part of a successful unary response.
enum Answer<A> {
    /// The message and its encoded length.
    Message(A, u32),
    Status,
    Nothing,
}

impl<A: Message + Unpin> HttpBody for Answer<A> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = match std::mem::replace(&mut *self, Answer::Nothing) {
            Answer::Message(message, length) => {
                *self = Answer::Status;
                let mut framed = Vec::with_capacity(PREFIX + length as usize);
                framed.put_u8(0);
                framed.put_u32(length);
                message.encode_raw(&mut framed);
                Some(Frame::data(framed.into()))
            }
            Answer::Status => {
                let mut trailers = HeaderMap::new();
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
                Some(Frame::trailers(trailers))
            }
            Answer::Nothing => None,
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Answer::Nothing)
    }
}

#[cfg(test)]
mod tests;
