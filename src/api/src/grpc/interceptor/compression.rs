//! gRPC message compression, hand-written to match grpc-go's behaviour and error messages.
//!
//! As in etcd, responses are compressed only if the request was: gzip is slower than most networks.

use std::{
    io::{Read, Write},
    mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::{BoxError, body::Body, extract::Request, response::Response};
use bytes::{BufMut, BytesMut};
use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue};
use hyper::body::{Body as HttpBody, Bytes, Frame};
use tonic::Status;

use super::{RpcError, frames::PREFIX};
use crate::{
    compute,
    grpc::{http_header, refused},
    memory::CallMemory,
};

static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const GZIP: HeaderValue = HeaderValue::from_static("gzip");

/// The flag byte of a compressed message.
const COMPRESSED: u8 = 1;

/// A response of over 1/N of the memory target is sent uncompressed, rather than held in memory.
const MEMORY_DIVISOR: usize = 1024;

/// The message encoding of an RPC, used in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Plain,
    Gzip,
}

impl Encoding {
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Encoding, RpcError> {
        match http_header::find(headers, ENCODING.as_str()).map(HeaderValue::as_bytes) {
            None | Some(b"" | b"identity") => Ok(Encoding::Plain),
            Some(b"gzip") => Ok(Encoding::Gzip),
            Some(other) => {
                Err(RpcError::UnknownEncoding(String::from_utf8_lossy(other).into_owned()))
            }
        }
    }

    /// Decompresses the messages of `request`, each to at most `limit` bytes. The call is charged
    /// `expansion` times their size, and once more for the copy that is decoded.
    pub(super) fn decompress(
        self,
        mut request: Request,
        limit: usize,
        expansion: usize,
    ) -> Request {
        if self == Encoding::Plain {
            return request;
        }
        request.headers_mut().remove(&ENCODING);
        let memory = CallMemory::of(request.extensions());
        let transform = Transform::Decompress { limit, expansion, memory };
        request.map(|body| Body::new(MapMessages::new(body, transform)))
    }

    /// Returns a function that compresses the messages of the response to `request`. They are
    /// charged to its call while they wait for that.
    pub(super) fn compressor(self, request: &Request) -> impl FnOnce(Response) -> Response + use<> {
        let memory = (self != Encoding::Plain).then(|| CallMemory::of(request.extensions()));
        |mut response| {
            // An error has its status in the headers, which count only if they also end the stream.
            let Some(memory) = memory.filter(|_| !response.body().is_end_stream()) else {
                return response;
            };
            response.headers_mut().insert(ENCODING.clone(), GZIP);
            response.map(|body| Body::new(MapMessages::new(body, Transform::Compress(memory))))
        }
    }
}

#[derive(Clone)]
enum Transform {
    Compress(CallMemory),
    Decompress { limit: usize, expansion: usize, memory: CallMemory },
}

impl Transform {
    /// Returns the transformed message with its prefix.
    async fn apply(self, flag: u8, message: Bytes) -> Result<Bytes, Status> {
        let bytes = message.len();
        let is_compression = matches!(self, Transform::Compress(_));
        let work = move || {
            let (flag, message) = match self {
                Transform::Compress(_) if !message.is_empty() => {
                    (COMPRESSED, gzip(&message).into())
                }
                Transform::Decompress { limit, expansion, memory } if flag == COMPRESSED => {
                    // Until it is charged, there is one such output per thread of the pool.
                    let output = gunzip(&message, limit)?;
                    memory.expect(bytes + output.len() * (expansion + 1)).map_err(refused)?;
                    (0, output.into())
                }
                Transform::Compress(_) | Transform::Decompress { .. } => (flag, message),
            };
            let mut framed = BytesMut::with_capacity(PREFIX + message.len());
            framed.put_u8(flag);
            framed.put_u32(message.len() as u32);
            framed.put(message);
            Ok(framed.freeze())
        };
        // Even a short compressed message may expand to the limit.
        if is_compression {
            compute::run_sized(bytes, work).await
        } else {
            compute::run(work).await
        }
    }
}

fn gunzip(message: &[u8], limit: usize) -> Result<Vec<u8>, RpcError> {
    let mut output = Vec::new();
    let mut reader = MultiGzDecoder::new(message).take(limit as u64 + 1);
    let read = reader.read_to_end(&mut output);
    read.map_err(|error| RpcError::Decompress(error.to_string()))?;
    if output.len() > limit { Err(RpcError::DecompressedTooLarge { limit }) } else { Ok(output) }
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let output = encoder.write_all(message).and_then(|()| encoder.finish());
    output.expect("writing to a Vec cannot fail")
}

/// A body that transforms each message and its flag byte.
struct MapMessages {
    body: Body,
    /// The rest of the last chunk of `body`.
    chunk: Bytes,
    /// The start of the current message. It is taken as a whole, so that an idle stream holds none.
    buffer: BytesMut,
    transform: Transform,
    /// The message that is being transformed.
    pending: Option<BoxFuture<'static, Result<Bytes, Status>>>,
    /// Bytes of the current message that are still to be passed on unchanged.
    unchanged: usize,
    done: bool,
}

impl MapMessages {
    fn new(body: Body, transform: Transform) -> MapMessages {
        MapMessages {
            body,
            chunk: Bytes::new(),
            buffer: BytesMut::new(),
            transform,
            pending: None,
            unchanged: 0,
            done: false,
        }
    }

