//! Fuzzes the filter that removes invalid `:authority` headers from HTTP/2 requests.
//!
//! If the first byte is even, the rest is the raw connection after the preface, and the output must
//! not depend on how it is chunked. Otherwise the rest selects requests and their encoding, and
//! `h2` must accept each filtered request with all other fields intact.

#[path = "../../../tests/processes/gateway/authority/encoder.rs"]
mod encoder;

mod server {
    use orrery_api::http::authority;

    /// Runs the filter over `input` in chunks of `size` bytes.
    pub(super) fn filtered(input: &[u8], size: usize) -> Vec<u8> {
        let (mut filter, mut output) = (authority::AuthorityFilter::default(), Vec::new());
        let mut space = [0; 1000];
        for chunk in input.chunks(size) {
            output.extend(&chunk[..filter.filter(chunk)]);
            loop {
                let mut buffer = tokio::io::ReadBuf::new(&mut space);
                filter.read(&mut buffer);
                if buffer.filled().is_empty() {
                    break;
                }
                output.extend(buffer.filled());
            }
        }
        output
    }
}

use std::cell::RefCell;

use bytes::Bytes;
use futures::executor::block_on;
use http::uri::Authority;
use tokio::io::AsyncWriteExt;

use self::{
    encoder::{END_STREAM, Encoder, OPENING},
    server::filtered,
};
use super::Script;
use crate::memory;

/// Maximum number of requests per connection.
const REQUESTS_MAX: u32 = 64;

const AUTHORITIES: [&[u8]; 6] =
    [b"a:1", b"[::1]:2379", b"http://a:1", b"#initially=[a:1]", b"a:1,b:2", b""];

/// A request as the server must receive it.
struct ExpectedRequest {
    authority: Option<Authority>,
    path: String,
    metadata: String,
}

pub fn run(input: &[u8]) {
    let [mode, size, rest @ ..] = input else { return };
    let (connection, sent) =
        if mode % 2 == 0 { ([OPENING, rest].concat(), Vec::new()) } else { requests(rest) };
    let output = memory::bounded(16 * connection.len() + 4096, || {
        let whole = filtered(&connection, connection.len());
        assert!(filtered(&connection, usize::from(*size) + 1) == whole, "depends on chunking");
        whole
    });
    if !sent.is_empty() {
        block_on(check_received(&output, sent));
    }
}

fn requests(script: &[u8]) -> (Vec<u8>, Vec<ExpectedRequest>) {
    let script = RefCell::new(Script(script));
    let byte = || script.borrow_mut().byte();
    let mut encoder = Encoder::new(|choices| usize::from(byte()) % choices);
    let (mut connection, mut sent) = (OPENING.to_vec(), Vec::new());
    for stream in (0..REQUESTS_MAX).map(|i| 2 * i + 1) {
        if script.borrow().is_empty() {
            break;
        }
        let authority = match byte() {
            0..16 => None,
            choice @ 16..192 => Some(AUTHORITIES[usize::from(choice) % AUTHORITIES.len()].to_vec()),
            length @ 192.. => Some((192..length).map(|_| byte()).collect()),
        };
        let (path, metadata) = (format!("/{}", byte() % 8), "m".repeat(usize::from(byte())));
        let mut fields: Vec<(&str, &[u8])> =
            vec![(":method", b"POST"), (":scheme", b"http"), (":path", path.as_bytes())];
        if let Some(authority) = &authority {
            fields.insert(usize::from(byte() % 4), (":authority", authority));
        }
        fields.push(("metadata", metadata.as_bytes()));
        connection.extend(encoder.headers(stream, END_STREAM, &fields));
        let authority = authority.and_then(|raw| Authority::try_from(raw).ok());
        sent.push(ExpectedRequest { authority, path, metadata });
    }
    (connection, sent)
}

async fn check_received(connection: &[u8], sent: Vec<ExpectedRequest>) {
    let (mut client, socket) = tokio::io::duplex(connection.len() + 4096);
    client.write_all(connection).await.expect("pipe has capacity");
    let handshake = h2::server::Builder::new().handshake::<_, Bytes>(socket);
    let mut server = handshake.await.expect("the preface is intact");
    // Keep the handles: dropping one resets its stream.
    let mut open = Vec::new();
    for ExpectedRequest { authority, path, metadata } in sent {
        let accepted = futures::poll!(std::pin::pin!(server.accept()));
        let std::task::Poll::Ready(Some(Ok((request, respond)))) = accepted else {
            panic!("request for {authority:?} was rejected: {accepted:?}");
        };
        assert_eq!(request.uri().authority(), authority.as_ref());
        assert_eq!(request.uri().path(), path);
        assert_eq!(request.headers()["metadata"], metadata);
        open.push((request, respond));
    }
}

/// Returns scripts and the raw connections they generate.
pub fn seeds() -> Vec<Vec<u8>> {
    let both = |step: usize| {
        let script: Vec<u8> = (0..300).map(|i| (i * i * step / 7 + i) as u8).collect();
        let (connection, _) = requests(&script);
        [[&[1, 5], &script[..]].concat(), [&[0, 5], &connection[OPENING.len()..]].concat()]
    };
    (1..16).flat_map(both).collect()
}
