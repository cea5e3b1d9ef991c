//! Write coalescing for HTTP/2 connections.
//!
//! h2 writes and flushes after each DATA frame of 256 bytes or more: one system call per response
//! with a value, and one per 16 KiB of a list. Only those writes consist of two slices. This module
//! buffers them, and defers the flush until h2 has nothing more to add. That takes a second flush,
//! which h2 issues whenever it is polled, so the task is woken for it.

use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::go_away::LastWrite;

/// Buffer limit: the most that the kernel handles as one packet.
const GATHERED_BYTES_MAX: usize = 64 << 10;

/// A socket wrapper that coalesces HTTP/2 writes. HTTP/1.1 passes through unchanged.
pub(super) struct Gathered<S> {
    socket: S,
    /// Unallocated while there is nothing to write.
    kept: BytesMut,
    /// `None` before the first write.
    is_http2: Option<bool>,
    /// The last write was a DATA frame, and no flush has followed it yet.
    may_go_on: bool,
    last_write: LastWrite,
}

impl<S: AsyncWrite + Unpin> Gathered<S> {
    pub(super) fn new(socket: S, client: Option<SocketAddr>) -> Gathered<S> {
        let last_write = LastWrite::new(client);
        Gathered { socket, kept: BytesMut::new(), is_http2: None, may_go_on: false, last_write }
    }

    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.kept.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.kept))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.kept.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gathered<S> {
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        // HTTP/2 output starts with the high byte (0) of a frame length; HTTP/1.1 with a letter.
        let first = || parts.iter().find_map(|part| part.first()).map(|byte| *byte == 0);
        this.is_http2 = this.is_http2.or_else(first);
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if this.kept.len() + bytes > GATHERED_BYTES_MAX {
            ready!(this.poll_drain(context))?;
        }
        let is_data = this.is_http2 == Some(true) && parts.len() > 1;
        if let ([frames], Some(true)) = (parts, this.is_http2) {
            this.last_write.set(frames);
        }
        this.may_go_on = is_data && bytes <= GATHERED_BYTES_MAX;
        if this.kept.is_empty() && !this.may_go_on {
            return Pin::new(&mut this.socket).poll_write_vectored(context, parts);
        }
        this.kept.reserve(bytes);
        parts.iter().for_each(|part| this.kept.extend_from_slice(part));
        Poll::Ready(Ok(bytes))
    }

    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.may_go_on) {
            context.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_drain(context))?;
        self.kept = BytesMut::new();
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.last_write.log_limit();
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Gathered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    /// Writes and flushes a DATA frame as h2 does.
    async fn data(socket: &mut Gathered<DuplexStream>, header: &[u8], bytes: usize) {
        let data = vec![7; bytes];
        socket.write_all_buf(&mut Buf::chain(header, &data[..])).await.unwrap();
        socket.flush().await.unwrap();
    }

    fn arrived(client: &mut DuplexStream) -> usize {
        client.read(&mut vec![0; 1 << 20]).now_or_never().map_or(0, Result::unwrap)
    }

    #[tokio::test]
    async fn data_waits_for_the_next_flush_or_other_frame_and_is_bounded() {
        let (socket, mut client) = duplex(1 << 20);
        let mut socket = Gathered::new(socket, None);
        data(&mut socket, &[0], 99).await;
        data(&mut socket, &[0], 99).await;
        assert_eq!(arrived(&mut client), 0);
        socket.flush().await.unwrap();
        assert_eq!((arrived(&mut client), socket.kept.capacity()), (200, 0));

        data(&mut socket, &[0], 99).await;
        socket.write_all(b"trailers").await.unwrap();
        socket.flush().await.unwrap();
        assert_eq!(arrived(&mut client), 108);

        data(&mut socket, &[0], GATHERED_BYTES_MAX - 1).await;
        data(&mut socket, &[0], 99).await;
        assert_eq!(arrived(&mut client), GATHERED_BYTES_MAX);
        socket.shutdown().await.unwrap();
        assert_eq!(arrived(&mut client), 100);
    }

    #[tokio::test]
    async fn http1_is_written_at_once() {
        let (socket, mut client) = duplex(1 << 20);
        data(&mut Gathered::new(socket, None), b"HTTP", 96).await;
        assert_eq!(arrived(&mut client), 100);
    }
}
