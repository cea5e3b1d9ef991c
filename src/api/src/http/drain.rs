//! Drains request bodies that a handler did not read.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, Bytes};
use hyper::body::{Body, Frame, SizeHint};
use tokio::{runtime::Handle, time::timeout};

use super::unparsed::Parsed;
use crate::memory::CallMemory;

/// Maximum bytes to drain. No real client sends this much to an endpoint that ignores the body.
const BYTES_MAX: usize = 64 << 20;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A body that is drained when dropped. HTTP/2 resets a stream whose body is unread, and the client
/// then misses the response.
pub(super) struct DrainOnDrop<B: Body<Data = Bytes> + Send + Unpin + 'static> {
    body: Option<B>,
    /// The call counts as open while its body is drained.
    call: CallMemory,
    parsed: Parsed,
}

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> DrainOnDrop<B> {
    pub(super) fn new(body: B, call: CallMemory, parsed: Parsed) -> DrainOnDrop<B> {
        DrainOnDrop { body: Some(body), call, parsed }
    }
}

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> Body for DrainOnDrop<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> Drop for DrainOnDrop<B> {
    fn drop(&mut self) {
        let unread = self.body.take().filter(|body| !body.is_end_stream());
        // No runtime means that the process is exiting.
        if let (Some(body), Ok(runtime)) = (unread, Handle::try_current()) {
            runtime
                .spawn(timeout(DRAIN_TIMEOUT, drain(body, self.call.clone(), self.parsed.clone())));
        }
    }
}

async fn drain<B: Body<Data = Bytes> + Unpin>(mut body: B, _call: CallMemory, parsed: Parsed) {
    let mut remaining = BYTES_MAX;
    while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        parsed.note();
        let bytes = frame.data_ref().map_or(0, Buf::remaining);
        let Some(rest) = remaining.checked_sub(bytes) else { return };
        remaining = rest;
    }
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
    };

    use super::*;

    /// A body with a fixed number of chunks, and a counter of the chunks read.
    struct ChunkedBody(usize, Arc<AtomicUsize>);

    impl Body for ChunkedBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            if self.1.load(Ordering::Relaxed) == self.0 {
                return Poll::Ready(None);
            }
            self.1.fetch_add(1, Ordering::Relaxed);
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&[0; 1 << 20])))))
        }
    }

    #[tokio::test]
    async fn drains_unread_body_up_to_limit() {
        for (chunks, expected) in [(0, 0), (3, 3), (100, 65)] {
            let read = Arc::new(AtomicUsize::new(0));
            let call = CallMemory::unopened(&crate::memory::tests::share());
            drop(DrainOnDrop::new(ChunkedBody(chunks, read.clone()), call, Parsed::default()));
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            assert_eq!(read.load(Ordering::Relaxed), expected);
        }
    }
}
