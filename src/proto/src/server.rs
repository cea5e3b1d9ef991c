//! Serves the methods of the generated service traits with tonic.
//!
//! tonic's request handling is generic over the messages. Unary methods therefore give it encoded
//! requests and boxed responses, so that it is compiled once instead of once per method. A
//! request is thus decoded only when its stream has ended.

use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, TryFutureExt, future::BoxFuture};
use prost::Message;
use tonic::{Request, Response, Status, Streaming, body::Body, codec, server::Grpc};
use tower::service_fn;

use super::codec::{Codec, Encode, UntypedCodec};

/// The result of a handler.
pub type RpcResult<T> = Result<Response<T>, Status>;

type ResponseFuture = BoxFuture<'static, http::Response<Body>>;

/// Serves an HTTP request, whose messages may have up to the given number of bytes.
type Serve = dyn Fn(http::Request<Body>, usize) -> ResponseFuture + Send + Sync;

type UntypedHandler =
    dyn Fn(Request<Bytes>) -> BoxFuture<'static, RpcResult<Box<dyn Encode>>> + Send + Sync;

/// A gRPC method and its handler.
#[derive(Clone)]
pub struct Method {
    path: &'static str,
    serve: Arc<Serve>,
}

impl Method {
    /// Returns the HTTP path: `/etcdserverpb.KV/Range`.
    pub fn path(&self) -> &'static str {
        self.path
    }

    /// Serves one call. A request message of over `message_bytes_max` fails it.
    pub fn call(&self, request: http::Request<Body>, message_bytes_max: usize) -> ResponseFuture {
        (self.serve)(request, message_bytes_max)
    }

    pub(super) fn unary<T, Q, A, F>(
        path: &'static str,
        service: &Arc<T>,
        handler: fn(Arc<T>, Request<Q>) -> F,
    ) -> Method
    where
        T: Send + Sync + 'static,
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Future<Output = RpcResult<A>> + Send + 'static,
    {
        let service = service.clone();
        let handler: Arc<UntypedHandler> = Arc::new(move |request| {
            let (metadata, extensions, message) = request.into_parts();
            let message = match Q::decode(message) {
                Ok(message) => message,
                Err(error) => return malformed(&error),
            };
            let reply =
                handler(service.clone(), Request::from_parts(metadata, extensions, message));
            Box::pin(reply.map_ok(|response| response.map(|it| Box::new(it) as Box<dyn Encode>)))
        });
        Method::untyped(path, handler)
    }

    fn untyped(path: &'static str, handler: Arc<UntypedHandler>) -> Method {
        let serve = move |request, bytes_max| -> ResponseFuture {
            let handler = handler.clone();
            let handler = service_fn(move |request| handler(request));
            Box::pin(async move { server(UntypedCodec, bytes_max).unary(handler, request).await })
        };
        Method { path, serve: Arc::new(serve) }
    }

    pub(super) fn server_stream<T, Q, A, S, F>(
        path: &'static str,
        service: &Arc<T>,
        handler: fn(Arc<T>, Request<Q>) -> F,
    ) -> Method
    where
        T: Send + Sync + 'static,
        Q: Message + Default + 'static,
        A: Message + 'static,
        S: Stream<Item = Result<A, Status>> + Send + 'static,
        F: Future<Output = RpcResult<S>> + Send + 'static,
    {
        let service = service.clone();
        let serve = move |request, bytes_max| -> ResponseFuture {
            let service = service.clone();
            let handler = service_fn(move |request| handler(service.clone(), request));
            let mut server = server(Codec::default(), bytes_max);
            Box::pin(async move { server.server_streaming(handler, request).await })
        };
        Method { path, serve: Arc::new(serve) }
    }

    pub(super) fn bidi_stream<T, Q, A, S, F>(
        path: &'static str,
        service: &Arc<T>,
        handler: fn(Arc<T>, Request<Streaming<Q>>) -> F,
    ) -> Method
    where
        T: Send + Sync + 'static,
        Q: Message + Default + 'static,
        A: Message + 'static,
        S: Stream<Item = Result<A, Status>> + Send + 'static,
        F: Future<Output = RpcResult<S>> + Send + 'static,
    {
        let service = service.clone();
        let serve = move |request, bytes_max| -> ResponseFuture {
            let service = service.clone();
            let handler = service_fn(move |request| handler(service.clone(), request));
            let mut server = server(Codec::default(), bytes_max);
            Box::pin(async move { server.streaming(handler, request).await })
        };
        Method { path, serve: Arc::new(serve) }
    }
}

fn server<C: codec::Codec>(codec: C, message_bytes_max: usize) -> Grpc<C> {
    Grpc::new(codec).max_decoding_message_size(message_bytes_max)
}

/// Fails a call whose request cannot be decoded, with the status that tonic's decoder gives.
fn malformed(error: &prost::DecodeError) -> BoxFuture<'static, RpcResult<Box<dyn Encode>>> {
    Box::pin(std::future::ready(Err(Status::internal(error.to_string()))))
}
