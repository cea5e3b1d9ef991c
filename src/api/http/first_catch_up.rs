//! Keeps gRPC clients away from a new member while it receives the cluster's data.
//!
//! A gRPC client uses an endpoint once it has the server's HTTP/2 SETTINGS. It would then send a
//! share of its calls to a member that can only redirect them, which delays all of them and fails
//! those that it does not retry, such as RangeStream. etcd does not respond at all until it has
//! caught up. Here only the SETTINGS of TLS connections wait, and only until the first request, so
//! probes and `orrery status` still get a response.

use std::time::Duration;

use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use super::authority::{FRAME_BYTES_MAX, FRAME_HEADER_BYTES, HEADERS, PREFACE};
use member::StatusHandle;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Election timeouts without a leader after which the member accepts all clients, so that
/// `etcdctl endpoint status` can diagnose it.
const LEADERLESS_ELECTIONS: u32 = 2;

/// Returns a token that is cancelled once this member has its initial state or cannot get it, and
/// when `shutdown` is. Must be called within a runtime.
pub fn first_catch_up(status: &StatusHandle, shutdown: &CancellationToken) -> CancellationToken {
    let (status, done) = (status.clone(), shutdown.child_token());
    let is_catching_up = move || {
        let patience = status.timing().election * LEADERLESS_ELECTIONS;
        !status.has_initial_state() && status.leaderless_for() < patience
    };
    let guard = done.clone().drop_guard();
    if is_catching_up() {
        tokio::spawn(done.clone().run_until_cancelled_owned(async move {
            let _guard = guard;
            while is_catching_up() {
                sleep(POLL_INTERVAL).await;
            }
        }));
    }
    done
}

/// Reads from `socket` until the client has begun a request or closed the connection, or `done` is
/// cancelled. Returns the bytes read. An error is left for the next read to report.
pub(super) async fn read_until_request(
    socket: &mut (impl AsyncRead + Unpin),
    done: &CancellationToken,
) -> Vec<u8> {
    let mut received = Vec::new();
    while awaits_settings(&received)
        && let Some(Ok(1..)) = done.run_until_cancelled(socket.read_buf(&mut received)).await
    {}
    received
}

/// Returns whether `received` is the start of an HTTP/2 connection without a request.
fn awaits_settings(received: &[u8]) -> bool {
    let Some(mut frames) = received.strip_prefix(PREFACE) else {
        return PREFACE.starts_with(received);
    };
    while let Some((&[a, b, c, kind, ..], rest)) = frames.split_first_chunk::<FRAME_HEADER_BYTES>()
    {
        if kind == HEADERS {
            return false;
        }
        frames = rest.get(u32::from_be_bytes([0, a, b, c]) as usize..).unwrap_or_default();
    }
    // A client that waits sends little, so this bounds the memory of one that does not.
    received.len() < FRAME_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: &[u8] = &[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 4, 0, 1, 0, 0];
    const REQUEST: &[u8] = &[0, 0, 1, HEADERS, 4, 0, 0, 0, 1];

    #[test]
    fn only_http2_without_a_request_waits() {
        let bytes = [PREFACE, SETTINGS, SETTINGS, REQUEST].concat();
        assert!((0..bytes.len()).all(|end| awaits_settings(&bytes[..end])));
        assert!(!awaits_settings(&bytes));
        assert!(!awaits_settings(b"GET") && !awaits_settings(b"PO"));
        assert!(!awaits_settings(&[PREFACE, &SETTINGS.repeat(2000)].concat()));
    }
}
