//! Reads the JSON of a request as protobuf messages, within the limits on its size and memory.

use std::sync::Arc;

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use prost_reflect::MessageDescriptor;
use tokio::sync::oneshot;
use tonic::Code;

use super::{
    Method,
    error::GatewayError,
    json::{self, JsonSplitter},
};
use orrery_api::{compute, grpc::body_status, memory::CallMemory};

/// The memory of a request as a multiple of its JSON, which is decoded and then copied to the RPC.
const COPIES: usize = 3;

/// Receives the error with which a stream of requests has ended, if any.
pub(super) type Failure = oneshot::Receiver<GatewayError>;

/// The body of a request.
pub(super) struct RequestBody {
    chunks: BodyDataStream,
    memory: CallMemory,
    /// Maximum size of the body, or of one object of a stream.
    bytes_max: usize,
}

impl RequestBody {
    pub(super) fn new(body: Body, memory: CallMemory, bytes_max: usize) -> RequestBody {
        RequestBody { chunks: body.into_data_stream(), memory, bytes_max }
    }

    /// Reads the single message of a request. An empty body is an empty message.
    pub(super) async fn message(mut self, desc: MessageDescriptor) -> Result<Bytes, GatewayError> {
        let announced = hyper::body::Body::size_hint(&self.chunks).lower();
        let announced = usize::try_from(announced).unwrap_or(usize::MAX);
        self.make_room(announced).await?;
        let mut body = Vec::with_capacity(announced);
        while let Some(chunk) = self.next_chunk(body.len()).await? {
            body.extend_from_slice(&chunk);
        }
        if body.trim_ascii().is_empty() {
            return Ok(Bytes::new());
        }
        let message = compute::run_sized(body.len(), move || json::read(&desc, &body)).await;
        Ok(message.map_err(|text| GatewayError::new(Code::InvalidArgument, text))?.into())
    }

    /// Parses a stream of requests. As in etcd, a malformed one only ends that stream.
    pub(super) fn messages(
        self,
        method: Arc<Method>,
    ) -> (impl Stream<Item = Bytes> + Send + 'static, Failure) {
        let (report, failure) = oneshot::channel();
        let state = (self, JsonSplitter::default(), method, report);
        let messages =
            stream::unfold(state, |(mut body, mut objects, method, report)| async move {
                match body.next_message(&mut objects, &method.request).await {
                    Ok(message) => Some((message?, (body, objects, method, report))),
                    Err(error) => {
                        // The response may have ended already.
                        let _ = report.send(error);
                        None
                    }
                }
            });
        (messages, failure)
    }

    async fn next_message(
        &mut self,
        objects: &mut JsonSplitter,
        desc: &MessageDescriptor,
    ) -> Result<Option<Bytes>, GatewayError> {
        loop {
            let (mut owned, desc) = (std::mem::take(objects), desc.clone());
            let parse = compute::run_sized(owned.buffered(), move || {
                (owned.next_object().map(|object| json::read(&desc, &object)), owned)
            });
            let parsed;
            (parsed, *objects) = parse.await;
            match parsed {
                Some(Ok(message)) => return Ok(Some(message.into())),
                Some(Err(error)) => {
                    tracing::debug!(error, "failed to parse gateway stream request");
                    return Ok(None);
                }
                None => {}
            }
            match self.next_chunk(objects.buffered()).await? {
                Some(chunk) => objects.push(&chunk),
                None => return Ok(None),
            }
        }
    }

    /// Returns the next chunk, once there is room to add it to the `buffered` bytes.
    async fn next_chunk(&mut self, buffered: usize) -> Result<Option<Bytes>, GatewayError> {
        let chunk = self.chunks.next().await.transpose();
        let chunk = chunk.map_err(body_status)?;
        self.make_room(buffered + chunk.as_ref().map_or(0, Bytes::len)).await?;
        Ok(chunk)
    }

    async fn make_room(&mut self, bytes: usize) -> Result<(), GatewayError> {
        if bytes > self.bytes_max {
            let text = "grpc: received message larger than max";
            return Err(GatewayError::new(Code::ResourceExhausted, text));
        }
        Ok(self.memory.wait_to_receive(COPIES * bytes).await?)
    }
}
