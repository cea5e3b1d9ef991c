//! Framed reader and writer for an established peer connection.

use std::{io, time::Duration};

use bytes::BytesMut;
use prometheus_client::metrics::counter::Counter;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf},
    time::{Interval, MissedTickBehavior, interval},
};

use crate::{
    frame::{self, Decoder},
    message::{self, Message},
};
use orrery_net::Stream;
use orrery_telemetry::PeerMetrics;

/// Bytes to coalesce into one write. Larger writes are no cheaper, and later messages cannot
/// overtake buffered ones.
const WRITE_BATCH_BYTES: usize = 256 << 10;

/// A write buffer that has grown beyond this size is freed once drained.
const RETAINED_BYTES_MAX: usize = 1 << 20;

/// Maximum number of delayed messages; far below the request window of any lane.
const DELAYED_MAX: usize = 16;

/// Configuration shared by all peer connections of a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionConfig {
    pub(super) group: u32,
    pub(super) payload_bytes_max: usize,
    /// Approximate idle time after which a connection is considered dead.
    pub(super) dead_after: Duration,
}

pub(super) fn quarter(period: Duration) -> Duration {
    (period / 4).max(Duration::from_millis(1))
}

/// Returns a ticker that fires 4 times per `period`. A late tick delays the following ones.
pub(super) fn quarter_ticker(period: Duration) -> Interval {
    let mut ticks = interval(quarter(period));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// The reason a connection was closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("connection closed by peer")]
    Closed,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] frame::Error),
    #[error("{0}")]
    Message(#[from] message::Error),
    #[error("message for unknown Raft group {0}")]
    UnknownGroup(u32),
    #[error("unexpected message kind {0} on this lane")]
    Unexpected(u8),
    #[error("request window exceeded")]
    WindowExceeded,
    #[error("peer is unresponsive")]
    IdleTimeout,
}

pub(super) struct Wire {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
}

impl Wire {
    /// Wraps `stream`. `received` holds any bytes already read from it.
    pub(super) fn new(stream: Stream, received: BytesMut, config: ConnectionConfig) -> Wire {
        let (read, write) = tokio::io::split(stream);
        let decoder = Decoder::new(received, config.payload_bytes_max);
        Wire {
            reader: Reader { read, decoder, group: config.group, bytes: Counter::default() },
            writer: Writer {
                write,
                out: BytesMut::new(),
                delayed: 0,
                group: config.group,
                unflushed: false,
                blocked: false,
                progressed: false,
                bytes: Counter::default(),
            },
        }
    }

    /// Attributes further traffic to the metrics of `peer`.
    pub(super) fn with_metrics(mut self, peer: &PeerMetrics) -> Wire {
        self.reader.bytes = peer.received_bytes.clone();
        self.writer.bytes = peer.sent_bytes.clone();
        self
    }
}

pub(super) struct Reader {
    read: ReadHalf<Stream>,
    decoder: Decoder,
    group: u32,
    bytes: Counter,
}

impl Reader {
    /// Returns the next message and its frame ID. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<(u64, Message), Error> {
        loop {
            if let Some(frame) = self.decoder.decode()? {
                if frame.group != self.group {
                    return Err(Error::UnknownGroup(frame.group));
                }
                return Ok((frame.id, Message::decode(frame.kind, frame.payload)?));
            }
            match self.read.read_buf(self.decoder.space()).await? {
                0 => return Err(Error::Closed),
                read => drop(self.bytes.inc_by(read as u64)),
            }
        }
    }
}

pub(super) struct Writer {
    write: WriteHalf<Stream>,
    /// Encoded frames not yet written.
    out: BytesMut,
    /// Number of messages in `out` if all of them may wait, otherwise 0.
    delayed: usize,
    group: u32,
    /// Written bytes may still be buffered in the stream, as with TLS.
    unflushed: bool,
    /// The last write was partial.
    blocked: bool,
    progressed: bool,
    bytes: Counter,
}

impl Writer {
    /// Buffers a message for the next `drain`.
    pub(super) fn put(&mut self, id: u64, message: &Message) {
        frame::encode(&mut self.out, self.group, message.kind(), id, |out| message.encode(out));
        self.end_delay();
    }

    /// Buffers a message that nothing waits for. It is written with the next other message, or
    /// after [`Writer::end_delay`], which saves a write and a wake-up of the peer.
    pub(super) fn put_delayed(&mut self, id: u64, message: &Message) {
        let delayed = if self.has_output() { 0 } else { (self.delayed + 1) % DELAYED_MAX };
        self.put(id, message);
        self.delayed = delayed;
    }

    pub(super) fn is_delaying(&self) -> bool {
        self.delayed > 0
    }

    pub(super) fn end_delay(&mut self) {
        self.delayed = 0;
    }

    /// Returns `false` once the buffer should be drained before adding more messages.
    pub(super) fn has_capacity(&self) -> bool {
        self.out.len() < WRITE_BATCH_BYTES
    }

    pub(super) fn has_output(&self) -> bool {
        !self.is_delaying() && (!self.out.is_empty() || self.unflushed)
    }

    /// Writes all buffered messages in as few writes as possible. Cancel safe: the next call
    /// resumes.
    pub(super) async fn drain(&mut self) -> io::Result<()> {
        while !self.out.is_empty() {
            self.unflushed = true;
            match self.write.write_buf(&mut self.out).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => drop(self.bytes.inc_by(written as u64)),
            }
            self.progressed |= self.blocked;
            self.blocked = !self.out.is_empty();
        }
        if self.unflushed {
            self.write.flush().await?;
            self.unflushed = false;
        }
        if self.out.capacity() > RETAINED_BYTES_MAX {
            self.out = BytesMut::new();
        }
        Ok(())
    }

    /// Returns whether the peer has consumed data since the last call. That is inferred when a
    /// partial write, which means the socket buffers were full, is followed by a successful one.
    pub(super) fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.progressed)
    }

    /// Drains the buffer and shuts down the write half.
    pub(super) async fn finish(mut self) -> io::Result<()> {
        self.drain().await?;
        self.write.shutdown().await
    }
}
