//! Collects the pieces of a response line for a WebSocket, whose messages are sent whole.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::body::{Body, BodyDataStream};
use futures::StreamExt;
use tonic::Code;

use super::error::GatewayError;
use base::memory;

/// Lines up to this size are always sent.
const SMALL_BYTES: usize = 64 << 10;

/// The size of all lines that are being collected or sent.
static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Counts the size of a line until it is dropped.
pub(super) struct Held(usize);

/// Returns the next line of `body` without its line break. If it does not fit into memory, returns
/// an error line instead, and ends the body.
pub(super) async fn next(body: &mut BodyDataStream) -> Option<(Vec<u8>, Held)> {
    let (mut line, mut held) = (Vec::new(), Held(0));
    while !line.ends_with(b"\n")
        && let Some(piece) = body.next().await
    {
        let piece = piece.ok()?;
        line.extend_from_slice(&piece);
        held.0 += piece.len();
        let total = HELD_BYTES.fetch_add(piece.len(), Relaxed);
        if total > memory::response_bytes_max() && line.len() > SMALL_BYTES {
            let text = "etcdserver: the response does not fit into the member's memory; use HTTP \
                        or gRPC instead of a WebSocket";
            (line, held) = (GatewayError::new(Code::ResourceExhausted, text).line(), Held(0));
            *body = Body::empty().into_data_stream();
        }
    }
    line.truncate(line.trim_ascii_end().len());
    (!line.is_empty()).then_some((line, held))
}

impl Drop for Held {
    fn drop(&mut self) {
        HELD_BYTES.fetch_sub(self.0, Relaxed);
    }
}
