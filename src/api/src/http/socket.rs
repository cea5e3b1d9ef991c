//! An accepted socket that holds a connection slot while it is open.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::{
    authority::AuthorityFilter,
    connection_limit::Slot,
    unparsed::{Parsed, Unparsed},
};
use orrery_net::Stream;

/// A read uses up one unit of the task's cooperative budget for this many bytes, which ends a poll
/// after 512 KiB. h2 decodes all that it can read before any of it is charged, and compressed headers
/// can take 70 times their size.
const BYTES_PER_BUDGET_UNIT: usize = 4 << 10;

/// The socket owns its slot because a connection upgraded to a WebSocket outlives the task that
/// accepted it.
pub(super) struct AcceptedSocket {
    socket: Stream,
    ahead: ReadAhead,
    slot: Arc<Slot>,
    /// `None` below TLS, and before HTTP is served.
    unparsed: Option<Unparsed>,
}

/// Bytes read from the socket but not yet returned to the reader.
enum ReadAhead {
    Empty,
    /// A peeked byte.
    Byte(u8),
    Filter(Box<AuthorityFilter>),
}

impl AcceptedSocket {
    pub(super) fn new(socket: Stream, slot: Arc<Slot>) -> AcceptedSocket {
        AcceptedSocket { socket, ahead: ReadAhead::Empty, slot, unparsed: None }
    }

    pub(super) fn slot(&self) -> &Arc<Slot> {
        &self.slot
    }

    /// Returns the first byte without consuming it, or `None` if the client closes the connection
    /// before sending anything.
    pub(super) async fn peek_byte(&mut self) -> io::Result<Option<u8>> {
        let mut byte = [0];
        if self.socket.read(&mut byte).await? == 0 {
            return Ok(None);
        }
        self.ahead = ReadAhead::Byte(byte[0]);
        Ok(Some(byte[0]))
    }

    /// Strips invalid `:authority` headers from incoming requests. See [`AuthorityFilter`].
    /// `consumed` is what has been read from this socket so far, and is read again.
    pub(super) fn with_authority_filter(mut self, consumed: Vec<u8>) -> AcceptedSocket {
        let mut filter = Box::new(AuthorityFilter::default());
        if !consumed.is_empty() {
            filter.push(&consumed);
        }
        if let ReadAhead::Byte(byte) = self.ahead {
            filter.push(&[byte]);
        }
        self.ahead = ReadAhead::Filter(filter);
        self
    }

    /// Charges what is read to the connection's share, until it is `parsed`.
    pub(super) fn charging_unparsed(self, parsed: Parsed) -> AcceptedSocket {
        AcceptedSocket { unparsed: Some(Unparsed::new(self.slot.share().clone(), parsed)), ..self }
    }

    fn record_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let (Poll::Ready(Ok(bytes)), Some(unparsed)) = (&written, &mut self.unparsed) {
            unparsed.record_write(*bytes);
        }
        written
    }

    fn poll_filtered(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let AcceptedSocket { socket, ahead, .. } = self;
        let mut socket = Pin::new(socket);
        match ahead {
            ReadAhead::Byte(byte) if buf.remaining() > 0 => {
                buf.put_slice(&[*byte]);
                *ahead = ReadAhead::Empty;
                return Poll::Ready(Ok(()));
            }
            ReadAhead::Filter(authority) => {
                let start = buf.filled().len();
                authority.read(buf);
                while buf.filled().len() == start {
                    ready!(socket.as_mut().poll_read(cx, buf))?;
                    if buf.filled().len() == start {
                        break; // EOF
                    }
                    let unchanged = authority.filter(&buf.filled()[start..]);
                    buf.set_filled(start + unchanged);
                    authority.read(buf);
                }
                if authority.is_finished() {
                    *ahead = ReadAhead::Empty;
                }
                return Poll::Ready(Ok(()));
            }
            ReadAhead::Empty | ReadAhead::Byte(_) => {}
        }
        socket.poll_read(cx, buf)
    }
}

impl AsyncRead for AcceptedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(unparsed) = &mut self.unparsed {
            ready!(unparsed.poll_ready(cx));
        }
        let before = buf.filled().len();
        ready!(self.poll_filtered(cx, buf))?;
        if let Some(unparsed) = &mut self.unparsed {
            let bytes = buf.filled().len() - before;
            unparsed.record_read(bytes);
            for _ in 0..bytes / BYTES_PER_BUDGET_UNIT {
                let Poll::Ready(unit) = tokio::task::coop::poll_proceed(cx) else { break };
                unit.made_progress();
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AcceptedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(cx, bufs);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
