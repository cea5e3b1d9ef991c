//! Random requests, built from their descriptors.

use bytes::Bytes;
use prost::{Message, encoding};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

/// Reads and watches address many small keys, or a few large values. Writes have their own keys.
const SMALL: &str = "/load/small/";
const LARGE: &str = "/load/large/";
const WRITTEN: &str = "/load/written/";

/// Returns the keys and values that exist from the start.
pub(super) fn initial_keys(scale: usize) -> impl Iterator<Item = (String, Vec<u8>)> {
    let mut random = StdRng::seed_from_u64(0);
    let small = (0..20_000 * scale).map(|number| (format!("{SMALL}{number}"), 100));
    let large = (0..20 * scale).map(|number| (format!("{LARGE}{number}"), 1_400_000));
    small.chain(large).map(move |(key, bytes)| (key, noise(&mut random, bytes)))
}

/// Returns a request that has about `bytes`, if it has a field to take them.
pub(super) fn random(random: &mut StdRng, desc: &MessageDescriptor, bytes: usize) -> Bytes {
    message(random, desc, bytes, 0).encode_to_vec().into()
}

/// Returns `bytes` of one field: a long value, or a list of empty ones.
pub(super) fn arbitrary(random: &mut StdRng, bytes: usize) -> Vec<u8> {
    let number = random.random_range(1..5);
    let values = if random.random() { vec![vec![b'a'; bytes]] } else { vec![vec![]; bytes / 2] };
    let mut encoded = Vec::new();
    encoding::bytes::encode_repeated(number, &values, &mut encoded);
    encoded
}

/// Returns the query of a page.
pub(super) fn query(random: &mut StdRng, bytes: usize) -> String {
    let prefix = [SMALL, LARGE, "/load/"].choose(random).unwrap();
    let padding = if random.random() { "/".repeat(bytes.min(60_000)) } else { String::new() };
    format!("prefix={prefix}{padding}&key={LARGE}1")
}

fn message(
    random: &mut StdRng,
    desc: &MessageDescriptor,
    bytes: usize,
    depth: usize,
) -> DynamicMessage {
    let is_write = matches!(desc.name(), "PutRequest" | "DeleteRangeRequest");
    let prefix = if is_write { WRITTEN } else { [SMALL, LARGE, WRITTEN].choose(random).unwrap() };
    let has_value = desc.get_field_by_name("value").is_some();
    let key_bytes = if random.random_ratio(1, if has_value { 8 } else { 2 }) { bytes } else { 0 };
    let is_range = random.random_bool(0.5);
    let mut fields = Vec::from_iter(desc.fields());
    for oneof in desc.oneofs() {
        let variants = Vec::from_iter(oneof.fields());
        // The first variant is the usual one.
        let chosen = if random.random() { &variants[0] } else { variants.choose(random).unwrap() };
        fields.retain(|field| field == chosen || !variants.contains(field));
    }
    let mut message = DynamicMessage::new(desc.clone());
    for field in fields {
        let value = match (field.name(), field.kind()) {
            ("key" | "name", Kind::Bytes) => {
                let number = if is_range { 0 } else { random.random_range(0..20) };
                Value::Bytes(format!("{prefix}{number}{}", "0".repeat(key_bytes)).into())
            }
            ("range_end", _) if is_range => Value::Bytes(format!("{prefix}~").into()),
            // With other values, most requests would fail before they take any memory.
            ("range_end" | "lease" | "revision" | "ignore_value" | "ignore_lease", _) => continue,
            (name, _) if name.starts_with("min_") || name.starts_with("max_") => continue,
            _ if field.is_list() => {
                let count = if depth > 0 { 1 } else { *[0, 1, 3, 128].choose(random).unwrap() };
                let element = |_| value(random, &field, bytes / count.max(1) / 2, depth);
                Value::List((0..count).filter_map(element).collect())
            }
            _ => match value(random, &field, bytes - key_bytes, depth) {
                Some(value) => value,
                None => continue,
            },
        };
        message.set_field(&field, value);
    }
    message
}

fn value(
    random: &mut StdRng,
    field: &FieldDescriptor,
    bytes: usize,
    depth: usize,
) -> Option<Value> {
    let number: i64 = *[0, 0, 1, 10, 1000].choose(random).unwrap();
    Some(match field.kind() {
        Kind::Bool => Value::Bool(random.random_ratio(1, 3)),
        Kind::Bytes if random.random() => Value::Bytes(noise(random, bytes).into()),
        Kind::Bytes => Value::Bytes(vec![0; bytes].into()),
        Kind::String if random.random() => Value::String("load".to_owned()),
        Kind::String => Value::String("s".repeat(bytes)),
        Kind::Int64 => Value::I64(number),
        Kind::Uint64 => Value::U64(number.cast_unsigned()),
        Kind::Enum(values) => {
            Value::EnumNumber(random.random_range(0..values.values().len()) as i32)
        }
        Kind::Message(desc) if depth < 4 => {
            Value::Message(message(random, &desc, bytes, depth + 1))
        }
        _ => return None,
    })
}

fn noise(random: &mut StdRng, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    random.fill_bytes(&mut value);
    value
}
