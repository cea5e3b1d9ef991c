//! Ends a connection when the certificate of its other side expires. TLS itself checks the
//! certificate only once, and connections can last for weeks.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use rustls::CommonState;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::x509;
use orrery_proto::mark::now_ms;

/// Timers do not follow the wall clock, which may be set, so it is read this often.
const CLOCK_INTERVAL: Duration = Duration::from_mins(1);

/// The moment from which a certificate is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    unix_ms: i64,
}

/// A stream whose reads and writes fail after an expiry.
pub struct Expiring<S> {
    stream: S,
    state: State,
}

enum State {
    Unlimited,
    Valid(BoxFuture<'static, ()>),
    Expired,
}

impl Expiry {
    /// Returns the expiry of the other side's certificate, if it presented one.
    pub fn of_peer(connection: &CommonState) -> Option<Expiry> {
        let last_second = x509::expiry(connection.peer_certificates()?.first()?)?;
        Some(Expiry { unix_ms: last_second.saturating_add(1).saturating_mul(1000) })
    }

    /// Returns the moment `grace` later.
    #[must_use]
    pub fn plus(self, grace: Duration) -> Expiry {
        Expiry { unix_ms: self.unix_ms.saturating_add(grace.as_millis() as i64) }
    }

    /// Waits until the wall clock has reached this moment.
    pub async fn wait(self) {
        while let Ok(left @ 1..) = u64::try_from(self.unix_ms.saturating_sub(now_ms())) {
            tokio::time::sleep(Duration::from_millis(left).min(CLOCK_INTERVAL)).await;
        }
    }
}

impl<S> Expiring<S> {
    /// Limits `stream` to `expiry`, if there is one.
    pub fn new(stream: S, expiry: Option<Expiry>) -> Expiring<S> {
        let state = expiry.map_or(State::Unlimited, |expiry| State::Valid(expiry.wait().boxed()));
        Expiring { stream, state }
    }

    /// Returns the stream unless it has expired, and wakes the task when it does.
    fn valid(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>>
    where
        S: Unpin,
    {
        if let State::Valid(timer) = &mut self.state
            && timer.poll_unpin(cx).is_ready()
        {
            self.state = State::Expired;
        }
        match self.state {
            State::Expired => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the remote certificate has expired",
            )),
            State::Unlimited | State::Valid(_) => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Expiring<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.valid(cx)?.poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Expiring<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.valid(cx)?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.valid(cx)?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.valid(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.valid(cx)?.poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    use super::*;

    /// Returns a stream that expires after `lifetime`, and its other end, which stays silent.
    fn expiring_in(lifetime: Duration) -> (Expiring<DuplexStream>, DuplexStream) {
        let (stream, other) = duplex(1);
        (Expiring::new(stream, Some(Expiry { unix_ms: now_ms() }.plus(lifetime))), other)
    }

    #[tokio::test(start_paused = true)]
    async fn read_fails_as_soon_as_the_certificate_expires() {
        const LIFETIME: Duration = Duration::from_millis(50);
        let (mut stream, _other) = expiring_in(LIFETIME);
        // Starts the timer.
        let _ = stream.read_u8().now_or_never();
        // The wall clock cannot be paused, so both clocks advance by the lifetime.
        std::thread::sleep(LIFETIME);
        tokio::time::sleep(LIFETIME + Duration::from_millis(1)).await;
        let error = stream.read_u8().now_or_never().expect("the read has ended").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test(start_paused = true)]
    async fn read_waits_while_the_certificate_is_valid() {
        let (mut stream, _other) = expiring_in(Duration::from_hours(24));
        assert!(tokio::time::timeout(2 * CLOCK_INTERVAL, stream.read_u8()).await.is_err());
    }
}
