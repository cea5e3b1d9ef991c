//! Executes one gateway request as an in-process RPC.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    body::{Body, BodyDataStream},
    extract::Request,
    response::Response,
};
use bytes::{Buf, BufMut, Bytes};
use futures::{Stream, StreamExt, stream};
use prost_reflect::MessageDescriptor;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};
use tonic::{
    Code, Extensions, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::MetadataMap,
};

use super::{
    Gateway, Method,
    error::GatewayError,
    json::{self, Json, JsonSplitter},
    json_response, metadata,
};
use crate::grpc::for_gateway;
use base::compute;

/// The default and maximum timeout.
const TIMEOUT_MAX: Duration = Duration::from_hours(24 * 365);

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
        let reply = client.unary(request, method.path.clone(), RawCodec);
        let (meta, message, _) = with_deadline(deadline, reply).await?.into_parts();
        let desc = method.response.clone();
        let json = compute::run_sized(message.len(), move || to_json(&decode(&desc, message)?));
        let mut response = json_response(json.await?);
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
    fn client(&self) -> Grpc<axum::Router> {
        // Responses have no size limit.
        Grpc::new(self.grpc.clone()).max_decoding_message_size(usize::MAX)
    }
}

async fn with_deadline<T>(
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
                (objects.next().map(|object| json::read(&desc, &object)), objects)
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
    let (meta, messages, _) = match reply {
        Ok(reply) => reply.into_parts(),
        Err(err) => return stream_error(&err),
    };
    let mut lines = Box::pin(lines(messages, desc.clone(), deadline));
    let mut response = match lines.next().await {
        Some(Ok(first)) => {
            let rest = lines.map(|line| line.unwrap_or_else(|err| err.line()));
            let lines = stream::once(async { first }).chain(rest);
            json_response(Body::from_stream(lines.map(Ok::<_, Infallible>)))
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

/// Converts messages to JSON lines, stopping after the first error.
fn lines(
    messages: Streaming<Bytes>,
    desc: MessageDescriptor,
    deadline: Instant,
) -> impl Stream<Item = Result<Vec<u8>, GatewayError>> + Send + 'static {
    stream::unfold(Some((messages, desc)), move |state| async move {
        let (mut messages, desc) = state?;
        match next_line(&mut messages, desc.clone(), deadline).await {
            Ok(None) => None,
            Ok(Some(line)) => Some((Ok(line), Some((messages, desc)))),
            Err(err) => Some((Err(err), None)),
        }
    })
}

async fn next_line(
    messages: &mut Streaming<Bytes>,
    desc: MessageDescriptor,
    deadline: Instant,
) -> Result<Option<Vec<u8>>, GatewayError> {
    let Some(message) = with_deadline(deadline, messages.message()).await? else { return Ok(None) };
    compute::run_sized(message.len(), move || line(&desc, message)).await.map(Some)
}

fn line(desc: &MessageDescriptor, message: Bytes) -> Result<Vec<u8>, GatewayError> {
    #[derive(Serialize)]
    struct Line {
        result: Json,
    }
    let mut line = to_json(&Line { result: decode(desc, message)? })?;
    line.push(b'\n');
    Ok(line)
}

fn decode(desc: &MessageDescriptor, message: Bytes) -> Result<Json, GatewayError> {
    let json = Json::decode(desc, message);
    json.ok_or_else(|| GatewayError::new(Code::Internal, "failed to decode response"))
}

fn to_json(value: &impl Serialize) -> Result<Vec<u8>, GatewayError> {
    serde_json::to_vec(value).map_err(|error| GatewayError::new(Code::Internal, error.to_string()))
}

/// A codec that passes encoded messages through unchanged.
#[derive(Clone, Copy)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
