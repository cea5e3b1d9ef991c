//! Reads the response of an in-process RPC as pieces of JSON.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::body::Body;
use futures::{Stream, stream};
use hyper::body::{Body as HttpBody, Bytes, Frame};
use tokio::time::Instant;
use tonic::{Code, Streaming, metadata::MetadataMap};

use super::{
    call::with_deadline,
    error::GatewayError,
    transcoder::{Piece, Transcoder},
};
use orrery_api::compute;

const SLICE_BYTES: usize = 32 << 10;

/// Wraps each slice of a gRPC body in a message of its own. tonic's client thus handles the status
/// and the metadata, but does not collect a large message.
pub(super) struct Sliced {
    body: Body,
    rest: Bytes,
}

/// The unread part of a response.
pub(super) struct Reply {
    /// The messages of a [`Sliced`] body.
    pub(super) slices: Streaming<Bytes>,
    pub(super) transcoder: Transcoder,
    pub(super) deadline: Instant,
}

impl Reply {
    /// Returns the next piece and the rest of the reply, or `None` at its end.
    pub(super) async fn next(mut self) -> Result<Option<(Piece, Reply)>, GatewayError> {
        loop {
            let (bytes, mut transcoder) = (self.transcoder.buffered(), self.transcoder);
            let piece;
            (piece, self.transcoder) =
                compute::run_sized(bytes, move || (transcoder.next(), transcoder)).await;
            let malformed = |_| GatewayError::new(Code::Internal, "failed to decode response");
            if let Some(piece) = piece.map_err(malformed)? {
                return Ok(Some((piece, self)));
            }
            match with_deadline(self.deadline, self.slices.message()).await? {
                Some(slice) => self.transcoder.push(&slice),
                None => return Ok(None),
            }
        }
    }

    /// Returns the remaining pieces, up to the first error.
    pub(super) fn pieces(self) -> impl Stream<Item = Result<Piece, GatewayError>> + Send {
        stream::try_unfold(self, Reply::next)
    }

    /// Waits for the status of the RPC, and returns its trailers.
    pub(super) async fn finish(mut self) -> Result<MetadataMap, GatewayError> {
        Ok(with_deadline(self.deadline, self.slices.trailers()).await?.unwrap_or_default())
    }
}

impl Sliced {
    pub(super) fn response(response: http::Response<Body>) -> http::Response<Sliced> {
        response.map(|body| Sliced { body, rest: Bytes::new() })
    }
}

impl HttpBody for Sliced {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) if frame.is_data() => {
                    self.rest = frame.into_data().unwrap_or_default()
                }
                other => return Poll::Ready(other),
            }
        }
        let length = self.rest.len().min(SLICE_BYTES);
        let slice = self.rest.split_to(length);
        let message = [&[0][..], &(length as u32).to_be_bytes(), &slice].concat();
        Poll::Ready(Some(Ok(Frame::data(message.into()))))
    }
}
