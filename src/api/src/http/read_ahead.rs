//! Reads an HTTP/2 request body ahead into a bounded buffer, and charges that to the call.
//!
//! h2 accepts a full window for each stream, whether or not its handler reads, and nothing else
//! could count those bytes. It also stores each unread DATA frame separately, at many times the
//! size of a small request, and closes a connection that has too many. This module joins small
//! frames. When the buffer is full, flow control blocks the client.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker, ready},
};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use hyper::{
    body::{Body as HttpBody, Frame},
    rt::Executor,
};

use crate::{
    grpc::refused,
    memory::{CallMemory, INCLUDED_BYTES},
};
use orrery_memory::Charge;

/// Maximum buffered bytes per stream: 250,000 lease renewals.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// What h2 holds of a stream that is not read: a window of small frames, with their overhead.
const BLOCKED_BYTES: usize = 8 << 20;

/// Size up to which frames are joined. The service copies a chunk into a buffer that never shrinks.
const CHUNK_BYTES_MAX: usize = 16 << 10;

/// A shorter frame is copied, so that it does not pin the connection's read buffer.
const COPIED_BYTES_MAX: usize = 8 << 10;

/// A request body that is read even while its handler does not.
pub(super) struct ReadAhead(Arc<Mutex<State>>);

struct State {
    /// `None` once it has ended or failed, or the handler has dropped it.
    body: Option<Body>,
    chunks: VecDeque<Bytes>,
    /// The small frames after `chunks`.
    joined: BytesMut,
    /// Bytes in `chunks` and `joined`.
    bytes: usize,
    /// Bytes that the handler has taken.
    taken: usize,
    call: CallMemory,
    charge: Option<Charge>,
    /// Delivered after the bytes.
    error: Option<axum::Error>,
    handler: Option<Waker>,
    /// The task that reads `body`.
    reader: Option<Waker>,
}

impl ReadAhead {
    /// Reads what has arrived of `body`, and the rest in a task of `executor`.
    pub(super) fn new(
        body: Body,
        call: CallMemory,
        executor: &impl Executor<futures::future::BoxFuture<'static, ()>>,
    ) -> ReadAhead {
        let mut state = State {
            body: Some(body),
            chunks: VecDeque::new(),
            joined: BytesMut::new(),
            bytes: 0,
            taken: 0,
            call,
            charge: None,
            error: None,
            handler: None,
            reader: None,
        };
        // A no-op waker suffices: the task registers its own.
        let has_ended = state.poll_read(&mut Context::from_waker(Waker::noop())).is_ready();
        let state = Arc::new(Mutex::new(state));
        if !has_ended {
            let state = state.clone();
            executor.execute(Box::pin(poll_fn(move |cx| lock(&state).poll_task(cx))));
        }
        ReadAhead(state)
    }
}

impl State {
    fn poll_task(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let before = self.bytes;
        let polled = self.poll_read(cx);
        self.reader = Some(cx.waker().clone());
        if polled.is_ready() || self.bytes > before {
            self.handler.take().into_iter().for_each(Waker::wake);
        }
        polled
    }

    /// Reads until the body has ended, has nothing more, or the buffer is full.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(body) = &mut self.body {
            if self.bytes >= QUEUE_BYTES_MAX {
                return Poll::Pending;
            }
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => self.push(frame.into_data().unwrap_or_default()),
                Some(Err(error)) => self.end(Some(error)),
                None => self.end(None),
            }
        }
        Poll::Ready(())
    }

    fn push(&mut self, data: Bytes) {
        self.bytes += data.len();
        let is_copied = data.len() < COPIED_BYTES_MAX;
        if !self.joined.is_empty()
            && (!is_copied || self.joined.len() + data.len() > CHUNK_BYTES_MAX)
        {
            self.chunks.push_back(std::mem::take(&mut self.joined).freeze());
        }
        if is_copied {
            self.joined.extend_from_slice(&data);
        } else {
            self.chunks.push_back(data);
        }
        let needed = self.needed_bytes();
        let charged = match &mut self.charge {
            _ if needed == 0 => Ok(()),
            Some(charge) => charge.resize(needed),
            None => self.call.charge(needed).map(|charge| self.charge = Some(charge)),
        };
        if let Err(refusal) = charged {
            self.discard();
            self.end(Some(axum::Error::new(refused(refusal))));
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        // Takes the whole buffer, so that an idle stream holds no memory.
        let joined = || std::mem::take(&mut self.joined).freeze();
        let chunk =
            Some(self.chunks.pop_front().unwrap_or_else(joined)).filter(|c| !c.is_empty())?;
        if self.bytes >= QUEUE_BYTES_MAX {
            self.reader.take().into_iter().for_each(Waker::wake);
        }
        self.bytes -= chunk.len();
        self.taken += chunk.len();
        match (self.needed_bytes(), &mut self.charge) {
            (0, charge) => *charge = None,
            (needed, Some(charge)) => charge.force(needed),
            (_, None) => {}
        }
        Some(chunk)
    }

    fn needed_bytes(&self) -> usize {
        let blocked = if self.bytes >= QUEUE_BYTES_MAX { BLOCKED_BYTES } else { 0 };
        // A request that was admitted for its announced size must not fail while it arrives.
        let covered = self.call.expected().saturating_sub(self.taken).max(INCLUDED_BYTES);
        self.bytes.saturating_sub(covered) + blocked
    }

    fn discard(&mut self) {
        self.chunks = VecDeque::new();
        self.joined = BytesMut::new();
        self.bytes = 0;
        self.charge = None;
    }

    fn end(&mut self, error: Option<axum::Error>) {
        self.body = None;
        self.error = error;
    }
}

