//! Gateway RPCs over WebSocket, for browsers, which cannot read a response while still sending.
//! Each incoming message is a chunk of the request body, and each response line is sent as a
//! message.

use std::{convert::Infallible, sync::Arc};

use axum::{
    body::Body,
    extract::{
        FromRequestParts, Request,
        ws::{Message, WebSocket, WebSocketUpgrade},
    },
    http::{HeaderMap, HeaderName, HeaderValue, Method as Verb, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{SinkExt, StreamExt, stream::SplitStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{Arity, Gateway, error::GatewayError, whole_line};
use orrery_api::{compute, http::Parsed, memory::CallMemory, turns::take_turns};

/// Messages read ahead of the RPC. Further messages stay in the socket.
const READ_AHEAD: usize = 1;

/// Size of a socket's read buffer, in bytes. The library's default is 16 times as large.
const BUFFER_BYTES: usize = 8 << 10;

/// Headers of the upgrade request that are forwarded to the RPC.
const FORWARDED: [HeaderName; 2] = [header::ORIGIN, header::REFERER];

pub(super) fn is_upgrade(headers: &HeaderMap) -> bool {
    let has = |name: HeaderName, token: &str| {
        let values = headers.get_all(name).into_iter();
        let mut tokens = values.filter_map(|value| value.to_str().ok()).flat_map(|s| s.split(','));
        tokens.any(|s| s.trim().eq_ignore_ascii_case(token))
    };
    has(header::CONNECTION, "upgrade") && has(header::UPGRADE, "websocket")
}

pub(super) async fn handle(gateway: Arc<Gateway>, request: Request) -> Response {
    let (mut parts, _) = request.into_parts();
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut parts, &()).await {
        Ok(upgrade) => upgrade,
        Err(rejection) => return rejection.into_response(),
    };
    if let Err(refusal) = CallMemory::of(&parts.extensions).make_lasting(BUFFER_BYTES) {
        return GatewayError::from(refusal).response();
    }
    let mut call = Request::new(Body::empty());
    *call.uri_mut() = parts.uri;
    *call.extensions_mut() = parts.extensions;
    *call.method_mut() = Verb::POST;
    *call.headers_mut() = forwarded(&parts.headers);
    // The subprotocol carries the token, because it is the only header that browsers can set.
    upgrade
        .protocols(["Bearer"])
        .read_buffer_size(BUFFER_BYTES)
        .max_message_size(gateway.json_bytes_max)
        .on_upgrade(move |socket| take_turns(Box::pin(relay(gateway, call, socket))))
}

fn forwarded(headers: &HeaderMap) -> HeaderMap {
    let mut forwarded = HeaderMap::new();
    for name in FORWARDED {
        if let Some(value) = headers.get(&name) {
            forwarded.insert(name, value.clone());
        }
    }
    if let Some(authorization) = cookie(headers).or_else(|| protocol(headers))
        && let Ok(authorization) = HeaderValue::try_from(format!("Bearer {authorization}"))
    {
        forwarded.insert(header::AUTHORIZATION, authorization);
    }
    forwarded
}

/// Returns the token that follows `Bearer,` in the subprotocol header.
fn protocol(headers: &HeaderMap) -> Option<&str> {
    let protocol = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    Some(protocol.split_once("Bearer,")?.1.trim_matches(' '))
}

fn cookie(headers: &HeaderMap) -> Option<&str> {
    let cookies = headers.get_all(header::COOKIE).into_iter().filter_map(|s| s.to_str().ok());
    let mut pairs = cookies.flat_map(|s| s.split(';')).filter_map(|s| s.split_once('='));
    pairs.find(|(name, _)| name.trim() == "token").map(|(_, value)| value.trim())
}

/// Relays messages until the response ends or the client disconnects.
async fn relay(gateway: Arc<Gateway>, mut call: Request, socket: WebSocket) {
    let memory = CallMemory::of(call.extensions());
    let share = memory.share();
    let parsed: Parsed = call.extensions().get().cloned().unwrap_or_default();
    let (mut sink, messages) = socket.split();
    let mut source = Source { messages, memory: memory.clone(), parsed };
    let (tx, rx) = mpsc::channel(READ_AHEAD);
    *call.body_mut() = match gateway.methods.get(call.uri().path()).map(|method| method.input) {
        Some(Arity::Stream) => Body::from_stream(ReceiverStream::new(rx).map(Ok::<_, Infallible>)),
        Some(Arity::One) => tokio::select! {
            first = source.next() => match first {
                Some(first) => Body::from(first),
                None => return,
            },
            () = share.stalled() => return,
        },
        None => Body::empty(),
    };
    let send = async {
        let mut lines = gateway.handle(call).await.into_body().into_data_stream();
        while let Some((line, charge)) = whole_line::next(&mut lines, share).await {
            let bytes = line.len();
            let text =
                compute::run_sized(bytes, move || String::from_utf8(line).unwrap_or_default());
            share.enqueue(bytes);
            if sink.send(Message::Text(text.await.into())).await.is_err() {
                return;
            }
            share.dequeue(bytes);
            drop(charge);
            // The socket keeps the buffer of the longest message that it has sent.
            if memory.expect(bytes).is_err() {
                break;
            }
        }
        // The client may have disconnected already.
        let _ = sink.close().await;
    };
    let receive = async {
        while let Some(chunk) = source.next().await {
            // Messages that arrive after the RPC has ended are ignored.
            let _ = tx.send(chunk).await;
        }
    };
    tokio::select! {
        () = send => {}
        () = receive => {}
        () = share.stalled() => tracing::warn!("closed a stalled WebSocket to free memory"),
    }
}

/// The messages of a client.
struct Source {
    messages: SplitStream<WebSocket>,
    memory: CallMemory,
    parsed: Parsed,
}

impl Source {
    /// Returns the next request line, or `None` once the client has disconnected or the line finds
    /// no memory.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let chunk = match self.messages.next().await?.ok()? {
                Message::Text(text) => Bytes::from(text),
                Message::Binary(bytes) => bytes,
                Message::Ping(_) | Message::Pong(_) => continue,
                Message::Close(_) => return None,
            };
            self.parsed.note();
            // The socket's buffer, the queued message, and this one.
            self.memory.wait_to_receive(3 * chunk.len()).await.ok()?;
            return Some([chunk.as_ref(), b"\n"].concat().into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn upgrade_requires_both_headers() {
        let upgrade = [("connection", "keep-alive, Upgrade"), ("upgrade", "WebSocket")];
        assert!(is_upgrade(&headers(&upgrade)));
        assert!(!is_upgrade(&headers(&upgrade[..1])));
        assert!(!is_upgrade(&headers(&[("connection", "Upgrade"), ("upgrade", "h2c")])));
    }

    #[test]
    fn reads_token_from_subprotocol_or_cookie() {
        for (input, token) in [
            (vec![("sec-websocket-protocol", "Bearer, a.7")], Some("Bearer a.7")),
            (vec![("sec-websocket-protocol", "Bearer,a.7")], Some("Bearer a.7")),
            (vec![("cookie", "x=y; token=b.8")], Some("Bearer b.8")),
            (
                vec![("sec-websocket-protocol", "Bearer, a.7"), ("cookie", "token=b.8")],
                Some("Bearer b.8"),
            ),
            (vec![("sec-websocket-protocol", "chat"), ("x-y", "z")], None),
        ] {
            let actual = forwarded(&headers(&input));
            let token = token.map(HeaderValue::from_static);
            assert_eq!(actual.get(header::AUTHORIZATION), token.as_ref(), "{input:?}");
        }
    }
}
