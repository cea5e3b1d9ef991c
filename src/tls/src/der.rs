//! Minimal DER helpers, for cases where the certificate libraries do not preserve the raw bytes.

use x509_parser::{asn1_rs::Any, prelude::FromDer};

pub const BIT_STRING: u8 = 0x03;
pub const SEQUENCE: u8 = 0x30;

/// Parses consecutive DER values. Returns `None` if they are malformed.
pub fn values(bytes: &[u8]) -> Option<Vec<Any<'_>>> {
    Some(split(bytes)?.into_iter().map(|(_, value)| value).collect())
}

/// Like [`values`], but returns each value's raw encoding, including its header.
pub fn raw_values(bytes: &[u8]) -> Option<Vec<&[u8]>> {
    Some(split(bytes)?.into_iter().map(|(raw, _)| raw).collect())
}

fn split(mut bytes: &[u8]) -> Option<Vec<(&[u8], Any<'_>)>> {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        let (rest, value) = Any::from_der(bytes).ok()?;
        values.push((&bytes[..bytes.len() - rest.len()], value));
        bytes = rest;
    }
    Some(values)
}

/// Returns the contents of a `SEQUENCE`, or `None` if the input is not exactly one.
pub fn content(sequence: &[u8]) -> Option<&[u8]> {
    match values(sequence)?.as_slice() {
        [only] if sequence.starts_with(&[SEQUENCE]) => Some(only.data),
        _ => None,
    }
}

/// Returns the elements of a `SEQUENCE`, or `None` if the input is not exactly one.
pub fn sequence(bytes: &[u8]) -> Option<Vec<Any<'_>>> {
    values(content(bytes)?)
}

/// Encodes `content` with `tag`.
pub fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = (content.len() as u64).to_be_bytes();
    let length = &length[length.iter().take_while(|byte| **byte == 0).count()..];
    let mut value = vec![tag];
    match length {
        [] => value.push(0),
        [short @ 0..0x80] => value.push(*short),
        _ => {
            value.push(0x80 | length.len() as u8);
            value.extend_from_slice(length);
        }
    }
    value.extend_from_slice(content);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        for length in [0, 1, 127, 128, 255, 256, 70_000] {
            let content = vec![7; length];
            let octets = encode(0x04, &content);
            assert_eq!(values(&octets).unwrap()[0].data, content, "{length}");
            assert_eq!(raw_values(&octets).unwrap(), [octets.as_slice()]);
            let both = encode(SEQUENCE, &[octets.clone(), octets.clone()].concat());
            assert_eq!(sequence(&both).unwrap().len(), 2);
            assert_eq!(sequence(&[both.as_slice(), &[0]].concat()), None);
            assert_eq!(sequence(&both[..both.len() - 1]), None);
        }
    }
}
