//! Charges the bytes that a connection has read, but that belong to no call yet: an unfinished
//! block of headers, or an unfinished WebSocket message. Either can take megabytes.
//!
//! The parsers of HTTP/1.1 and WebSocket do not tell what they hold. It is at most what was read
//! since they last yielded something. For HTTP/2, the authority filter holds such a block.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::time::{Sleep, sleep};

use super::request_body::ARRIVAL_TIME_MAX;
use orrery_memory::{Charge, Class, Share};

/// What the charge of the connection includes.
const INCLUDED_BYTES: usize = 32 << 10;

/// Interval at which a connection without memory checks again.
const RETRY: Duration = Duration::from_millis(10);

/// Tells a connection that what it has read has been parsed. A request extension.
#[derive(Clone, Debug, Default)]
pub struct Parsed(Arc<AtomicBool>);

/// The unparsed bytes of a connection.
pub(super) struct Unparsed {
    share: Share,
    parsed: Parsed,
    /// Bytes that the parser of HTTP/1.1 or WebSocket may hold.
    bytes: usize,
    /// Bytes that the authority filter holds.
    filter_bytes: usize,
    /// The part of both that is charged, and counts as waiting for the client.
    excess_bytes: usize,
    charge: Charge,
    retry: Option<Pin<Box<Sleep>>>,
    /// Set while large headers are unfinished.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Parsed {
    /// Ends the charge for all that the connection has read.
    pub fn note(&self) {
        self.0.store(true, Relaxed);
    }
}

impl Unparsed {
    pub(super) fn new(share: Share, parsed: Parsed) -> Unparsed {
        Unparsed {
            charge: share.empty(Class::Call),
            share,
            parsed,
            bytes: 0,
            filter_bytes: 0,
            excess_bytes: 0,
            retry: None,
            deadline: None,
        }
    }

    /// Resolves once what has been read is charged, so that the connection may read more.
    ///
    /// # Errors
    /// Fails if large headers have not arrived in time.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.update();
        if self.filter_bytes > INCLUDED_BYTES
            || self.excess_bytes > 0 && self.share.calls().admitted == 0
        {
            let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(ARRIVAL_TIME_MAX)));
            if deadline.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        } else {
            self.deadline = None;
        }
        // Buffers grow by doubling.
        while self.charge.resize(2 * self.excess_bytes).is_err() {
            ready!(self.retry.get_or_insert_with(|| Box::pin(sleep(RETRY))).as_mut().poll(cx));
            self.retry = None;
        }
        Poll::Ready(Ok(()))
    }

    /// Records a read of `bytes` of HTTP/1.1 or WebSocket.
    pub(super) fn record_read(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.filter_bytes = 0;
    }

    /// Records a read of HTTP/2, after which the filter holds `bytes`.
    pub(super) fn record_filtered(&mut self, bytes: usize) {
        self.filter_bytes = bytes;
    }

    /// Releases what has been parsed, and makes the share's queue follow.
    pub(super) fn update(&mut self) {
        if self.parsed.0.swap(false, Relaxed) {
            self.bytes = 0;
        }
        let excess = (self.bytes + self.filter_bytes).saturating_sub(INCLUDED_BYTES);
        if excess > self.excess_bytes {
            self.share.enqueue(excess - self.excess_bytes);
        } else if excess < self.excess_bytes {
            self.share.dequeue(self.excess_bytes - excess);
            self.charge.force(self.charge.bytes().min(2 * excess));
        }
        self.excess_bytes = excess;
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::memory::{
        CallMemory, Priority,
        tests::{exhaust, share},
    };

    const MIB: usize = 1 << 20;

    /// Returns the charge in MiB, once the connection may read.
    fn charged_mib(unparsed: &mut Unparsed) -> Poll<Result<usize, io::ErrorKind>> {
        let polled = unparsed.poll_ready(&mut Context::from_waker(Waker::noop()));
        polled.map_ok(|()| unparsed.charge.bytes().div_ceil(MIB)).map_err(|error| error.kind())
    }

    #[tokio::test]
    async fn connection_reads_only_while_its_headers_find_memory() {
        let mut unparsed = Unparsed::new(share(), Parsed::default());
        unparsed.record_filtered(MIB);
        unparsed.parsed.note();
        assert_eq!(charged_mib(&mut unparsed), Poll::Ready(Ok(2)));
        let _others = exhaust(&unparsed.share);
        unparsed.record_filtered(2 * MIB);
        assert_eq!(charged_mib(&mut unparsed), Poll::Pending);
        unparsed.record_filtered(0);
        assert_eq!(charged_mib(&mut unparsed), Poll::Ready(Ok(0)));
    }

    #[tokio::test(start_paused = true)]
    async fn headers_have_a_deadline_and_what_follows_an_open_call_has_none() {
        let mut unparsed = Unparsed::new(share(), Parsed::default());
        let call = CallMemory::open(&unparsed.share, Priority::Normal, 0).unwrap();
        let mut after_deadline = async || {
            unparsed.record_read(MIB);
            assert!(matches!(charged_mib(&mut unparsed), Poll::Ready(Ok(_))));
            sleep(2 * ARRIVAL_TIME_MAX).await;
            charged_mib(&mut unparsed)
        };
        assert_eq!(after_deadline().await, Poll::Ready(Ok(2)));
        drop(call);
        assert_eq!(after_deadline().await, Poll::Ready(Err(io::ErrorKind::TimedOut)));
    }
}
