//! Encodes audit records and origins without building the messages, which takes an allocation for
//! each string. This runs for every audited write, on every member.

use std::{io::Write, net::SocketAddr};

use bytes::Bytes;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint, encoded_len_varint, fixed64},
};

use orrery_proto::audit::AuditRecord;
use orrery_types::MemberId;

/// Field numbers of `AuditRecord`.
const OPERATION: u32 = 4;
const ORIGIN: u32 = 5;

/// Field numbers of `Origin`.
const USER: u32 = 1;
const CERTIFICATE: u32 = 2;
const ADDRESS: u32 = 3;
const MEMBER: u32 = 4;

/// Length of the longest socket address: IPv6 with a scope and a port.
const ADDRESS_BYTES_MAX: usize = 58;

/// An [`AuditRecord`] that is about to be stored. The fields have the same meaning.
#[derive(Default)]
pub struct NewRecord {
    pub sequence: u64,
    pub index: u64,
    pub unix_ms: i64,
    pub operation: &'static str,
    /// An encoded `Origin`.
    pub origin: Option<Bytes>,
    /// The user of an origin that names none.
    pub user: String,
    pub subject: Bytes,
    pub error: String,
    pub keys: u64,
}

impl NewRecord {
    /// Returns the encoded [`AuditRecord`], with `revision`.
    pub(super) fn encode(self, revision: i64) -> Vec<u8> {
        let NewRecord { sequence, index, unix_ms, operation, origin, user, subject, error, keys } =
            self;
        let head = AuditRecord { sequence, index, unix_ms, ..AuditRecord::default() };
        let tail = AuditRecord { subject, error, revision, keys, ..AuditRecord::default() };
        let origin_len = origin.as_ref().map_or(0, |origin| text_len(user.len()) + origin.len());
        let middle_len = text_len(operation.len()) + text_len(origin_len);
        // Spare capacity would cost another allocation when the row becomes `Bytes`.
        let mut row = Vec::with_capacity(head.encoded_len() + middle_len + tail.encoded_len());
        head.encode_raw(&mut row);
        put_text(&mut row, OPERATION, operation.as_bytes());
        if let Some(origin) = origin {
            put_header(&mut row, ORIGIN, origin_len);
            put_text(&mut row, USER, user.as_bytes());
            row.extend_from_slice(&origin);
        }
        tail.encode_raw(&mut row);
        row
    }
}

/// Returns an encoded `Origin` without a user.
pub fn encode_origin(certificate: &str, address: Option<SocketAddr>, member: MemberId) -> Bytes {
    let mut buffer = [0; ADDRESS_BYTES_MAX];
    let mut rest = &mut buffer[..];
    if let Some(address) = address {
        write!(rest, "{address}").expect("the buffer fits every address");
    }
    let address_len = ADDRESS_BYTES_MAX - rest.len();
    let member_len = fixed64::encoded_len(MEMBER, &member.0);
    let mut origin =
        Vec::with_capacity(text_len(certificate.len()) + text_len(address_len) + member_len);
    put_text(&mut origin, CERTIFICATE, certificate.as_bytes());
    put_text(&mut origin, ADDRESS, &buffer[..address_len]);
    fixed64::encode(MEMBER, &member.0, &mut origin);
    origin.into()
}

/// Returns the bytes that [`put_text`] writes for a text of `len` bytes.
fn text_len(len: usize) -> usize {
    if len == 0 { 0 } else { 1 + encoded_len_varint(len as u64) + len }
}

/// Appends a field unless it is empty, as proto3 does.
fn put_text(out: &mut Vec<u8>, field: u32, text: &[u8]) {
    if !text.is_empty() {
        put_header(out, field, text.len());
        out.extend_from_slice(text);
    }
}

fn put_header(out: &mut Vec<u8>, field: u32, len: usize) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::audit::Origin;

    #[track_caller]
    fn check(user: &str, certificate: &str, address: &str) {
        let origin = encode_origin(certificate, address.parse().ok(), MemberId(u64::MAX));
        let (user, certificate, address) = (user.to_owned(), certificate.into(), address.into());
        let (sequence, index, unix_ms, revision, keys) = (1, 300, 1 << 40, 4, 5);
        let (operation, subject, error) = ("put", Bytes::from("key"), "denied".to_owned());
        let expected = AuditRecord {
            sequence,
            index,
            unix_ms,
            operation: operation.into(),
            origin: Some(Origin { user: user.clone(), certificate, address, member: u64::MAX }),
            subject: subject.clone(),
            error: error.clone(),
            revision,
            keys,
        };
        let origin = Some(origin);
        let record =
            NewRecord { sequence, index, unix_ms, operation, origin, user, subject, error, keys };
        let row = record.encode(revision);
        assert_eq!((row.capacity(), &row), (row.len(), &expected.encode_to_vec()));
    }

    #[test]
    fn encodes_as_the_messages_do() {
        check("", "", "");
        check("ann", "web", "10.0.0.1:2379");
        check(&"u".repeat(200), &"é".repeat(200), "[::1]:1");
        check("", "web", "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff%4294967295]:65535");
    }

    #[test]
    fn omits_the_user_without_an_origin() {
        let record = NewRecord { user: "ann".into(), ..NewRecord::default() };
        assert_eq!(record.encode(0), AuditRecord::default().encode_to_vec());
    }
}
