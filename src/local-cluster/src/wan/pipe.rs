//! One direction of an emulated connection: delivers bytes in order after the link's delay.

use std::{collections::VecDeque, io};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::Instant,
};

use super::{fault::Link, timer::Timer};

/// Maximum bytes in flight per direction; the rest wait in the sender's socket buffer. Allows 98
/// MB/s at the longest built-in one-way delay of 171 ms.
pub(super) const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// Maximum chunks in flight, which bounds the overhead of many small writes.
const IN_FLIGHT_CHUNKS_MAX: usize = 64 << 10;

/// Size of the read buffer.
const READ_BYTES: usize = 64 << 10;

/// The bytes of one read, and their delivery time.
struct Chunk {
    due: Instant,
    bytes: Bytes,
}

/// Chunks that have been read but not yet delivered.
struct DelayQueue {
    chunks: VecDeque<Chunk>,
    bytes: usize,
    /// Delivery time of the last chunk. Later chunks cannot be due earlier.
    last_due: Instant,
    /// Delivery time of EOF, once the sender has closed.
    eof_due: Option<Instant>,
}

impl DelayQueue {
    fn new() -> DelayQueue {
        let last_due = Instant::now();
        DelayQueue { chunks: VecDeque::new(), bytes: 0, last_due, eof_due: None }
    }

    /// Returns the delivery time for bytes sent now.
    fn due(&mut self, link: &Link) -> Instant {
        self.last_due = self.last_due.max(Instant::now() + link.packet_delay());
        self.last_due
    }

    fn push(&mut self, bytes: Bytes, link: &Link) {
        if !bytes.is_empty() {
            let due = self.due(link);
            self.bytes += bytes.len();
            self.chunks.push_back(Chunk { due, bytes });
        }
    }

    /// Caps all delivery times at the link's current delay, which may have decreased.
    fn reschedule(&mut self, link: &Link) {
        let latest = Instant::now() + link.delay();
        for chunk in &mut self.chunks {
            chunk.due = chunk.due.min(latest);
        }
        self.last_due = self.last_due.min(latest);
        self.eof_due = self.eof_due.map(|due| due.min(latest));
    }

    fn has_space(&self) -> bool {
        self.bytes < IN_FLIGHT_BYTES_MAX && self.chunks.len() < IN_FLIGHT_CHUNKS_MAX
    }

    /// Returns the delivery time of the next chunk or of EOF.
    fn next_due(&self) -> Option<Instant> {
        self.chunks.front().map(|chunk| chunk.due).or(self.eof_due)
    }

    fn consume(&mut self, count: usize) {
        self.bytes -= count;
        if self.chunks.front().is_some_and(|chunk| chunk.bytes.is_empty()) {
            self.chunks.pop_front();
        }
    }
}

/// Forwards bytes until EOF has been delivered, starting with the already received `early` bytes. A
/// read error is delivered as EOF.
///
/// # Errors
/// Fails if a write to the receiver fails.
pub(super) async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    early: Bytes,
    mut link: Link,
    timer: Timer,
) -> io::Result<()> {
    let (mut queue, mut buffer) = (DelayQueue::new(), BytesMut::new());
    queue.push(early, &link);
    loop {
        let is_open = !link.is_cut();
        let next = queue.next_due().filter(|_| is_open);
        let is_due = next.is_some_and(|due| due <= Instant::now());
        if is_due && queue.chunks.is_empty() {
            return to.shutdown().await;
        }
        if buffer.capacity() - buffer.len() < READ_BYTES / 16 {
            buffer.reserve(READ_BYTES);
        }
        // Take the bytes out of the queue, so that it is not borrowed while reading.
        let mut first = match queue.chunks.front_mut() {
            Some(chunk) if is_due => std::mem::take(&mut chunk.bytes),
            Some(_) | None => Bytes::new(),
        };
        let event = tokio::select! {
            read = from.read_buf(&mut buffer), if queue.eof_due.is_none() && queue.has_space() => {
                Event::Read(read.unwrap_or(0))
            }
            written = to.write_buf(&mut first), if is_due => Event::Written(written?),
            () = timer.wait_until(next.unwrap_or(queue.last_due)), if next.is_some() && !is_due => {
                Event::Due
            }
            () = link.changed() => Event::FaultsChanged,
        };
        if is_due && let Some(chunk) = queue.chunks.front_mut() {
            chunk.bytes = first;
        }
        match event {
            Event::Read(0) => queue.eof_due = Some(queue.due(&link)),
            Event::Read(_) => queue.push(buffer.split().freeze(), &link),
            Event::Written(0) => return Err(io::ErrorKind::WriteZero.into()),
            Event::Written(count) => queue.consume(count),
            Event::FaultsChanged => queue.reschedule(&link),
            Event::Due => {}
        }
    }
}

enum Event {
    /// Bytes read from the sender.
    Read(usize),
    /// Bytes written to the receiver.
    Written(usize),
    /// The active faults changed.
    FaultsChanged,
    /// The delivery timer fired.
    Due,
}
