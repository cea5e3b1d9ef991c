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
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// A socket wrapper that coalesces HTTP/2 writes. HTTP/1.1 passes through unchanged.
pub(super) struct CoalescingWriter<S> {
    socket: S,
    /// Unallocated while there is nothing to write.
    buf: BytesMut,
    /// `None` before the first write.
    is_http2: Option<bool>,
    /// The last write was a DATA frame, and no flush has followed it yet.
    defer_flush: bool,
    last_write: LastWrite,
}

impl<S: AsyncWrite + Unpin> CoalescingWriter<S> {
    pub(super) fn new(socket: S, client: Option<SocketAddr>) -> Self {
        let last_write = LastWrite::new(client);
        Self { socket, buf: BytesMut::new(), is_http2: None, defer_flush: false, last_write }
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buf.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.buf))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buf.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingWriter<S> {
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        // HTTP/2 output starts with the high byte (0) of a frame length; HTTP/1.1 with a letter.
        let first = || parts.iter().find_map(|part| part.first()).map(|byte| *byte == 0);
        this.is_http2 = this.is_http2.or_else(first);
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if this.buf.len() + bytes > BUFFER_BYTES_MAX {
            ready!(this.poll_drain(cx))?;
        }
        let is_data = this.is_http2 == Some(true) && parts.len() > 1;
        if let ([frames], Some(true)) = (parts, this.is_http2) {
            this.last_write.set(frames);
        }
        this.defer_flush = is_data && bytes <= BUFFER_BYTES_MAX;
        if this.buf.is_empty() && !this.defer_flush {
            return Pin::new(&mut this.socket).poll_write_vectored(cx, parts);
        }
        this.buf.reserve(bytes);
        parts.iter().for_each(|part| this.buf.extend_from_slice(part));
        Poll::Ready(Ok(bytes))
    }

    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.defer_flush) {
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_drain(cx))?;
        self.buf = BytesMut::new();
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.last_write.log_limit();
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingWriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    /// Writes and flushes a DATA frame as h2 does.
    async fn write_data(socket: &mut CoalescingWriter<DuplexStream>, header: &[u8], bytes: usize) {
        let data = vec![7; bytes];
        socket.write_all_buf(&mut Buf::chain(header, &data[..])).await.unwrap();
        socket.flush().await.unwrap();
    }

    fn received(client: &mut DuplexStream) -> usize {
        client.read(&mut vec![0; 1 << 20]).now_or_never().map_or(0, Result::unwrap)
    }

    #[tokio::test]
    async fn buffers_data_until_flush_other_frame_or_limit() {
        let (socket, mut client) = duplex(1 << 20);
        let mut socket = CoalescingWriter::new(socket, None);
        write_data(&mut socket, &[0], 99).await;
        write_data(&mut socket, &[0], 99).await;
        assert_eq!(received(&mut client), 0);
        socket.flush().await.unwrap();
        assert_eq!((received(&mut client), socket.buf.capacity()), (200, 0));

        write_data(&mut socket, &[0], 99).await;
        socket.write_all(b"trailers").await.unwrap();
        socket.flush().await.unwrap();
        assert_eq!(received(&mut client), 108);

        write_data(&mut socket, &[0], BUFFER_BYTES_MAX - 1).await;
        write_data(&mut socket, &[0], 99).await;
        assert_eq!(received(&mut client), BUFFER_BYTES_MAX);
        socket.shutdown().await.unwrap();
        assert_eq!(received(&mut client), 100);
    }

    #[tokio::test]
    async fn http1_is_not_buffered() {
        let (socket, mut client) = duplex(1 << 20);
        write_data(&mut CoalescingWriter::new(socket, None), b"HTTP", 96).await;
        assert_eq!(received(&mut client), 100);
    }
}
