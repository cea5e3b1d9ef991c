//! Charges the bytes that a connection has read, but that belong to no call yet: an unfinished
//! block of headers, or an unfinished WebSocket message. Either can take megabytes.
//!
//! The parsers do not tell what they hold. It is at most what was read since they last yielded
//! something, or since the last write, which is how the control frames of HTTP/2 show.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::time::{Sleep, sleep};

use orrery_memory::{Charge, Class, Share};

/// What the charge of the connection includes.
const INCLUDED_BYTES: usize = 32 << 10;

/// Interval at which a connection without memory checks again.
const RETRY: Duration = Duration::from_millis(10);

/// Tells a connection that what it has read has been parsed. A request extension.
#[derive(Clone, Debug, Default)]
pub struct Parsed(Arc<Signals>);

#[derive(Debug, Default)]
struct Signals {
    has_parsed: AtomicBool,
    is_upgraded: AtomicBool,
}

/// The unparsed bytes of a connection.
pub(super) struct Unparsed {
    share: Share,
    parsed: Parsed,
    bytes: usize,
    charge: Charge,
    retry: Option<Pin<Box<Sleep>>>,
}

impl Parsed {
    /// Ends the charge for all that the connection has read.
    pub fn note(&self) {
        self.0.has_parsed.store(true, Relaxed);
    }

    /// Marks the connection as a WebSocket. Only [`Parsed::note`] then ends the charge, because
    /// pings may come between the fragments of a message.
    pub fn note_upgrade(&self) {
        self.0.is_upgraded.store(true, Relaxed);
    }
}

impl Unparsed {
    pub(super) fn new(share: Share, parsed: Parsed) -> Unparsed {
        Unparsed { charge: share.empty(Class::Call), share, parsed, bytes: 0, retry: None }
    }

    /// Resolves once what has been read is charged, so that the connection may read more.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.parsed.0.has_parsed.swap(false, Relaxed) {
            self.clear();
        }
        // Buffers grow by doubling.
        while self.charge.resize(2 * self.excess()).is_err() {
            ready!(self.retry.get_or_insert_with(|| Box::pin(sleep(RETRY))).as_mut().poll(cx));
            self.retry = None;
        }
        Poll::Ready(())
    }

    pub(super) fn record_read(&mut self, bytes: usize) {
        let before = self.excess();
        self.bytes += bytes;
        if self.excess() > 0 {
            self.share.enqueue(self.excess() - before);
        }
    }

    pub(super) fn record_write(&mut self, bytes: usize) {
        self.share.record_write(bytes);
        if !self.parsed.0.is_upgraded.load(Relaxed) {
            self.clear();
        }
    }

    fn clear(&mut self) {
        if self.excess() > 0 {
            self.share.dequeue(self.excess());
            self.charge.force(0);
        }
        self.bytes = 0;
    }

    fn excess(&self) -> usize {
        self.bytes.saturating_sub(INCLUDED_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::timeout;

    use super::*;
    use crate::memory::tests::{exhaust, share};

    #[tokio::test(start_paused = true)]
    async fn long_message_waits_for_memory_and_counts_as_stalled() {
        let (share, parsed) = (share(), Parsed::default());
        let mut unparsed = Unparsed::new(share.clone(), parsed.clone());
        let _others = exhaust(&share);
        unparsed.record_read(INCLUDED_BYTES);
        poll_fn(|cx| unparsed.poll_ready(cx)).await;
        unparsed.record_read(1);
        parsed.note_upgrade();
        unparsed.record_write(2);
        tokio::select! {
            () = poll_fn(|cx| unparsed.poll_ready(cx)) => panic!("read without memory"),
            closed = timeout(Duration::from_mins(1), share.stalled()) => closed.unwrap(),
        }
        parsed.note();
        poll_fn(|cx| unparsed.poll_ready(cx)).await;
    }
}
