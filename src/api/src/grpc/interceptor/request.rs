//! Message size limit, memory and metrics for request bodies.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use axum::{BoxError, body::Body};
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use prometheus_client::metrics::counter::Counter;
use tonic::Status;

use super::{RpcError, frames::FrameScanner};
use crate::{
    grpc::{Metrics, method, refused},
    memory::CallMemory,
};

/// A body that fails at the first message that is oversized or finds no memory, before buffering
/// any of it.
///
/// tonic has such a limit too, but etcd clients do not recognize its status code and message.
pub(super) struct LimitedBody {
    body: Body,
    frames: FrameScanner,
    limit: usize,
    bytes: Counter,
    messages: Counter,
    failed: bool,
    memory: CallMemory,
    /// See [`Method::request_expansion`](method::Method::request_expansion).
    expansion: usize,
}

impl LimitedBody {
    pub(super) fn new(
        body: Body,
        limit: usize,
        metrics: &Metrics,
        index: usize,
        memory: CallMemory,
    ) -> LimitedBody {
        LimitedBody {
            body,
            frames: FrameScanner::default(),
            limit,
            bytes: metrics.received_bytes.clone(),
            messages: metrics.method(index).messages_received.clone(),
            failed: false,
            memory,
            expansion: method::ALL[index].request_expansion(),
        }
    }

    fn inspect(&mut self, chunk: &Bytes) -> Result<(), Status> {
        self.bytes.inc_by(chunk.len() as u64);
        for size in self.frames.lengths(chunk) {
            if size > self.limit {
                return Err(RpcError::MessageTooLarge { size, limit: self.limit }.into());
            }
            self.memory.expect(size * self.expansion).map_err(refused)?;
            self.messages.inc();
        }
        Ok(())
    }
}

impl HttpBody for LimitedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.failed {
            return Poll::Ready(None);
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let Poll::Ready(Some(Ok(frame))) = &polled else {
            return polled.map_err(BoxError::from);
        };
        match frame.data_ref().map_or(Ok(()), |chunk| self.inspect(chunk)) {
            Ok(()) => polled.map_err(BoxError::from),
            Err(err) => {
                self.failed = true;
                Poll::Ready(Some(Err(Box::new(err))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.failed || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
