//! Reads a request stream ahead into a bounded buffer.
//!
//! A service reads its next request only when it has capacity for the response. h2 stores each
//! unread DATA frame separately, at many times the size of a small request, and closes a connection
//! that has too many. This module moves their bytes into one buffer. When that is full, flow
//! control blocks the client.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

/// Maximum buffered bytes per stream: 250,000 lease renewals.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// Maximum chunk passed to the service, which copies it into a buffer that never shrinks.
const CHUNK_BYTES_MAX: usize = 16 << 10;

/// A request body that is read by a background task. Dropping it aborts the task.
pub(super) struct ReadAhead {
    queue: Arc<Queue>,
    _reader: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    /// Notified when the service has taken bytes.
    drained: Notify,
}

#[derive(Default)]
struct State {
    bytes: BytesMut,
    /// Set when the body has ended; the error, if any, is delivered after the bytes.
    end: Option<Result<(), axum::Error>>,
    waker: Option<Waker>,
}

impl ReadAhead {
    pub(super) fn new(body: Body) -> ReadAhead {
        let queue = Arc::new(Queue::default());
        let reader = tokio::spawn(read(body, queue.clone()));
        ReadAhead { queue, _reader: AbortOnDropHandle::new(reader) }
    }
}

async fn read(body: Body, queue: Arc<Queue>) {
    let mut chunks = body.into_data_stream();
    let end = loop {
        match chunks.next().await {
            Some(Ok(chunk)) => queue.update(|state| state.bytes.extend_from_slice(&chunk)),
            Some(Err(error)) => break Err(error),
            None => break Ok(()),
        }
        while queue.lock().bytes.len() >= QUEUE_BYTES_MAX {
            queue.drained.notified().await;
        }
    };
    queue.update(|state| state.end = Some(end));
}

impl Queue {
    /// Updates the state and wakes the service.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        change(&mut state);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock poisoned")
    }
}

impl HttpBody for ReadAhead {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut state = self.queue.lock();
        if !state.bytes.is_empty() {
            // Take the whole buffer, so that an idle stream holds no memory.
            let chunk = match state.bytes.len() {
                ..=CHUNK_BYTES_MAX => std::mem::take(&mut state.bytes),
                _ => state.bytes.split_to(CHUNK_BYTES_MAX),
            };
            self.queue.drained.notify_one();
            return Poll::Ready(Some(Ok(Frame::data(chunk.freeze()))));
        }
        match &mut state.end {
            Some(end) => Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err)),
            None => {
                state.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io,
        sync::atomic::{AtomicUsize, Ordering},
        time::Duration,
    };

    use futures::stream;
    use tokio::time::sleep;

    use super::*;

    const CHUNK: usize = 1024;

    /// Returns a body of numbered chunks that ends in an error, and a count of the chunks read.
    fn counting_body(chunks: usize) -> (Body, Arc<AtomicUsize>) {
        let read = Arc::new(AtomicUsize::new(0));
        let counter = read.clone();
        let chunks = stream::iter(0..chunks).map(move |number| {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok(vec![u8::try_from(number % 251).unwrap(); CHUNK])
        });
        let failure = stream::iter([Err(io::Error::other("reset"))]);
        (Body::from_stream(chunks.chain(failure)), read)
    }

    #[tokio::test(start_paused = true)]
    async fn buffers_up_to_limit_and_delivers_data_before_error() {
        let chunks = 2 * QUEUE_BYTES_MAX / CHUNK;
        let (body, read) = counting_body(chunks);
        let mut ahead = Body::new(ReadAhead::new(body)).into_data_stream();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(read.load(Ordering::Relaxed), QUEUE_BYTES_MAX / CHUNK);

        let mut all = Vec::new();
        let error = loop {
            match ahead.next().await.expect("stream ended without the error") {
                Ok(chunk) => all.extend(chunk),
                Err(error) => break error,
            }
        };
        let sent = (0..chunks).flat_map(|number| [u8::try_from(number % 251).unwrap(); CHUNK]);
        assert!(all.into_iter().eq(sent));
        assert_eq!(error.to_string(), "reset");
    }

    #[tokio::test(start_paused = true)]
    async fn releases_body_on_drop() {
        let (body, read) = counting_body(2 * QUEUE_BYTES_MAX / CHUNK);
        let ahead = ReadAhead::new(body);
        sleep(Duration::from_secs(1)).await;
        drop(ahead);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(Arc::strong_count(&read), 1);
    }
}
