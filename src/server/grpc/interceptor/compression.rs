//! gRPC message compression, hand-written to match grpc-go's behaviour and error messages.
//!
//! As in etcd, responses are compressed only if the request was: gzip is slower than most networks.

use std::{
    io::{Read, Write},
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::{BoxError, body::Body, extract::Request, response::Response};
use bytes::{Buf, BufMut, BytesMut};
use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};
use http::{HeaderMap, HeaderName, HeaderValue};
use hyper::body::{Body as HttpBody, Bytes, Frame};
use tonic::Status;

use super::{Refusal, frames::PREFIX};
use crate::grpc::http_header;

static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const GZIP: HeaderValue = HeaderValue::from_static("gzip");

/// The flag byte of a compressed message.
const IS_PACKED: u8 = 1;

/// The message encoding of an RPC, used in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Plain,
    Gzip,
}

impl Encoding {
    pub(super) fn of(headers: &HeaderMap) -> Result<Encoding, Refusal> {
        match http_header::find(headers, ENCODING.as_str()).map(HeaderValue::as_bytes) {
            None | Some(b"" | b"identity") => Ok(Encoding::Plain),
            Some(b"gzip") => Ok(Encoding::Gzip),
            Some(other) => {
                Err(Refusal::UnknownEncoding(String::from_utf8_lossy(other).into_owned()))
            }
        }
    }

    /// Decompresses the messages of `request`, each to at most `limit` bytes.
    pub(super) fn unpacked(self, mut request: Request, limit: usize) -> Request {
        if self == Encoding::Plain {
            return request;
        }
        request.headers_mut().remove(&ENCODING);
        request.map(|body| {
            Body::new(Changed::new(body, move |kind, message| match kind {
                IS_PACKED => Ok((0, gunzip(&message, limit)?.into())),
                _ => Ok((kind, message)),
            }))
        })
    }

    pub(super) fn packed(self, mut response: Response) -> Response {
        if self == Encoding::Plain {
            return response;
        }
        response.headers_mut().insert(ENCODING.clone(), GZIP);
        response.map(|body| {
            Body::new(Changed::new(body, |kind, message| match message.is_empty() {
                true => Ok((kind, message)),
                false => Ok((IS_PACKED, gzip(&message).into())),
            }))
        })
    }
}

fn gunzip(message: &[u8], limit: usize) -> Result<Vec<u8>, Refusal> {
    let mut unpacked = Vec::new();
    let mut reader = MultiGzDecoder::new(message).take(limit as u64 + 1);
    let read = reader.read_to_end(&mut unpacked);
    read.map_err(|error| Refusal::NotUnpacked(error.to_string()))?;
    if unpacked.len() > limit { Err(Refusal::UnpackedTooLarge { limit }) } else { Ok(unpacked) }
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let packed = encoder.write_all(message).and_then(|()| encoder.finish());
    packed.expect("writing to a Vec cannot fail")
}

/// A body that transforms each message and its flag byte.
struct Changed<F> {
    body: Body,
    received: BytesMut,
    change: F,
    is_over: bool,
}

impl<F: FnMut(u8, Bytes) -> Result<(u8, Bytes), Refusal>> Changed<F> {
    fn new(body: Body, change: F) -> Changed<F> {
        Changed { body, received: BytesMut::new(), change, is_over: false }
    }

    /// Returns the next message, once all of it has arrived.
    fn next_message(&mut self) -> Result<Option<Bytes>, Refusal> {
        let Some([kind, length @ ..]) = self.received.first_chunk::<PREFIX>() else {
            return Ok(None);
        };
        let (kind, length) = (*kind, u32::from_be_bytes(*length) as usize);
        if self.received.len() - PREFIX < length {
            return Ok(None);
        }
        self.received.advance(PREFIX);
        let (kind, message) = (self.change)(kind, self.received.split_to(length).freeze())?;
        let mut framed = BytesMut::with_capacity(PREFIX + message.len());
        framed.put_u8(kind);
        framed.put_u32(message.len() as u32);
        framed.put(message);
        Ok(Some(framed.freeze()))
    }
}

impl<F: FnMut(u8, Bytes) -> Result<(u8, Bytes), Refusal> + Unpin> HttpBody for Changed<F> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        while !self.is_over {
            match self.next_message() {
                Ok(Some(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
                Ok(None) => {}
                Err(refusal) => {
                    self.is_over = true;
                    return Poll::Ready(Some(Err(Box::new(Status::from(refusal)))));
                }
            }
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.received.extend_from_slice(&data),
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => {
                    self.is_over = true;
                    // Pass on a truncated message, so that the decoder reports it.
                    let rest = Some(self.received.split().freeze());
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

    fn framed(kind: u8, message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        [&[kind], &length[..], message].concat()
    }

    /// Returns a body that arrives in chunks of `size` bytes.
    fn pieces(bytes: &[u8], size: usize) -> Body {
        let pieces: Vec<_> =
            bytes.chunks(size).map(|it| Ok::<_, Infallible>(it.to_vec())).collect();
        Body::from_stream(futures::stream::iter(pieces))
    }

    async fn unpacked(body: Body) -> Result<Vec<u8>, Status> {
        let request = Encoding::Gzip.unpacked(Request::new(body), LIMIT);
        let bytes = to_bytes(request.into_body(), usize::MAX).await;
        bytes.map(Vec::from).map_err(crate::grpc::status::of_body)
    }

    #[tokio::test]
    async fn messages_are_unpacked_however_their_bytes_come() {
        let long = [7; LIMIT];
        let sent = [
            framed(IS_PACKED, &gzip(b"first")),
            framed(0, b"as it is"),
            framed(IS_PACKED, &gzip(&long)),
            framed(IS_PACKED, &gzip(b"")),
        ];
        let expected =
            [framed(0, b"first"), framed(0, b"as it is"), framed(0, &long), framed(0, b"")];
        let sent = sent.concat();
        for size in [1, 2, 7, sent.len()] {
            assert_eq!(unpacked(pieces(&sent, size)).await.unwrap(), expected.concat());
        }
        let cut = &sent[..sent.len() - 1];
        let read = unpacked(pieces(cut, 9)).await.unwrap();
        assert!(read.len() > expected[..3].concat().len(), "truncated message was not passed on");
    }

    #[tokio::test]
    async fn what_is_too_large_or_no_gzip_is_refused_in_etcds_words() {
        let check = async |message: &[u8], text: &str| {
            let sent = framed(IS_PACKED, message);
            let refused = unpacked(pieces(&sent, 100)).await.unwrap_err();
            assert!(refused.message().starts_with(text), "{refused}");
        };
        let text = "grpc: received message after decompression larger than max 1000";
        check(&gzip(&vec![0; 100 << 20]), text).await;
        check(b"no gzip at all", "grpc: failed to read decompressed data: ").await;
    }

    #[tokio::test]
    async fn answers_are_packed_but_for_empty_ones() {
        let answer = [framed(0, b"answer"), framed(0, b"")].concat();
        let response = Encoding::Gzip.packed(Response::new(pieces(&answer, 3)));
        assert_eq!(response.headers()[&ENCODING], "gzip");
        let bytes = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!(bytes, [framed(IS_PACKED, &gzip(b"answer")), framed(0, b"")].concat());
    }
}
