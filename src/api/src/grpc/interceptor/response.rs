//! Metrics and abort handling for response bodies.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use axum::{body::Body, response::Response};
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use tonic::{Code, Status};

use super::{AbortSignal, Interceptor, RpcError, frames::FrameScanner};
use crate::grpc::{http_header, kv::large_response, method, offload};

/// An RPC in progress. Counted as handled exactly once, on drop.
pub(super) struct Call {
    interceptor: Arc<Interceptor>,
    index: usize,
    /// `Cancelled` until the outcome is known, because a client disconnect cancels the RPC.
    code: Code,
    start: Option<Instant>,
}

impl Call {
    pub(super) fn start(interceptor: Arc<Interceptor>, index: usize, headers: &HeaderMap) -> Call {
        let is_stream = method::ALL[index].kind.is_stream();
        let version = http_header::find(headers, "client-api-version");
        interceptor.metrics.clients.count(version, is_stream);
        let method = interceptor.metrics.method(index);
        method.started.inc();
        let start = method.begin();
        Call { interceptor, index, code: Code::Cancelled, start }
    }

    /// Wraps `response` so that the RPC ends when its body does.
    pub(super) fn respond(mut self, response: Response, abort: Option<AbortSignal>) -> Response {
        // A trailers-only response has its status in the headers.
        if let Some(code) = code(response.headers()) {
            self.code = code;
            return response;
        }
        offload::encode_large(large_response::splice(response)).map(|body| {
            let frames = FrameScanner::default();
            Body::new(ResponseBody { body, call: self, abort, frames, done: false })
        })
    }
}

fn code(headers: &HeaderMap) -> Option<Code> {
    http_header::find(headers, "grpc-status").map(|code| Code::from_bytes(code.as_bytes()))
}

impl Drop for Call {
    fn drop(&mut self) {
        let method = self.interceptor.metrics.method(self.index);
        method.handled(self.code).inc();
        method.end(self.start);
    }
}

struct ResponseBody {
    body: Body,
    call: Call,
    abort: Option<AbortSignal>,
    frames: FrameScanner,
    done: bool,
}

impl ResponseBody {
    fn inspect(&mut self, frame: &Frame<Bytes>) {
        if let Some(chunk) = frame.data_ref() {
            let Call { interceptor, index, .. } = &self.call;
            let metrics = &interceptor.metrics;
            metrics.sent_bytes.inc_by(chunk.len() as u64);
            let messages = self.frames.lengths(chunk).count();
            metrics.method(*index).messages_sent.inc_by(messages as u64);
        }
        if let Some(code) = frame.trailers_ref().and_then(code) {
            self.call.code = code;
            self.done = true;
        }
    }

    /// Aborts the stream and returns its final trailers frame.
    fn abort(&mut self, reason: RpcError) -> Frame<Bytes> {
        let mut trailers = HeaderMap::new();
        Status::from(reason).add_header(&mut trailers).expect("message is percent-encoded");
        let frame = Frame::trailers(trailers);
        self.inspect(&frame);
        // Drop the service's stream now, rather than when the client has read the trailers.
        self.body = Body::empty();
        self.abort = None;
        frame
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.done {
            return Poll::Ready(None);
        }
        // Within a message, a client would report the truncation instead of the reason.
        if !self.frames.is_in_message()
            && let Some(abort) = &mut self.abort
            && let Poll::Ready(reason) = abort.as_mut().poll(cx)
        {
            return Poll::Ready(Some(Ok(self.abort(reason))));
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.inspect(frame);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.done || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.abort {
            Some(_) => SizeHint::default(),
            None => self.body.size_hint(),
        }
    }
}
