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
    stream_tables::StreamTables,
    unparsed::{Parsed, Unparsed},
};
use orrery_net::Stream;

/// A read uses up one unit of the task's cooperative budget for this many bytes, which ends a poll
/// after 512 KiB. h2 decodes all that it can read before any of it is charged, and compressed headers
/// can take 70 times their size.
const BYTES_PER_BUDGET_UNIT: usize = 4 << 10;

/// Likewise for DATA frames, each of which takes an entry in a table that never shrinks.
const FRAMES_PER_BUDGET_UNIT: usize = 8;

/// The most that one read of HTTP/1.1 or WebSocket returns. hyper doubles its buffer whenever a
/// read fills it, up to 1 MiB, and keeps it while the request waits.
const READ_BYTES_MAX: usize = (16 << 10) - 1;

/// The socket owns its slot because a connection upgraded to a WebSocket outlives the task that
/// accepted it.
pub(super) struct AcceptedSocket {
    socket: Stream,
    ahead: ReadAhead,
    slot: Arc<Slot>,
    /// `None` below TLS, and before HTTP is served.
    charges: Option<Charges>,
}

/// The memory that follows from the traffic of a connection.
struct Charges {
    unparsed: Unparsed,
    tables: StreamTables,
    /// Bytes written since the last read.
    written_bytes: usize,
    /// Whether the socket has taken nothing of the last write.
    is_write_blocked: bool,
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
        AcceptedSocket { socket, ahead: ReadAhead::Empty, slot, charges: None }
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

    /// Charges what is read until it is `parsed`, and reports the traffic to `tables`.
    pub(super) fn charging(self, parsed: Parsed, tables: StreamTables) -> AcceptedSocket {
        let unparsed = Unparsed::new(self.slot.share().clone(), parsed);
        let charges = Some(Charges { unparsed, tables, written_bytes: 0, is_write_blocked: false });
        AcceptedSocket { charges, ..self }
    }

    fn record_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Some(charges) = &mut self.charges {
            charges.is_write_blocked = written.is_pending();
            if let Poll::Ready(Ok(bytes)) = written {
                charges.written_bytes += bytes;
                charges.unparsed.update();
                self.slot.share().record_write(bytes);
            }
        }
        written
    }

    /// Reads once. Returns whether it has read something, all of which the filter has kept.
    fn poll_filtered(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<bool>> {
        let AcceptedSocket { socket, ahead, charges, .. } = self;
        let socket = Pin::new(socket);
        match ahead {
            ReadAhead::Byte(byte) if buf.remaining() > 0 => {
                buf.put_slice(&[*byte]);
                *ahead = ReadAhead::Empty;
                Poll::Ready(Ok(false))
            }
            ReadAhead::Filter(authority) => {
                let start = buf.filled().len();
                let mut is_kept = false;
                authority.read(buf);
                if buf.filled().len() == start {
                    ready!(socket.poll_read(cx, buf))?;
                    let has_read = buf.filled().len() > start;
                    let unchanged = authority.filter(&buf.filled()[start..]);
                    buf.set_filled(start + unchanged);
                    authority.read(buf);
                    is_kept = has_read && buf.filled().len() == start;
                }
                if authority.is_finished() {
                    *ahead = ReadAhead::Empty;
                }
                Poll::Ready(Ok(is_kept))
            }
            ReadAhead::Empty if charges.is_some() && buf.remaining() > READ_BYTES_MAX => {
                let mut part = ReadBuf::new(buf.initialize_unfilled_to(READ_BYTES_MAX));
                ready!(socket.poll_read(cx, &mut part))?;
                let bytes = part.filled().len();
                buf.advance(bytes);
                Poll::Ready(Ok(false))
            }
            ReadAhead::Empty | ReadAhead::Byte(_) => socket.poll_read(cx, buf).map_ok(|()| false),
        }
    }
}

impl Charges {
    /// Resolves once the connection may read more.
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tables.record_writes(std::mem::take(&mut self.written_bytes), self.is_write_blocked);
        self.unparsed.poll_ready(cx)
    }

    fn record_read(&mut self, cx: &mut Context<'_>, bytes: usize, ahead: &mut ReadAhead) {
        let mut frames = 0;
        if let ReadAhead::Filter(filter) = ahead {
            frames = filter.take_data_frames();
            self.unparsed.record_filtered(filter.held_bytes());
            self.tables.record_read(Poll::Ready(frames));
        } else {
            self.unparsed.record_read(bytes);
        }
        for _ in 0..(bytes / BYTES_PER_BUDGET_UNIT).max(frames / FRAMES_PER_BUDGET_UNIT) {
            let Poll::Ready(unit) = tokio::task::coop::poll_proceed(cx) else { break };
            unit.made_progress();
        }
    }
}

impl AsyncRead for AcceptedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buf.filled().len();
        while this.charges.as_mut().map_or(Poll::Ready(Ok(())), |it| it.poll_ready(cx))?.is_ready()
            && let Poll::Ready(is_kept) = this.poll_filtered(cx, buf)?
        {
            if let Some(charges) = &mut this.charges {
                charges.record_read(cx, buf.filled().len() - before, &mut this.ahead);
            }
            if !is_kept {
                return Poll::Ready(Ok(()));
            }
        }
        if let Some(charges) = &this.charges {
            charges.tables.record_read(Poll::Pending);
        }
        Poll::Pending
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
