//! Executes one gateway request as an in-process RPC.

use std::{sync::Arc, task::Poll, time::Duration};

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, stream};
use prost_reflect::MessageDescriptor;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Extensions, Status, Streaming, client::Grpc, metadata::MetadataMap};
use tower::util::MapResponse;

use super::{
    Gateway, Method,
    error::GatewayError,
    json_response, metadata,
    reply::{Reply, Sliced},
    request_body::{Failure, RequestBody},
    transcoder::{Piece, Transcoder},
};
use orrery_api::{grpc::for_gateway, memory::CallMemory};
use orrery_proto::RawCodec;

/// The default and maximum timeout.
const TIMEOUT_MAX: Duration = Duration::from_hours(24 * 365);

/// Size of JSON from which a unary response is streamed.
const STREAMED_BYTES_MIN: usize = 128 << 10;

type SlicingService = MapResponse<axum::Router, fn(Response) -> Response<Sliced>>;

pub(super) struct Call {
    metadata: MetadataMap,
    extensions: Extensions,
    deadline: Instant,
}

impl Call {
    pub(super) fn new(request: &Request) -> Result<Call, GatewayError> {
        let timeout = metadata::timeout(request.headers())?.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);
        let metadata = metadata::from_request(request.headers())?;
        let extensions = for_gateway(request.extensions());
        Ok(Call { metadata, extensions, deadline: Instant::now() + timeout })
    }

    pub(super) async fn unary(
        self,
        gateway: &Gateway,
        method: &Method,
        body: Body,
    ) -> Result<Response, GatewayError> {
        let (deadline, request) = self.read_request(gateway, method, body).await?;
        let mut client = gateway.client();
        let reply = client.server_streaming(request, method.path.clone(), RawCodec);
        let (meta, slices, _) = with_deadline(deadline, reply).await?.into_parts();
        let transcoder = Transcoder::new(method.response.clone(), ["", ""]);
        let (mut reply, mut json) = (Reply { slices, transcoder, deadline }, Vec::new());
        let mut headers = meta.into_headers();
        let body = loop {
            let missing = || GatewayError::new(Code::Internal, "missing response message");
            let piece;
            (piece, reply) = reply.next().await?.ok_or_else(missing)?;
            json.extend(piece.json);
            if piece.is_last {
                headers.extend(reply.finish().await?.into_headers());
                break Body::from(json);
            } else if json.len() >= STREAMED_BYTES_MIN {
                // The status is sent by then, so an error can only abort the response.
                let rest = reply.pieces().map(|piece| piece.map(|p| p.json).or(Err("aborted")));
                break Body::from_stream(stream::once(async { Ok(json) }).chain(rest));
            }
        };
        let (meta, mut response) = (MetadataMap::from_headers(headers), json_response(body));
        metadata::to_response(&meta, response.headers_mut());
        Ok(response)
    }

    pub(super) async fn server_stream(
        self,
        gateway: &Gateway,
        method: &Method,
        body: Body,
    ) -> Result<Response, GatewayError> {
        let (deadline, request) = self.read_request(gateway, method, body).await?;
        let mut client = gateway.client();
        let reply = client.server_streaming(request, method.path.clone(), RawCodec);
        Ok(respond(with_deadline(deadline, reply).await, &method.response, deadline, None).await)
    }

    /// Runs a bidirectional stream. A malformed request half-closes it, and one beyond a limit ends it.
    pub(super) async fn bidi_stream(
        self,
        gateway: &Gateway,
        method: Arc<Method>,
        body: Body,
    ) -> Result<Response, GatewayError> {
        let mut client = gateway.client();
        let (requests, failure) = self.body(gateway, body).messages(method.clone());
        let request = self.request(requests);
        let reply = client.streaming(request, method.path.clone(), RawCodec);
        let reply = with_deadline(self.deadline, reply).await;
        Ok(respond(reply, &method.response, self.deadline, Some(failure)).await)
    }

    /// Reads the single message of a request.
    async fn read_request(
        self,
        gateway: &Gateway,
        method: &Method,
        body: Body,
    ) -> Result<(Instant, tonic::Request<Bytes>), GatewayError> {
        let message = self.body(gateway, body).message(method.request.clone()).await?;
        let request = self.request(message);
        Ok((self.deadline, request))
    }

    fn body(&self, gateway: &Gateway, body: Body) -> RequestBody {
        RequestBody::new(body, CallMemory::of(&self.extensions), gateway.json_bytes_max)
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        tonic::Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }
}

impl Gateway {
    fn client(&self) -> Grpc<SlicingService> {
        Grpc::new(MapResponse::new(self.grpc.clone(), Sliced::response))
    }
}

pub(super) async fn with_deadline<T>(
    deadline: Instant,
    reply: impl Future<Output = Result<T, Status>>,
) -> Result<T, GatewayError> {
    let expired = || GatewayError::new(Code::DeadlineExceeded, "context deadline exceeded");
    if deadline <= Instant::now() {
        return Err(expired());
    }
    Ok(timeout_at(deadline, reply).await.map_err(|_| expired())??)
}

/// Returns `pieces`, which end with the error of `failure` as soon as there is one.
fn until_failure(
    pieces: impl Stream<Item = Result<Piece, GatewayError>> + Send + 'static,
    mut failure: Option<Failure>,
) -> impl Stream<Item = Result<Piece, GatewayError>> + Send + Unpin {
    let mut pieces = pieces.boxed();
    stream::poll_fn(move |context| {
        let next = pieces.poll_next_unpin(context);
        // Polled second, because it is the RPC that reads the requests.
        if !matches!(next, Poll::Ready(Some(_)))
            && let Some(Poll::Ready(outcome)) = failure.as_mut().map(|it| it.poll_unpin(context))
        {
            failure = None;
            if let Ok(error) = outcome {
                pieces = stream::empty().boxed();
                return Poll::Ready(Some(Err(error)));
            }
        }
        next
    })
}

/// Builds a streaming response: one line per message, and a last line for any error.
///
/// As in etcd, the headers wait for the first message, so that an early error sets the HTTP status.
async fn respond(
    reply: Result<tonic::Response<Streaming<Bytes>>, GatewayError>,
    desc: &MessageDescriptor,
    deadline: Instant,
    failure: Option<Failure>,
) -> Response {
    let (meta, slices, _) = match reply {
        Ok(reply) => reply.into_parts(),
        Err(err) => return stream_error(&err),
    };
    let transcoder = Transcoder::new(desc.clone(), [r#"{"result":"#, "}\n"]);
    let mut pieces = until_failure(Reply { slices, transcoder, deadline }.pieces(), failure);
    let mut response = match pieces.next().await {
        Some(Ok(first)) => {
            let mut is_in_line = false;
            let text = move |piece: Result<Piece, GatewayError>| match piece {
                Ok(Piece { json, is_last }) => {
                    is_in_line = !is_last;
                    Ok(json)
                }
                Err(_) if is_in_line => Err("aborted"),
                Err(err) => Ok(err.line()),
            };
            json_response(Body::from_stream(stream::iter([Ok(first)]).chain(pieces).map(text)))
        }
        Some(Err(err)) => stream_error(&err),
        None => return Response::default(),
    };
    metadata::to_response(&meta, response.headers_mut());
    response
}

/// Builds the response for a stream that fails before its first message.
fn stream_error(err: &GatewayError) -> Response {
    let mut response = json_response(Body::from(err.line()));
    *response.status_mut() = err.status();
    response
}
