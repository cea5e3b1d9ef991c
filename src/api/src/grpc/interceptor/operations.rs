//! Limits the number of operations in a transaction before it is decoded.
//!
//! An operation can take 2 bytes on the wire and about 140 in memory. Without this limit, a
//! maximum-size message could hold 70 times its size until the client ends the RPC.

use axum::{
    body::{self, Body},
    extract::Request,
};
use hyper::body::Bytes;
use tonic::Status;

use super::frames::PREFIX;
use crate::{
    grpc::{refused, status, validate::Invalid},
    memory::CallMemory,
};
use orrery_settings::Settings;

/// The limit on comparisons and operations, including nested ones, as a multiple of `max-txn-ops`.
/// It allows a full transaction of full transactions, far above real workloads.
const TXN_OPS_FACTOR: usize = 128;

/// Memory of a decoded operation and its empty response, in bytes.
pub(super) const OPERATION_BYTES: usize = 300;

/// Exceeds the protobuf decoder's recursion limit.
const DEPTH_MAX: usize = 128;

/// Field numbers of `TxnRequest`.
const COMPARE: u64 = 1;
const SUCCESS: u64 = 2;
const FAILURE: u64 = 3;

/// Field number of `RequestOp.request_txn`.
const NESTED: u64 = 4;

/// Buffers the request, and returns it if it is within the limit and its operations find memory.
pub(super) async fn check_request(req: Request, settings: &Settings) -> Result<Request, Status> {
    let (parts, body) = req.into_parts();
    let bytes = body::to_bytes(body, PREFIX + settings.message_bytes_max())
        .await
        .map_err(status::from_body)?;
    // A well-behaved client sends one message. Drop any others, which would be decoded only to be
    // discarded.
    let bytes = first_message(bytes);
    let txn = bytes.get(PREFIX..).unwrap_or_default();
    let operations = count(txn, settings).ok_or(Invalid::TooManyOperations)?;
    let memory = CallMemory::of(&parts.extensions);
    memory.wait_to_receive(bytes.len() + operations * OPERATION_BYTES).await.map_err(refused)?;
    Ok(Request::from_parts(parts, Body::from(bytes)))
}

/// Returns the number of operations in an encoded transaction, or `None` if it exceeds the limit.
pub(super) fn count(txn: &[u8], settings: &Settings) -> Option<usize> {
    let limit = settings.max_txn_ops.saturating_mul(TXN_OPS_FACTOR);
    let mut left = limit;
    fits(txn, &mut left, DEPTH_MAX).then_some(limit - left)
}

fn first_message(mut body: Bytes) -> Bytes {
    if let Some([_, length @ ..]) = body.first_chunk::<PREFIX>() {
        let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
        body.truncate(PREFIX.saturating_add(length));
    }
    body
}

/// Subtracts the operation count of `txn` from `left`. Returns `false` if that runs out.
fn fits(txn: &[u8], left: &mut usize, depth: usize) -> bool {
    let Some(depth) = depth.checked_sub(1) else { return true };
    Fields(txn).all(|(field, operation)| match field {
        COMPARE => take(left),
        SUCCESS | FAILURE => {
            let mut nested = Fields(operation).filter(|(field, _)| *field == NESTED);
            take(left) && nested.all(|(_, txn)| fits(txn, left, depth))
        }
        _ => true,
    })
}

fn take(left: &mut usize) -> bool {
    left.checked_sub(1).map(|rest| *left = rest).is_some()
}

/// Iterates over the field numbers and payloads of an encoded message. Stops at malformed input,
/// where the decoder would also fail.
struct Fields<'a>(&'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = (u64, &'a [u8]);

    fn next(&mut self) -> Option<(u64, &'a [u8])> {
        let key = self.varint()?;
        let content = match key & 7 {
            0 => self.varint().map(|_| &[][..])?,
            1 => self.split(8)?,
            2 => {
                let length = self.varint()?;
                self.split(usize::try_from(length).ok()?)?
            }
            // Group markers: the fields of a group are counted as if they were outside it.
            3 | 4 => &[],
            5 => self.split(4)?,
            _ => return None,
        };
        Some((key >> 3, content))
    }
}

