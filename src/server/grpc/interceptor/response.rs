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

use super::{EndOfCall, Gate, Refusal, frames::Frames};
use crate::grpc::{http_header, kv::large_response, method, offload};

/// An RPC in progress. Counted as handled exactly once, on drop.
pub(super) struct Call {
    gate: Arc<Gate>,
    position: usize,
    /// `Cancelled` until the outcome is known, because a client disconnect cancels the RPC.
    code: Code,
    begun: Option<Instant>,
}

impl Call {
    pub(super) fn start(gate: Arc<Gate>, position: usize, headers: &HeaderMap) -> Call {
        let is_stream = method::ALL[position].kind.is_stream();
        gate.metrics.clients.count(http_header::find(headers, "client-api-version"), is_stream);
        let method = gate.metrics.method(position);
        method.started.inc();
        let begun = method.begin();
        Call { gate, position, code: Code::Cancelled, begun }
    }

    /// Wraps `response` so that the RPC ends when its body does.
    pub(super) fn answer(mut self, response: Response, end: Option<EndOfCall>) -> Response {
        // A trailers-only response has its status in the headers.
        if let Some(code) = code(response.headers()) {
            self.code = code;
            return response;
        }
        offload::encoded(large_response::completed(response)).map(|body| {
            Body::new(Answer { body, call: self, end, frames: Frames::default(), ended: false })
        })
    }
}

fn code(headers: &HeaderMap) -> Option<Code> {
    http_header::find(headers, "grpc-status").map(|code| Code::from_bytes(code.as_bytes()))
}

impl Drop for Call {
    fn drop(&mut self) {
        let method = self.gate.metrics.method(self.position);
        method.handled(self.code).inc();
        method.end(self.begun);
    }
}

struct Answer {
    body: Body,
    call: Call,
    end: Option<EndOfCall>,
    frames: Frames,
    ended: bool,
}

impl Answer {
    fn look_at(&mut self, frame: &Frame<Bytes>) {
        if let Some(chunk) = frame.data_ref() {
            let Call { gate, position, .. } = &self.call;
            let metrics = &gate.metrics;
            metrics.sent_bytes.inc_by(chunk.len() as u64);
            let messages = self.frames.lengths(chunk).count();
            metrics.method(*position).messages_sent.inc_by(messages as u64);
        }
        if let Some(code) = frame.trailers_ref().and_then(code) {
            self.call.code = code;
            self.ended = true;
        }
    }

    /// Aborts the stream and returns its final trailers frame.
    fn end(&mut self, refusal: Refusal) -> Frame<Bytes> {
        let mut trailers = HeaderMap::new();
        Status::from(refusal).add_header(&mut trailers).expect("message is percent-encoded");
        let frame = Frame::trailers(trailers);
        self.look_at(&frame);
        // Drop the service's stream now, rather than when the client has read the trailers.
        self.body = Body::empty();
        self.end = None;
        frame
    }
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if let Some(end) = &mut self.end
            && let Poll::Ready(refusal) = end.as_mut().poll(context)
        {
            return Poll::Ready(Some(Ok(self.end(refusal))));
        }
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.look_at(frame);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.end {
            Some(_) => SizeHint::default(),
            None => self.body.size_hint(),
        }
    }
}
