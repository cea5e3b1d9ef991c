//! The bitmaps in which API servers record the allocated node ports and cluster IPs.

use std::net::IpAddr;

use base64::{Engine, engine::general_purpose::STANDARD};
use prost::Message;
use serde_json::Value;

use super::protobuf::MAGIC;

/// The size of the largest range that Kubernetes permits, a /12.
const BITS_MAX: u128 = 1 << 20;

/// A stored `RangeAllocation` object.
pub struct RangeAllocation {
    encoding: Encoding,
    body: Body,
}

enum Encoding {
    Protobuf(Envelope),
    Json(Value),
}

/// Kubernetes' `runtime.Unknown`.
#[derive(Clone, Message)]
struct Envelope {
    #[prost(bytes = "vec", tag = "1")]
    type_meta: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    raw: Vec<u8>,
}

#[derive(Message)]
struct Body {
    #[prost(bytes = "vec", tag = "1")]
    metadata: Vec<u8>,
    /// Such as `30000-32767` or `10.96.0.0/12`.
    #[prost(string, tag = "2")]
    range: String,
    /// A big-endian number, whose lowest bit stands for the first port or host address.
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

impl RangeAllocation {
    /// Returns `None` if `value` is not such an object.
    pub fn parse(value: &[u8]) -> Option<RangeAllocation> {
        if let Some(message) = value.strip_prefix(MAGIC) {
            let envelope = Envelope::decode(message).ok()?;
            let body = Body::decode(&envelope.raw[..]).ok()?;
            return Some(RangeAllocation { encoding: Encoding::Protobuf(envelope), body });
        }
        let object: Value = serde_json::from_slice(value).ok()?;
        let data = STANDARD.decode(object["data"].as_str().unwrap_or_default()).ok()?;
        let body = Body { metadata: Vec::new(), range: object["range"].as_str()?.into(), data };
        Some(RangeAllocation { encoding: Encoding::Json(object), body })
    }

    /// Marks a port or an IP address as allocated. Returns false if it already was, or is outside
    /// the range.
    pub fn allocate(&mut self, item: &str) -> bool {
        let Some(bit) = self.bit(item).filter(|bit| *bit < BITS_MAX) else { return false };
        let (data, length, mask) = (&mut self.body.data, bit as usize / 8 + 1, 1 << (bit % 8));
        data.splice(..0, vec![0; length.saturating_sub(data.len())]);
        let index = data.len() - length;
        let was_free = data[index] & mask == 0;
        data[index] |= mask;
        was_free
    }

    /// Returns the value to store, in the encoding that it was read in.
    pub fn encode(self) -> Vec<u8> {
        match self.encoding {
            Encoding::Protobuf(envelope) => {
                let envelope = Envelope { raw: self.body.encode_to_vec(), ..envelope };
                [MAGIC, &envelope.encode_to_vec()].concat()
            }
            Encoding::Json(mut object) => {
                object["data"] = STANDARD.encode(self.body.data).into();
                object.to_string().into()
            }
        }
    }

    fn bit(&self, item: &str) -> Option<u128> {
        if let Some((first, last)) = self.body.range.split_once('-') {
            let [port, first, last] = [item, first, last].map(|port| port.parse::<u128>().ok());
            return port.filter(|_| port <= last)?.checked_sub(first?);
        }
        let (network, prefix_length) = self.body.range.split_once('/')?;
        let (offset, width) = match (item.parse().ok()?, network.parse().ok()?) {
            (IpAddr::V4(ip), IpAddr::V4(network)) => {
                (u128::from(ip.to_bits() ^ network.to_bits()), u32::BITS)
            }
            (IpAddr::V6(ip), IpAddr::V6(network)) => (ip.to_bits() ^ network.to_bits(), u128::BITS),
            _ => return None,
        };
        let host_bits = width.checked_sub(prefix_length.parse().ok()?)?;
        // The network's own address has no bit.
        offset.checked_sub(1).filter(|_| offset.unbounded_shr(host_bits) == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(range: &str, item: &str, expected: Option<&[u8]>) {
        let json = serde_json::json!({ "range": range, "data": STANDARD.encode([1]) });
        let body = Body { range: range.into(), data: vec![1], ..Body::default() };
        let envelope = Envelope { raw: body.encode_to_vec(), ..Envelope::default() };
        for stored in [json.to_string().into(), [MAGIC, &envelope.encode_to_vec()].concat()] {
            let mut allocation = RangeAllocation::parse(&stored).unwrap();
            assert_eq!(allocation.allocate(item), expected.is_some());
            let data = RangeAllocation::parse(&allocation.encode()).unwrap().body.data;
            assert_eq!(data, expected.unwrap_or(&[1]));
        }
    }

    #[test]
    fn sets_the_bit_of_an_item_in_the_range() {
        check("30000-32767", "30000", None);
        check("30000-32767", "30017", Some(&[2, 0, 1]));
        check("30000-32767", "32768", None);
        check("30000-32767", "10.96.0.2", None);
        check("10.96.0.0/24", "10.96.0.2", Some(&[3]));
        check("10.96.0.0/24", "10.96.1.2", None);
        check("10.96.0.0/24", "fd00::9", None);
        check("fd00::/108", "fd00::9", Some(&[1, 1]));
        check("", "10.96.0.2", None);
    }
}
