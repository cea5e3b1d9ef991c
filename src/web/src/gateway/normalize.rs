//! Rewrites what Go's JSON decoder for protobuf accepts and ours does not: line breaks in base64,
//! which tools such as `base64` insert, and integers with a fraction or an exponent.

use prost_reflect::{Kind, MessageDescriptor};
use serde_json::{Number, Value};

/// From this magnitude on, a float may have been rounded to another integer.
const EXACT_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// Rewrites the fields of `json`, a message of type `desc`. Returns whether any has changed. The
/// JSON parser has limited the depth.
pub(super) fn normalize(desc: &MessageDescriptor, json: &mut Value) -> bool {
    let mut has_changed = false;
    for (name, value) in json.as_object_mut().into_iter().flatten() {
        let field = desc.get_field_by_name(name).or_else(|| desc.get_field_by_json_name(name));
        let Some(kind) = field.map(|field| field.kind()) else { continue };
        let values = match value {
            Value::Array(values) => &mut values[..],
            value => std::slice::from_mut(value),
        };
        for value in values {
            match (&kind, value) {
                (Kind::Message(desc), value) => has_changed |= normalize(desc, value),
                (Kind::Bytes, Value::String(text)) if text.contains(['\r', '\n']) => {
                    text.retain(|c| !matches!(c, '\r' | '\n'));
                    has_changed = true;
                }
                (Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64, value)
                | (Kind::Enum(_), value @ Value::Number(_)) => {
                    if let Some(integer) = whole_float(value) {
                        *value = integer.into();
                        has_changed = true;
                    }
                }
                _ => {}
            }
        }
    }
    has_changed
}

/// Returns the value of a float such as `1.0` or `"1e3"`, if it is an integer.
fn whole_float(value: &Value) -> Option<i64> {
    let number = match value.as_str() {
        Some(text) => text.parse::<Number>().ok()?,
        None => value.as_number()?.clone(),
    };
    let float = number.as_f64().filter(|_| number.is_f64())?;
    (float.fract() == 0.0 && float.abs() < EXACT_MAX).then_some(float as i64)
}
