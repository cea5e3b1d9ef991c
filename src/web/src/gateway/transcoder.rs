//! Converts a stream of gRPC messages to JSON piece by piece, so that no large message is ever held
//! in memory. Relies on fields being encoded in the order of their numbers.

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Buf, BytesMut};
use prost::encoding::{self, WireType};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::json::Json;

/// A message up to this size is converted as a whole, and output is returned from this size on.
const PIECE_BYTES: usize = 16 << 10;

/// Size of a gRPC message's prefix.
const PREFIX: usize = 5;

/// The input does not match its descriptor, which indicates a bug.
#[derive(Debug)]
pub(super) struct Malformed;

/// A part of a message's JSON.
pub(super) struct Piece {
    pub(super) json: Vec<u8>,
    pub(super) is_last: bool,
}

pub(super) struct Transcoder {
    desc: MessageDescriptor,
    /// Written before and after each message.
    envelope: [&'static str; 2],
    input: BytesMut,
    output: Vec<u8>,
    /// The large messages that have begun, outermost first.
    open: Vec<Object>,
    /// The unconverted bytes of a large key or value that has begun.
    value_bytes: usize,
}

struct Object {
    desc: MessageDescriptor,
    /// Bytes of its fields that have not begun.
    remaining: usize,
    last: Option<FieldDescriptor>,
}

impl Transcoder {
    pub(super) fn new(desc: MessageDescriptor, envelope: [&'static str; 2]) -> Transcoder {
        Transcoder {
            desc,
            envelope,
            input: BytesMut::new(),
            output: Vec::new(),
            open: Vec::new(),
            value_bytes: 0,
        }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Returns the number of bytes that are not converted yet.
    pub(super) fn buffered(&self) -> usize {
        self.input.len()
    }

    /// Returns the next piece, or `None` if that needs more input.
    pub(super) fn next(&mut self) -> Result<Option<Piece>, Malformed> {
        while if self.open.is_empty() { self.begin()? } else { self.field()? } {
            let is_last = self.open.is_empty();
            if is_last {
                self.output.extend(self.envelope[1].bytes());
                if self.input.is_empty() {
                    self.input = BytesMut::new();
                }
            }
            if is_last || self.output.len() >= PIECE_BYTES {
                return Ok(Some(Piece { json: std::mem::take(&mut self.output), is_last }));
            }
        }
        Ok(None)
    }

    /// Begins the next message. Like the other steps, returns false if it needs more input.
    fn begin(&mut self) -> Result<bool, Malformed> {
        let Some(&[_, length @ ..]) = self.input.first_chunk::<PREFIX>() else { return Ok(false) };
        let length = u32::from_be_bytes(length) as usize;
        if self.input.len() < PREFIX + length.min(PIECE_BYTES) {
            return Ok(false);
        }
        self.input.advance(PREFIX);
        self.output.extend(self.envelope[0].bytes());
        self.message(self.desc.clone(), length)
    }

    fn message(&mut self, desc: MessageDescriptor, length: usize) -> Result<bool, Malformed> {
        if length > PIECE_BYTES {
            self.output.push(b'{');
            self.open.push(Object { desc, remaining: length, last: None });
        } else {
            convert(&desc, self.input.split_to(length), &mut self.output)?;
        }
        Ok(true)
    }

    /// Converts a part of a large value. All but the last are whole base64 groups.
    fn value(&mut self) -> bool {
        let bytes = self.value_bytes.min(PIECE_BYTES / 4 * 3);
        let Some(part) = self.input.get(..bytes) else { return false };
        self.output.extend_from_slice(BASE64_STANDARD.encode(part).as_bytes());
        self.input.advance(bytes);
        self.value_bytes -= bytes;
        self.output.extend((self.value_bytes == 0).then_some(b'"'));
        true
    }

    /// Converts or begins the next field of the innermost message, or ends that.
    fn field(&mut self) -> Result<bool, Malformed> {
        if self.value_bytes > 0 {
            return Ok(self.value());
        }
        let object = self.open.last_mut().ok_or(Malformed)?;
        if object.remaining == 0 {
            object.end_list(&mut self.output);
            self.output.push(b'}');
            self.open.pop();
            return Ok(true);
        }
        if self.input.len() < object.remaining.min(PIECE_BYTES + 20) {
            return Ok(false);
        }
        let (number, header, length) = field_header(&self.input).ok_or(Malformed)?;
        let field = object.desc.get_field(number).ok_or(Malformed)?;
        let nested = field.kind().as_message().cloned();
        let is_large_value = length > PIECE_BYTES && field.kind() == Kind::Bytes;
        if nested.is_none() && !is_large_value && self.input.len() < header + length {
            return Ok(false);
        }
        object.remaining = object.remaining.checked_sub(header + length).ok_or(Malformed)?;
        object.begin_value(&field, &mut self.output);
        if let Some(desc) = nested {
            self.input.advance(header);
            return self.message(desc, length);
        } else if is_large_value {
            self.input.advance(header);
            self.output.push(b'"');
            self.value_bytes = length;
            return Ok(true);
        }
        // Converts a message with only this field, and removes `{"name":` and `}`.
        let (start, brackets) = (self.output.len(), usize::from(field.is_list()));
        convert(&object.desc, self.input.split_to(header + length), &mut self.output)?;
        let name = start..start + field.name().len() + 4 + brackets;
        self.output.truncate(self.output.len() - 1 - brackets);
        self.output.get(name.clone()).ok_or(Malformed)?;
        self.output.drain(name);
        Ok(true)
    }
}

impl Object {
    /// Writes what precedes a value of `field`.
    fn begin_value(&mut self, field: &FieldDescriptor, output: &mut Vec<u8>) {
        if self.last.as_ref() == Some(field) {
            return output.push(b',');
        }
        self.end_list(output);
        output.extend(self.last.replace(field.clone()).map(|_| b','));
        output.extend(format!("\"{}\":", field.name()).bytes());
        output.extend(field.is_list().then_some(b'['));
    }

    fn end_list(&self, output: &mut Vec<u8>) {
        output.extend(self.last.as_ref().filter(|field| field.is_list()).map(|_| b']'));
    }
}

/// Returns the number of the first field, the size of its header, and that of the rest.
fn field_header(input: &[u8]) -> Option<(u32, usize, usize)> {
    let mut rest = input;
    let (number, wire_type) = encoding::decode_key(&mut rest).ok()?;
    let length = match wire_type {
        WireType::Varint => encoding::decode_varint(&mut rest).ok().map(|_| 0)?,
        WireType::LengthDelimited => prost::decode_length_delimiter(&mut rest).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number, input.len() - rest.len(), length))
}

fn convert(
    desc: &MessageDescriptor,
    message: BytesMut,
    output: &mut Vec<u8>,
) -> Result<(), Malformed> {
    let json = Json::decode(desc, message.freeze()).ok_or(Malformed)?;
    serde_json::to_writer(output, &json).map_err(|_| Malformed)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::DescriptorPool;

    use super::*;
    use orrery_proto::{CLIENT_API, etcdserverpb as pb, mvccpb::KeyValue};

    /// Requires the same JSON as a conversion of the whole message, in small pieces.
    fn check(name: &str, message: &impl Message) {
        let pool = DescriptorPool::decode(CLIENT_API).unwrap();
        let desc = pool.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap();
        let (message, mut expected) = (message.encode_to_vec(), b"<".to_vec());
        convert(&desc, message[..].into(), &mut expected).unwrap();
        expected.push(b'>');
        let input = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().repeat(2);
        for size in [1, 1000, input.len()] {
            let (mut transcoder, mut json) = (Transcoder::new(desc.clone(), ["<", ">"]), vec![]);
            for chunk in input.chunks(size) {
                transcoder.push(chunk);
                while let Some(piece) = transcoder.next().unwrap() {
                    assert!(piece.json.len() < 4 * PIECE_BYTES);
                    assert_eq!(piece.is_last, piece.json.ends_with(b">"));
                    json.extend(piece.json);
                }
                assert!(transcoder.buffered() < 2 * PIECE_BYTES);
            }
            assert!(json == expected.repeat(2), "{name} in chunks of {size}");
        }
    }

    #[test]
    fn pieces_add_up_to_the_whole_conversion() {
        let kv = |bytes| KeyValue { value: vec![7; bytes].into(), lease: -1, ..Default::default() };
        let kvs = [0, 20_000, 100_000, 5].into_iter().chain(0..500).map(kv).collect();
        let header = Some(pb::ResponseHeader::default());
        let range = pb::RangeResponse { header, kvs, more: true, count: 9 };
        check("RangeResponse", &range);
        check("RangeResponse", &pb::RangeResponse::default());
        let response = Some(pb::response_op::Response::ResponseRange(range));
        let responses = vec![pb::ResponseOp { response }, pb::ResponseOp::default()];
        check("TxnResponse", &pb::TxnResponse { header, succeeded: true, responses });
        let keys = vec!["key".into(); 5000];
        let lease = pb::LeaseTimeToLiveResponse { keys, granted_ttl: 3, ..Default::default() };
        check("LeaseTimeToLiveResponse", &lease);
    }
}
