//! Executes one gateway request as an in-process RPC.

use std::{sync::Arc, time::Duration};

use axum::{
    body::{Body, BodyDataStream},
    extract::Request,
    response::Response,
};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use prost_reflect::MessageDescriptor;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Extensions, Status, Streaming, client::Grpc, metadata::MetadataMap};
use tower::util::MapResponse;

use super::{
    Gateway, Method,
    error::GatewayError,
    json::{self, JsonSplitter},
    json_response, metadata,
    reply::{Reply, Sliced},
    transcoder::{Piece, Transcoder},
};
use orrery_api::{compute, grpc::for_gateway};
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
        Ok(respond(with_deadline(deadline, reply).await, &method.response, deadline).await)
    }

    /// Runs a bidirectional stream. An invalid request half-closes it.
    pub(super) async fn bidi_stream(
        self,
        gateway: &Gateway,
        method: Arc<Method>,
        body: Body,
    ) -> Result<Response, GatewayError> {
        let mut client = gateway.client();
        let requests = requests(body, method.clone(), gateway.json_bytes_max);
        let request = self.request(requests);
        let reply = client.streaming(request, method.path.clone(), RawCodec);
        let reply = with_deadline(self.deadline, reply).await;
        Ok(respond(reply, &method.response, self.deadline).await)
    }

    /// Reads the single message of a request.
    async fn read_request(
        self,
        gateway: &Gateway,
        method: &Method,
        body: Body,
    ) -> Result<(Instant, tonic::Request<Bytes>), GatewayError> {
        let body = axum::body::to_bytes(body, gateway.json_bytes_max).await.map_err(|_| {
            GatewayError::new(Code::ResourceExhausted, "grpc: received message larger than max")
        })?;
        let desc = method.request.clone();
        let message = compute::run_sized(body.len(), move || read(&desc, &body)).await?;
        let request = self.request(message);
        Ok((self.deadline, request))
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

/// Converts a JSON body to protobuf. An empty body is an empty message.
fn read(desc: &MessageDescriptor, body: &[u8]) -> Result<Bytes, GatewayError> {
    if body.trim_ascii().is_empty() {
        return Ok(Bytes::new());
    }
    let message = json::read(desc, body);
    Ok(message.map_err(|text| GatewayError::new(Code::InvalidArgument, text))?.into())
}

/// Parses a stream of JSON requests, stopping at the first malformed one.
fn requests(
    body: Body,
    method: Arc<Method>,
    json_bytes_max: usize,
) -> impl Stream<Item = Bytes> + Send + 'static {
    struct State {
        body: BodyDataStream,
        objects: JsonSplitter,
        method: Arc<Method>,
    }
    let state = State { body: body.into_data_stream(), objects: JsonSplitter::default(), method };
    stream::unfold(state, move |mut state| async move {
        loop {
            let (mut objects, desc) = (state.objects, state.method.request.clone());
            let parse = compute::run_sized(objects.buffered(), move || {
                (objects.next_object().map(|object| json::read(&desc, &object)), objects)
            });
            let parsed;
            (parsed, state.objects) = parse.await;
            if let Some(parsed) = parsed {
                return match parsed {
                    Ok(message) => Some((Bytes::from(message), state)),
                    Err(error) => {
                        tracing::debug!(error, "failed to parse gateway stream request");
                        None
                    }
                };
            }
            if state.objects.buffered() > json_bytes_max {
                return None;
            }
            match state.body.next().await {
                Some(Ok(chunk)) => state.objects.push(&chunk),
                Some(Err(_)) | None => return None,
            }
        }
    })
}

/// Builds a streaming response: one line per message, and a last line for any error.
///
/// As in etcd, the headers wait for the first message, so that an early error sets the HTTP status.
async fn respond(
    reply: Result<tonic::Response<Streaming<Bytes>>, GatewayError>,
    desc: &MessageDescriptor,
    deadline: Instant,
) -> Response {
    let (meta, slices, _) = match reply {
        Ok(reply) => reply.into_parts(),
        Err(err) => return stream_error(&err),
    };
    let transcoder = Transcoder::new(desc.clone(), [r#"{"result":"#, "}\n"]);
    let mut pieces = Box::pin(Reply { slices, transcoder, deadline }.pieces());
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
