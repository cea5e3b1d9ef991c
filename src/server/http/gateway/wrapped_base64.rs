//! Removes line breaks from base64 in requests. Go's decoder ignores them, and tools such as
//! `base64` insert them.

use prost_reflect::{Kind, MessageDescriptor};
use serde_json::Value;

/// Removes line breaks from the bytes fields of `json`, a message of type `desc`. Returns whether
/// there were any. The JSON parser has limited the depth.
pub(super) fn join_lines(desc: &MessageDescriptor, json: &mut Value) -> bool {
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
                (Kind::Message(desc), value) => has_changed |= join_lines(desc, value),
                (Kind::Bytes, Value::String(text)) if text.contains(['\r', '\n']) => {
                    text.retain(|c| !matches!(c, '\r' | '\n'));
                    has_changed = true;
                }
                _ => {}
            }
        }
    }
    has_changed
}
