//! A response body that asks for memory as it arrives. The source sends a list as one message of
//! any size.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use hyper::body::{Body as HttpBody, Bytes, Frame};
use tonic::{Status, body::Body};

/// Returns whether a response may grow to the given number of bytes.
pub type Admit = Arc<dyn Fn(usize) -> bool + Send + Sync>;

/// A body that ends within its message once it is no longer admitted. Unlike an error of the
/// transport, that fails the call and leaves the link in use.
pub(super) struct MeteredBody {
    body: Body,
    bytes: usize,
    admit: Option<Admit>,
}

impl MeteredBody {
    pub(super) fn new(body: Body, admit: Option<Admit>) -> MeteredBody {
        MeteredBody { body, bytes: 0, admit }
    }
}

impl HttpBody for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            self.bytes += data.len();
            if self.admit.as_ref().is_some_and(|admit| !admit(self.bytes)) {
                self.body = Body::empty();
                return Poll::Ready(None);
            }
        }
        Poll::Ready(frame)
    }
}