    /// Returns the next part of the output, or `None` if that needs another chunk.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if self.unchanged > 0 {
            let part = self.take(self.unchanged);
            self.unchanged -= part.len();
            return Poll::Ready(Ok(Some(part).filter(|part| !part.is_empty())));
        }
        if self.pending.is_none() {
            self.fill_buffer(PREFIX);
            let Some(&[flag, length @ ..]) = self.buffer.first_chunk::<PREFIX>() else {
                return Poll::Ready(Ok(None));
            };
            let length = u32::from_be_bytes(length) as usize;
            if matches!(self.transform, Transform::Compress(_))
                && length > orrery_memory::target() / MEMORY_DIVISOR
            {
                self.unchanged = length;
                return Poll::Ready(Ok(Some(mem::take(&mut self.buffer).freeze())));
            }
            if self.fill_buffer(PREFIX + length) {
                let message = mem::take(&mut self.buffer).freeze().split_off(PREFIX);
                self.pending = Some(Box::pin(self.transform.clone().apply(flag, message)));
            }
        }
        let Some(pending) = &mut self.pending else { return Poll::Ready(Ok(None)) };
        let message = ready!(pending.as_mut().poll(cx));
        self.pending = None;
        Poll::Ready(message.map(Some))
    }

    /// Moves bytes from the chunk to the buffer, and returns whether that has reached `length`.
    fn fill_buffer(&mut self, length: usize) -> bool {
        let missing = length.saturating_sub(self.buffer.len());
        let part = self.take(missing);
        if !part.is_empty() {
            self.buffer.reserve(missing);
        }
        self.buffer.extend_from_slice(&part);
        self.buffer.len() >= length
    }

    /// Takes up to `bytes` of the chunk. An empty rest would keep its memory.
    fn take(&mut self, bytes: usize) -> Bytes {
        if bytes < self.chunk.len() {
            self.chunk.split_to(bytes)
        } else {
            mem::take(&mut self.chunk)
        }
    }
}

impl HttpBody for MapMessages {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        while !self.done {
            match ready!(self.poll_message(cx)) {
                Ok(Some(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
                Ok(None) => {}
                Err(err) => {
                    self.done = true;
                    return Poll::Ready(Some(Err(Box::new(err))));
                }
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        self.chunk = match &self.transform {
                            Transform::Compress(memory) => memory.unsent(data),
                            Transform::Decompress { .. } => data,
                        }
                    }
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => {
                    self.done = true;
                    // Pass on a truncated message, so that the decoder reports it.
                    let rest = Some(self.buffer.split().freeze());
                    let rest = rest.filter(|rest| !rest.is_empty());
                    return Poll::Ready(rest.map(|rest| Ok(Frame::data(rest))));
                }
            }
        }
        Poll::Ready(None)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::body::to_bytes;

    use super::*;

    const LIMIT: usize = 1000;

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        [&[flag], &length[..], message].concat()
    }

    /// Returns a body that arrives in chunks of `size` bytes.
    fn chunked(bytes: &[u8], size: usize) -> Body {
        let chunks: Vec<_> = bytes.chunks(size).map(|c| Ok::<_, Infallible>(c.to_vec())).collect();
        Body::from_stream(futures::stream::iter(chunks))
    }

    async fn decompress(body: Body) -> Result<Vec<u8>, Status> {
        let request = Encoding::Gzip.decompress(Request::new(body), LIMIT, 1);
        let bytes = to_bytes(request.into_body(), usize::MAX).await;
        bytes.map(Vec::from).map_err(crate::grpc::status::from_body)
    }

    #[tokio::test]
    async fn decompresses_at_any_chunk_size() {
        let long = [7; LIMIT];
        let sent = [
            framed(COMPRESSED, &gzip(b"first")),
            framed(0, b"as it is"),
            framed(COMPRESSED, &gzip(&long)),
            framed(COMPRESSED, &gzip(b"")),
        ];
        let expected =
            [framed(0, b"first"), framed(0, b"as it is"), framed(0, &long), framed(0, b"")];
        let sent = sent.concat();
        for size in [1, 2, 7, sent.len()] {
            assert_eq!(decompress(chunked(&sent, size)).await.unwrap(), expected.concat());
        }
        let cut = &sent[..sent.len() - 1];
        let read = decompress(chunked(cut, 9)).await.unwrap();
        assert!(read.len() > expected[..3].concat().len(), "truncated message was not passed on");
    }

    #[tokio::test]
    async fn rejects_oversized_or_invalid_gzip_like_etcd() {
        let check = async |message: &[u8], text: &str| {
            let sent = framed(COMPRESSED, message);
            let err = decompress(chunked(&sent, 100)).await.unwrap_err();
            assert!(err.message().starts_with(text), "{err}");
        };
        let text = "grpc: received message after decompression larger than max 1000";
        check(&gzip(&vec![0; 100 << 20]), text).await;
        check(b"no gzip at all", "grpc: failed to read decompressed data: ").await;
    }

    #[tokio::test]
    async fn compresses_non_empty_responses() {
        let plain = [framed(0, b"answer"), framed(0, b"")].concat();
        let compress = Encoding::Gzip.compressor(&Request::default());
        let response = compress(Response::new(chunked(&plain, 3)));
        assert_eq!(response.headers()[&ENCODING], "gzip");
        let bytes = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!(bytes, [framed(COMPRESSED, &gzip(b"answer")), framed(0, b"")].concat());
    }
}
