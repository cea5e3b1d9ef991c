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
pub(super) const FLIGHT_BYTES_MAX: usize = 16 << 20;

/// Maximum chunks in flight, which bounds the overhead of many small writes.
const FLIGHT_PARCELS_MAX: usize = 64 << 10;

/// Size of the read buffer.
const READ_BYTES: usize = 64 << 10;

/// The bytes of one read, and their delivery time.
struct Parcel {
    due: Instant,
    bytes: Bytes,
}

/// Chunks that have been read but not yet delivered.
struct Flight {
    parcels: VecDeque<Parcel>,
    bytes: usize,
    /// Delivery time of the last chunk. Later chunks cannot be due earlier.
    last_due: Instant,
    /// Delivery time of EOF, once the sender has closed.
    end_due: Option<Instant>,
}

impl Flight {
    fn new() -> Flight {
        let last_due = Instant::now();
        Flight { parcels: VecDeque::new(), bytes: 0, last_due, end_due: None }
    }

    /// Returns the delivery time for bytes sent now.
    fn due(&mut self, link: &Link) -> Instant {
        self.last_due = self.last_due.max(Instant::now() + link.delay());
        self.last_due
    }

    fn push(&mut self, bytes: Bytes, link: &Link) {
        if !bytes.is_empty() {
            let due = self.due(link);
            self.bytes += bytes.len();
            self.parcels.push_back(Parcel { due, bytes });
        }
    }

    /// Caps all delivery times at the link's current delay, which may have decreased.
    fn hasten(&mut self, link: &Link) {
        let latest = Instant::now() + link.delay();
        for parcel in &mut self.parcels {
            parcel.due = parcel.due.min(latest);
        }
        self.last_due = self.last_due.min(latest);
        self.end_due = self.end_due.map(|due| due.min(latest));
    }

    fn has_room(&self) -> bool {
        self.bytes < FLIGHT_BYTES_MAX && self.parcels.len() < FLIGHT_PARCELS_MAX
    }

    /// Returns the delivery time of the next chunk or of EOF.
    fn next_due(&self) -> Option<Instant> {
        self.parcels.front().map(|parcel| parcel.due).or(self.end_due)
    }

    fn written(&mut self, count: usize) {
        self.bytes -= count;
        if self.parcels.front().is_some_and(|parcel| parcel.bytes.is_empty()) {
            self.parcels.pop_front();
        }
    }
}

/// Forwards bytes until EOF has been delivered, starting with the already received `early` bytes. A
/// read error is delivered as EOF.
///
/// # Errors
/// Fails if a write to the receiver fails.
pub(super) async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    early: Bytes,
    mut link: Link,
    timer: Timer,
) -> io::Result<()> {
    let (mut flight, mut buffer) = (Flight::new(), BytesMut::new());
    flight.push(early, &link);
    loop {
        let is_open = !link.is_cut();
        let next = flight.next_due().filter(|_| is_open);
        let is_due = next.is_some_and(|due| due <= Instant::now());
        if is_due && flight.parcels.is_empty() {
            return to.shutdown().await;
        }
        if buffer.capacity() - buffer.len() < READ_BYTES / 16 {
            buffer.reserve(READ_BYTES);
        }
        // Take the bytes out of the queue, so that it is not borrowed while reading.
        let mut first = match flight.parcels.front_mut() {
            Some(parcel) if is_due => std::mem::take(&mut parcel.bytes),
            Some(_) | None => Bytes::new(),
        };
        let event = tokio::select! {
            read = from.read_buf(&mut buffer), if flight.end_due.is_none() && flight.has_room() => {
                Event::Read(read.unwrap_or(0))
            }
            written = to.write_buf(&mut first), if is_due => Event::Written(written?),
            () = timer.until(next.unwrap_or(flight.last_due)), if next.is_some() && !is_due => {
                Event::Moved
            }
            () = link.changed() => Event::Changed,
        };
        if is_due && let Some(parcel) = flight.parcels.front_mut() {
            parcel.bytes = first;
        }
        match event {
            Event::Read(0) => flight.end_due = Some(flight.due(&link)),
            Event::Read(_) => flight.push(buffer.split().freeze(), &link),
            Event::Written(0) => return Err(io::ErrorKind::WriteZero.into()),
            Event::Written(count) => flight.written(count),
            Event::Changed => flight.hasten(&link),
            Event::Moved => {}
        }
    }
}

enum Event {
    /// Bytes read from the sender.
    Read(usize),
    /// Bytes written to the receiver.
    Written(usize),
    /// The active faults changed.
    Changed,
    /// The delivery timer fired.
    Moved,
}
