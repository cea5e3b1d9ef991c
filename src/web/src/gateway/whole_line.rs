//! Collects the pieces of a response line for a WebSocket, whose messages are sent whole.

use axum::body::{Body, BodyDataStream};
use futures::StreamExt;
use tonic::Code;

use super::error::GatewayError;
use orrery_memory::{Charge, Class, Share};

/// Lines up to this size are always sent.
const SMALL_BYTES: usize = 64 << 10;

/// Returns the next line of `body` without its line break, and the charge for it and for the
/// socket's copy. If it does not fit into memory, returns an error line instead, and ends the body.
pub(super) async fn next(body: &mut BodyDataStream, share: &Share) -> Option<(Vec<u8>, Charge)> {
    let mut line = Vec::new();
    let mut charge = share.empty(Class::Call);
    while !line.ends_with(b"\n")
        && let Some(piece) = body.next().await
    {
        let piece = piece.ok()?;
        let bytes = line.len() + piece.len();
        if bytes <= SMALL_BYTES {
            charge.force(2 * bytes);
        } else if charge.resize(2 * bytes).is_err() {
            let text = "etcdserver: the response does not fit into the member's memory; use HTTP \
                        or gRPC instead of a WebSocket";
            line = GatewayError::new(Code::ResourceExhausted, text).line();
            charge.force(0);
            *body = Body::empty().into_data_stream();
            break;
        }
        line.extend_from_slice(&piece);
    }
    line.truncate(line.trim_ascii_end().len());
    (!line.is_empty()).then_some((line, charge))
}
