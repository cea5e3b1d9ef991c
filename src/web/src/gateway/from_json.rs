//! Encodes a JSON request as protobuf while it is parsed. A tree of the request would take up to
//! 100 times its size, before any limit has been checked.
//!
//! Hand-written to accept what Go's protojson accepts, which includes line breaks in base64, and
//! integers with a fraction or an exponent. Supports the field types of etcd's requests.

use std::{borrow::Cow, fmt};

use base64::{
    Engine,
    engine::general_purpose::{STANDARD_PAD_INDIFFERENT, URL_SAFE_PAD_INDIFFERENT},
};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor},
};

/// From this magnitude on, a float may have been rounded to another integer.
const EXACT_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// Returns the encoding of the first value in `json`, a message of type `desc`. The JSON parser
/// limits the depth.
pub(super) fn encode(desc: &MessageDescriptor, json: &[u8]) -> serde_json::Result<Vec<u8>> {
    serde_json::Deserializer::from_slice(json).deserialize_map(Message(desc))
}

/// Reads an object, and returns its encoding.
struct Message<'a>(&'a MessageDescriptor);

/// Reads the value of a field, or one element of its list, and appends its encoding. Returns
/// `false` for a value that leaves the field unset.
struct Value<'a> {
    field: &'a FieldDescriptor,
    is_element: bool,
    output: &'a mut Vec<u8>,
}

/// The name of a field, which is copied only if it has escapes.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Visitor<'de> for Message<'_> {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let mut output = Vec::new();
        // The fields that are set, with the length of each in `output`.
        let mut set: Vec<(FieldDescriptor, usize)> = Vec::new();
        while let Some(Name(name)) = map.next_key()? {
            let field = self.0.get_field_by_json_name(&name);
            let Some(field) = field.or_else(|| self.0.get_field_by_name(&name)) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            // The last of repeated fields counts, whereas a protobuf decoder would merge them.
            if let Some(earlier) = set.iter().position(|(other, _)| *other == field) {
                let start: usize = set[..earlier].iter().map(|(_, length)| length).sum();
                output.drain(start..start + set.remove(earlier).1);
            }
            let start = output.len();
            if !map.next_value_seed(Value {
                field: &field,
                is_element: false,
                output: &mut output,
            })? {
                continue;
            }
            if let Some(oneof) = field.containing_oneof()
                && set.iter().any(|(other, _)| other.containing_oneof().as_ref() == Some(&oneof))
            {
                let oneof = oneof.full_name();
                return Err(A::Error::custom(format_args!("oneof {oneof} is already set")));
            }
            set.push((field, output.len() - start));
        }
        Ok(output)
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = bool;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a valid value for the field {}", self.field.name())
    }

    fn visit_unit<E: Error>(self) -> Result<bool, E> {
        if self.is_element { Err(E::invalid_type(Unexpected::Unit, &self)) } else { Ok(false) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<bool, E> {
        match self.kind() {
            Some(Kind::Bool) => Ok(self.varint(value.into())),
            _ => Err(E::invalid_type(Unexpected::Bool(value), &self)),
        }
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<bool, E> {
        self.integer(Some(value.into()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<bool, E> {
        self.integer(Some(value.into()))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<bool, E> {
        self.integer(whole(value))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<bool, E> {
        match self.kind() {
            Some(Kind::String) => Ok(self.delimited(text.as_bytes())),
            Some(Kind::Bytes) => match decode_base64(text) {
                Some(bytes) => Ok(self.delimited(&bytes)),
                None => Err(E::invalid_value(Unexpected::Other("text that is not base64"), &self)),
            },
            // An unknown name is ignored, like an unknown field.
            Some(Kind::Enum(values)) => match values.get_value_by_name(text) {
                Some(value) => self.integer(Some(value.number().into())),
                None => Ok(false),
            },
            _ => {
                let float = || whole(text.parse::<serde_json::Number>().ok()?.as_f64()?);
                self.integer(text.parse().ok().or_else(float))
            }
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        if self.kind().is_some() {
            return Err(A::Error::invalid_type(Unexpected::Seq, &self));
        }
        let Value { field, output, .. } = self;
        while list.next_element_seed(Value { field, is_element: true, output })?.is_some() {}
        Ok(true)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<bool, A::Error> {
        match self.kind() {
            Some(Kind::Message(desc)) => Ok(self.delimited(&Message(&desc).visit_map(map)?)),
            _ => Err(A::Error::invalid_type(Unexpected::Map, &self)),
        }
    }
}

impl Value<'_> {
    /// Returns the expected type, or `None` if a list is expected.
    fn kind(&self) -> Option<Kind> {
        (self.is_element || !self.field.is_list()).then(|| self.field.kind())
    }

    /// Appends `value`, which is `None` if the JSON is not an integer.
    fn integer<E: Error>(self, value: Option<i128>) -> Result<bool, E> {
        let wire = value.and_then(|value| match self.kind()? {
            Kind::Int32 | Kind::Enum(_) => Some(i64::from(i32::try_from(value).ok()?) as u64),
            Kind::Int64 => Some(i64::try_from(value).ok()? as u64),
            Kind::Uint32 => Some(u32::try_from(value).ok()?.into()),
            Kind::Uint64 => u64::try_from(value).ok(),
            _ => None,
        });
        match wire {
            Some(wire) => Ok(self.varint(wire)),
            None => Err(E::custom(format_args!("invalid value for field {}", self.field.name()))),
        }
    }

    fn varint(self, value: u64) -> bool {
        if value != 0 || self.encodes_default() {
            encode_key(self.field.number(), WireType::Varint, self.output);
            encode_varint(value, self.output);
        }
        true
    }

    fn delimited(self, bytes: &[u8]) -> bool {
        if !bytes.is_empty() || self.encodes_default() {
            encode_key(self.field.number(), WireType::LengthDelimited, self.output);
            encode_varint(bytes.len() as u64, self.output);
            self.output.extend_from_slice(bytes);
        }
        true
    }

    /// Other defaults are omitted, so that a request has the same size as at etcd.
    fn encodes_default(&self) -> bool {
        self.is_element || self.field.supports_presence()
    }
}

/// Returns the value of a float such as `1.0` or `1e3`, if it is an integer.
fn whole(float: f64) -> Option<i128> {
    (float.fract() == 0.0 && float.abs() < EXACT_MAX).then_some(float as i128)
}

/// Decodes either alphabet, with or without padding. Tools such as `base64` insert line breaks.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let decode = |text: &str| {
        let standard = STANDARD_PAD_INDIFFERENT.decode(text);
        standard.or_else(|_| URL_SAFE_PAD_INDIFFERENT.decode(text)).ok()
    };
    decode(text).or_else(|| decode(&text.replace(['\r', '\n'], "")))
}