impl HttpBody for ReadAhead {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut state = lock(&self.0);
        if let Some(chunk) = state.pop() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        if state.body.is_none() {
            return Poll::Ready(state.error.take().map(Err));
        }
        state.handler = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        state.discard();
        if state.body.take().is_some() {
            state.reader.take().into_iter().for_each(Waker::wake);
        }
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("lock is not poisoned")
}

#[cfg(test)]
mod tests {
    use std::{
        io,
        sync::atomic::{AtomicUsize, Ordering},
        time::Duration,
    };

    use futures::{StreamExt, stream};
    use hyper_util::rt::TokioExecutor;
    use tokio::time::sleep;

    use super::*;
    use crate::memory::tests::{exhaust, share};
    use orrery_memory::Share;

    const CHUNKS: usize = 4096;

    /// Alternates between frames that are joined and frames that are not.
    fn chunk(number: usize) -> Vec<u8> {
        vec![
            u8::try_from(number % 251).unwrap();
            if number.is_multiple_of(8) { 9216 } else { 1024 }
        ]
    }

    /// Returns a body of 8 MiB that ends in an error, and a count of the bytes that were read.
    fn counting_body(share: &Share) -> (ReadAhead, Arc<AtomicUsize>) {
        let read = Arc::new(AtomicUsize::new(0));
        let counter = read.clone();
        let chunks = stream::iter(0..CHUNKS).map(chunk).map(move |chunk| {
            counter.fetch_add(chunk.len(), Ordering::Relaxed);
            Ok(chunk)
        });
        let body = Body::from_stream(chunks.chain(stream::iter([Err(io::Error::other("reset"))])));
        (ReadAhead::new(body, CallMemory::unopened(share), &TokioExecutor::new()), read)
    }

    #[tokio::test(start_paused = true)]
    async fn buffers_up_to_limit_and_delivers_data_before_error() {
        let share = share();
        let (body, read) = counting_body(&share);
        let mut ahead = Body::new(body).into_data_stream();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(read.load(Ordering::Relaxed), QUEUE_BYTES_MAX);
        assert!(share.account().usage().used_bytes > QUEUE_BYTES_MAX);

        let mut all = Vec::new();
        let error = loop {
            match ahead.next().await.expect("stream ended without the error") {
                Ok(chunk) => all.extend(chunk),
                Err(error) => break error,
            }
        };
        assert!(all.into_iter().eq((0..CHUNKS).flat_map(chunk)));
        assert_eq!(error.to_string(), "reset");
        assert_eq!(share.account().usage().used_bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn releases_body_and_charge_on_drop() {
        let share = share();
        let (ahead, read) = counting_body(&share);
        sleep(Duration::from_secs(1)).await;
        drop(ahead);
        assert_eq!(Arc::strong_count(&read), 1);
        assert_eq!(share.account().usage().used_bytes, 0);
    }

    #[tokio::test]
    async fn admitted_request_needs_no_further_memory() {
        let call = CallMemory::unopened(&share());
        call.expect(60_000).unwrap();
        let _others = exhaust(call.share());
        let body = ReadAhead::new(Body::from(vec![0; 60_000]), call, &TokioExecutor::new());
        assert_eq!(axum::body::to_bytes(Body::new(body), usize::MAX).await.unwrap().len(), 60_000);
    }

    #[tokio::test]
    async fn fails_at_once_without_memory() {
        let share = share();
        let _others = exhaust(&share);
        let (body, read) = counting_body(&share);
        let error = Body::new(body).into_data_stream().next().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("too many requests"), "{error}");
        assert_eq!(Arc::strong_count(&read), 1);
    }
}
