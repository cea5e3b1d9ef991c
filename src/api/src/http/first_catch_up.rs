//! Keeps gRPC clients away from a member that has just started, while it catches up.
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
use orrery_concurrency::watch;
use orrery_member::{ServingMode, StatusHandle};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Election timeouts without a leader after which the member accepts all clients until it has one
/// again, so that their calls fail with the reason.
const LEADERLESS_ELECTIONS: u32 = 2;

/// Returns whether new connections must wait, which changes until this process has caught up.
/// A learner that `is_joining`, and so gets itself promoted, also waits for that, because it
/// rejects watches and writes. Must be called within a runtime.
pub fn first_catch_up(
    status: &StatusHandle,
    is_joining: bool,
    shutdown: &CancellationToken,
) -> watch::Receiver<bool> {
    let status = status.clone();
    let must_wait = move || {
        let awaits_promotion = is_joining && status.serving_mode() == ServingMode::Learner;
        let patience = status.timing().election * LEADERLESS_ELECTIONS;
        (!status.has_caught_up() || awaits_promotion).then(|| status.leaderless_for() < patience)
    };
    publish(must_wait, shutdown)
}

/// Publishes the results of `must_wait` until it returns `None` or `shutdown` is cancelled, and
/// then `false`.
fn publish(
    mut must_wait: impl FnMut() -> Option<bool> + Send + 'static,
    shutdown: &CancellationToken,
) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(must_wait().unwrap_or(false));
    let shutdown = shutdown.clone();
    tokio::spawn(async move {
        while let Some(must_wait) = must_wait().filter(|_| !shutdown.is_cancelled()) {
            sender.send_if_changed(must_wait);
            sleep(POLL_INTERVAL).await;
        }
        sender.send_replace(false);
    });
    receiver
}

/// Reads from `socket` until the client has begun a request or closed the connection, or
/// `must_wait` is false. Returns the bytes read. An error is left for the next read to report.
pub(super) async fn read_until_request(
    socket: &mut (impl AsyncRead + Unpin),
    mut must_wait: watch::Receiver<bool>,
) -> Vec<u8> {
    let mut received = Vec::new();
    let read = async {
        while awaits_settings(&received) && matches!(socket.read_buf(&mut received).await, Ok(1..))
        {
        }
    };
    tokio::select! {
        biased;
        _ = must_wait.wait_for(|must_wait| !must_wait) => (),
        () = read => (),
    }
    received
}

/// Waits until `must_wait` has been false and is true again. Clients that connected meanwhile
/// should then reconnect, and wait. Returns `None` once that cannot happen.
pub(super) async fn waiting_resumed(must_wait: Option<watch::Receiver<bool>>) -> Option<()> {
    let mut must_wait = must_wait?;
    must_wait.wait_for(|must_wait| !must_wait).await.ok()?;
    must_wait.wait_for(|must_wait| *must_wait).await.ok().map(drop)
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

    #[tokio::test(start_paused = true)]
    async fn connections_wait_again_once_the_leader_is_back() {
        let (state, current) = watch::channel(Some(true));
        let mut must_wait = publish(move || *current.borrow(), &CancellationToken::new());
        assert!(*must_wait.borrow());
        for (next, expected) in [(Some(false), false), (Some(true), true), (None, false)] {
            state.send_replace(next);
            sleep(2 * POLL_INTERVAL).await;
            assert_eq!(*must_wait.borrow_and_update(), expected, "{next:?}");
        }
        assert!(must_wait.changed().await.is_err(), "the polling has ended");
    }

    #[test]
    fn only_http2_without_a_request_waits() {
        let bytes = [PREFACE, SETTINGS, SETTINGS, REQUEST].concat();
        assert!((0..bytes.len()).all(|end| awaits_settings(&bytes[..end])));
        assert!(!awaits_settings(&bytes));
        assert!(!awaits_settings(b"GET") && !awaits_settings(b"PO"));
        assert!(!awaits_settings(&[PREFACE, &SETTINGS.repeat(2000)].concat()));
    }
}
