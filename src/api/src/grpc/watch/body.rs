//! The body of a watch stream, which the hub encodes instead of tonic.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
};

use axum::{body::Body, response::Response};
use futures::{StreamExt, stream::BoxStream};
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Bytes, Frame};
use tonic::Status;

use crate::grpc::status;

type Chunks = BoxStream<'static, Result<Bytes, Status>>;

/// Response extension with the real body.
#[derive(Clone)]
pub(super) struct EncodedResponses(Arc<Mutex<Option<Chunks>>>);

/// `None` once the trailers are sent.
struct WatchBody(Option<Chunks>);

impl EncodedResponses {
    pub(super) fn new(chunks: Chunks) -> EncodedResponses {
        EncodedResponses(Arc::new(Mutex::new(Some(chunks))))
    }
}

/// Gives the response of a watch stream its body. Leaves others unchanged.
pub(crate) fn attach(mut response: Response) -> Response {
    if let Some(EncodedResponses(chunks)) = response.extensions_mut().remove() {
        let chunks = chunks.lock().expect("lock is not poisoned").take();
        *response.body_mut() = Body::new(WatchBody(chunks));
    }
    response
}

impl HttpBody for WatchBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some(chunks) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(chunks.poll_next_unpin(context)) {
            Some(Ok(chunk)) => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
            Some(Err(status)) => status,
            None => status::ok_with(Default::default()),
        };
        self.0 = None;
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).expect("message is percent-encoded");
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
