//! Charges a request body as its handler reads it, and gives it a deadline.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{BoxError, body::Body};
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

use super::unparsed::Parsed;
use crate::{
    grpc::{refused, unfinished},
    memory::CallMemory,
};
use orrery_memory::{PROGRESS_BYTES_MIN, STALL_TIME};

/// Time for the rest of a request to arrive: the largest by default at 25 kB a second.
pub(super) const ARRIVAL_TIME_MAX: Duration = Duration::from_mins(1);

/// A request body. That of a stream has no deadline, and is charged by message instead.
pub(super) struct RequestBody {
    body: Body,
    call: CallMemory,
    parsed: Parsed,
    bytes: usize,
    /// The value of `bytes` at the last check of the deadline.
    checked_bytes: usize,
    /// When the handler first had to wait for the client, and the timer of the next check.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl RequestBody {
    pub(super) fn new(body: Body, call: CallMemory, parsed: Parsed) -> RequestBody {
        RequestBody { body, call, parsed, bytes: 0, checked_bytes: 0, waiting: None }
    }

    /// Resolves when the request has taken too long.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.call.is_lasting() {
            self.waiting = None;
            return Poll::Pending;
        }
        let start = || (Instant::now(), Box::pin(sleep(STALL_TIME)));
        let (since, timer) = self.waiting.get_or_insert_with(start);
        loop {
            ready!(timer.as_mut().poll(cx));
            let is_stalled = self.bytes - self.checked_bytes < PROGRESS_BYTES_MIN;
            self.checked_bytes = self.bytes;
            if since.elapsed() >= ARRIVAL_TIME_MAX
                || is_stalled && self.call.share().account().was_short_within(STALL_TIME)
            {
                return Poll::Ready(());
            }
            timer.as_mut().reset(Instant::now() + STALL_TIME);
        }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let status = match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                self.parsed.note();
                self.bytes += frame.data_ref().map_or(0, Bytes::len);
                let bytes = if self.call.is_lasting() { 0 } else { self.bytes };
                match self.call.expect(bytes) {
                    Ok(()) => return Poll::Ready(Some(Ok(frame))),
                    Err(refusal) => refused(refusal),
                }
            }
            Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error.into_inner()))),
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Pending => {
                ready!(self.poll_deadline(cx));
                unfinished()
            }
        };
        self.body = Body::empty();
        Poll::Ready(Some(Err(Box::new(status))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::{StreamExt, stream};
    use tokio::time::timeout;

    use super::*;
    use crate::memory::tests::{exhaust, share};

    /// Returns the time after which a body that never arrives fails, if it does.
    async fn time_to_failure(call: &CallMemory) -> Option<Duration> {
        let body = Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
        let body = Body::new(RequestBody::new(body, call.clone(), Parsed::default()));
        let start = Instant::now();
        let polled = timeout(Duration::from_hours(1), body.into_data_stream().next()).await.ok()?;
        assert!(polled.unwrap().unwrap_err().to_string().contains("has not arrived in time"));
        Some(start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_request_fails_and_does_so_earlier_for_others() {
        let call = CallMemory::unopened(&share());
        assert_eq!(time_to_failure(&call).await, Some(ARRIVAL_TIME_MAX));
        let shortage = async {
            sleep(Duration::from_secs(1)).await;
            let _others = exhaust(call.share());
            call.charge(32 << 10).unwrap_err();
        };
        assert_eq!(tokio::join!(time_to_failure(&call), shortage).0, Some(STALL_TIME));
        call.make_lasting(0).unwrap();
        assert_eq!(time_to_failure(&call).await, None);
    }
}
