//! Notices that a client has closed a connection from which nothing is being read.
//!
//! hyper stops reading while a pipelined HTTP/1.1 request waits behind a response. If that response
//! is a watch or a lock, the connection would keep its slot and its watchers until the next event.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::FutureExt;
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
    time::{Sleep, sleep},
};

/// The interval of the checks. The kernel's event cannot be awaited while data is unread.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// A socket whose flush fails once the client has left.
pub(super) struct WatchedSocket {
    socket: TcpStream,
    /// A read is pending, and will report the end of the connection.
    is_reading: bool,
    check: Option<Pin<Box<Sleep>>>,
}

impl WatchedSocket {
    pub(super) fn new(socket: TcpStream) -> WatchedSocket {
        WatchedSocket { socket, is_reading: true, check: None }
    }

    fn has_client_left(&mut self, cx: &mut Context<'_>) -> bool {
        let start = || Box::pin(sleep(CHECK_INTERVAL));
        while self.check.get_or_insert_with(start).poll_unpin(cx).is_ready() {
            self.check = None;
            let ready = self.socket.ready(Interest::READABLE).now_or_never();
            if matches!(ready, Some(Ok(ready)) if ready.is_read_closed()) {
                return true;
            }
        }
        false
    }
}

impl AsyncRead for WatchedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.socket).poll_read(cx, buffer);
        self.is_reading = outcome.is_pending();
        // The interval counts from the last read, so a half-closed client gets its responses.
        self.check = None;
        outcome
    }
}

impl AsyncWrite for WatchedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    /// hyper flushes whenever it polls a connection.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_reading && self.has_client_left(cx) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
