//! Charges a response body until the connection has written it.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::body::Body;
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use tokio::time::{Sleep, sleep};

use crate::memory::CallMemory;

/// Interval at which a paused stream checks again.
const PAUSE: Duration = Duration::from_millis(50);

/// A response body. Dropping it ends the reservation of its call.
pub(super) struct ResponseBody {
    body: Body,
    call: CallMemory,
    pause: Option<Pin<Box<Sleep>>>,
}

impl ResponseBody {
    /// Takes the body of a handler that has returned.
    pub(super) fn new(body: Body, call: CallMemory) -> ResponseBody {
        call.release_request();
        ResponseBody { body, call, pause: None }
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        while self.call.must_pause() {
            ready!(self.pause.get_or_insert_with(|| Box::pin(sleep(PAUSE))).as_mut().poll(cx));
            self.pause = None;
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let charged = |frame: Frame<Bytes>| frame.map_data(|data| self.call.unsent(data));
        Poll::Ready(frame.map(|frame| frame.map(charged)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.call.reserve_at_most(0);
    }
}