impl<'a> Fields<'a> {
    fn varint(&mut self) -> Option<u64> {
        prost::encoding::decode_varint(&mut self.0).ok()
    }

    fn split(&mut self, length: usize) -> Option<&'a [u8]> {
        let (content, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(content)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use prost::Message;
    use tonic::Code;

    use super::*;
    use orrery_proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest, request_op};

    static ONE_OPERATION: LazyLock<Settings> =
        LazyLock::new(|| Settings { max_txn_ops: 1, ..Settings::default() });

    fn put() -> RequestOp {
        let put = PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    }

    fn txn(compare: usize, success: usize, failure: usize) -> TxnRequest {
        TxnRequest {
            compare: vec![Compare { key: "key".into(), ..Default::default() }; compare],
            success: vec![put(); success],
            failure: vec![RequestOp::default(); failure],
        }
    }

    fn nested(inner: TxnRequest) -> TxnRequest {
        let inner = RequestOp { request: Some(request_op::Request::RequestTxn(inner)) };
        TxnRequest { success: vec![inner], ..Default::default() }
    }

    /// Returns the status code if `message`, which may be malformed, is rejected.
    async fn error_code(message: &[u8]) -> Option<Code> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        let body = [&[0], &length[..], message].concat();
        let request = Request::new(Body::from(body.clone()));
        match check_request(request, &ONE_OPERATION).await {
            Ok(request) => {
                let output = body::to_bytes(request.into_body(), usize::MAX).await.unwrap();
                assert_eq!(output, body);
                None
            }
            Err(status) => Some(status.code()),
        }
    }

    #[tokio::test]
    async fn counts_all_branches_and_nested_txns() {
        for (txn, fits) in [
            (txn(0, 0, 0), true),
            (txn(30, 60, 38), true),
            (txn(30, 60, 39), false),
            (txn(129, 0, 0), false),
            (txn(0, 129, 0), false),
            (nested(txn(0, 0, 127)), true),
            (nested(txn(0, 0, 128)), false),
            (nested(nested(txn(100, 26, 0))), true),
            (nested(nested(txn(100, 27, 0))), false),
        ] {
            let expected = (!fits).then_some(Code::InvalidArgument);
            assert_eq!(error_code(&txn.encode_to_vec()).await, expected);
        }
    }

    /// The decoder merges repeated occurrences of a message field.
    #[tokio::test]
    async fn counts_merged_fields_together() {
        let nested = nested(txn(0, 100, 0)).success.remove(0).encode_to_vec();
        let twice = [&nested[..], &nested[..]].concat();
        let mut message = vec![0x12];
        prost::encode_length_delimiter(twice.len(), &mut message).unwrap();
        message.extend(twice);
        let decoded = TxnRequest::decode(&message[..]).unwrap();
        let merged = RequestOp { request: Some(request_op::Request::RequestTxn(txn(0, 200, 0))) };
        assert_eq!(decoded.success, [merged]);
        assert_eq!(error_code(&message).await, Some(Code::InvalidArgument));
    }

    /// A second message after a transaction can hide operations from the limit, because the
    /// decoder reads it too. It must be dropped without being decoded.
    #[tokio::test]
    async fn drops_second_message() {
        let first = [0, 0, 0, 0, 2, 0x1a, 0];
        for second in [&[0, 0, 0x1f, 0, 0][..], &[0; 5], &[9]] {
            let request = Request::new(Body::from([&first[..], second].concat()));
            let output = check_request(request, &ONE_OPERATION).await.unwrap().into_body();
            assert_eq!(body::to_bytes(output, usize::MAX).await.unwrap(), first.as_slice());
        }
    }

    #[tokio::test]
    async fn leaves_malformed_input_to_decoder() {
        for message in [&[][..], &[0xff; 20], &[0x0b; 100], &[0x12, 0x7f, 0], &[0x0f]] {
            assert_eq!(error_code(message).await, None, "{message:02x?}");
        }
    }

    #[tokio::test]
    async fn rejects_endless_body() {
        let endless = futures::stream::repeat_with(|| Ok::<_, std::io::Error>(vec![0; 1 << 16]));
        let request = Request::new(Body::from_stream(endless));
        assert!(check_request(request, &ONE_OPERATION).await.is_err());
    }
}
