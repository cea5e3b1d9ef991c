//! Collects the pieces of a response line for a WebSocket, whose messages are sent whole.

use axum::body::{Body, BodyDataStream};
use futures::StreamExt;
use tonic::Code;

use super::error::GatewayError;
use orrery_memory::Reservation;

/// Lines up to this size are always sent.
const SMALL_BYTES: usize = 64 << 10;

/// Returns the next line of `body` without its line break. If it does not fit into memory, returns
/// an error line instead, and ends the body.
pub(super) async fn next(body: &mut BodyDataStream) -> Option<(Vec<u8>, Vec<Reservation>)> {
    let (mut line, mut held) = (Vec::new(), Vec::new());
    while !line.ends_with(b"\n")
        && let Some(piece) = body.next().await
    {
        let piece = piece.ok()?;
        line.extend_from_slice(&piece);
        let reserved = orrery_memory::RESPONSES.reserve(2 * piece.len());
        if reserved.map(|reserved| held.push(reserved)).is_none() && line.len() > SMALL_BYTES {
            let text = "etcdserver: the response does not fit into the member's memory; use HTTP \
                        or gRPC instead of a WebSocket";
            (line, held) = (GatewayError::new(Code::ResourceExhausted, text).line(), Vec::new());
            *body = Body::empty().into_data_stream();
        }
    }
    line.truncate(line.trim_ascii_end().len());
    (!line.is_empty()).then_some((line, held))
}
