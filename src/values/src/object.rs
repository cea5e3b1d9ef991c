//! Reads fields of a Kubernetes object, whether it is stored as protobuf or as JSON.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::{Field, protobuf, quote};

/// The start of a value that the API server has encrypted.
pub const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";

/// A JSON object with more members is treated as one field, which bounds the memory.
const DIVIDED_MEMBERS_MAX: usize = 10_000;

/// A stored Kubernetes object, or any other JSON object.
pub struct Object(Encoding);

enum Encoding {
    Protobuf(Vec<Field>),
    /// Parsed one level at a time, because a tree can take a hundred times the size of its text.
    Json(Box<RawValue>),
}

impl Object {
    /// Returns `None` if `value` is not an object.
    pub fn parse(value: &[u8]) -> Option<Object> {
        let json = || {
            let json: Box<RawValue> = serde_json::from_slice(value).ok()?;
            json.get().starts_with('{').then_some(json)
        };
        let fields = protobuf::fields(value).map(Encoding::Protobuf);
        fields.or_else(|| json().map(Encoding::Json)).map(Object)
    }

    /// Returns the strings and numbers at a path such as `spec.ports[].nodePort`.
    pub fn all(&self, pattern: &str) -> Vec<String> {
        let object = match &self.0 {
            Encoding::Json(object) => object,
            Encoding::Protobuf(fields) => {
                let matching = fields.iter().filter(|field| field.pattern == pattern);
                return matching.map(|field| field.value.clone()).collect();
            }
        };
        let mut values = vec![&**object];
        for name in pattern.split('.') {
            let (name, is_list) = name.strip_suffix("[]").map_or((name, false), |it| (it, true));
            let children = values.into_iter().filter_map(|it| members(it)?.remove(name));
            values = if is_list { children.flat_map(items).collect() } else { children.collect() };
        }
        let is_string_or_number = |it: &&RawValue| {
            it.get().starts_with(|c: char| c == '"' || c == '-' || c.is_ascii_digit())
        };
        values.into_iter().filter(is_string_or_number).map(json_text).collect()
    }

    /// Returns the string or number at a path such as `spec.volumeName`.
    pub fn get(&self, path: &str) -> Option<String> {
        self.all(path).pop()
    }

    pub(super) fn is_binary(&self) -> bool {
        matches!(self.0, Encoding::Protobuf(_))
    }

    pub(super) fn is_secret(&self) -> bool {
        self.all("apiVersion") == ["v1"] && self.all("kind") == ["Secret"]
    }

    /// Returns the fields. JSON is divided only as far as the redaction of a Secret needs.
    pub(super) fn into_fields(self) -> Vec<Field> {
        let object = match self.0 {
            Encoding::Protobuf(fields) => return fields,
            Encoding::Json(object) => object,
        };
        let mut fields = Vec::new();
        let mut add = |path: String, value| {
            let value = json_text(value);
            fields.push(Field { pattern: path.clone(), path, items_begun: 0, value });
        };
        let Some(top) = members(&object).filter(|top| top.len() <= DIVIDED_MEMBERS_MAX) else {
            add("(all fields)".to_owned(), &*object);
            return fields;
        };
        for (name, value) in top {
            let is_divided = matches!(name.as_str(), "metadata" | "data" | "stringData");
            match is_divided.then(|| members(value)).flatten() {
                Some(members) if members.len() <= DIVIDED_MEMBERS_MAX => {
                    for (member, value) in members {
                        add(format!("{name}.{}", quote(member.as_bytes())), value);
                    }
                }
                Some(_) | None => add(quote(name.as_bytes()), value),
            }
        }
        fields
    }
}

/// Returns the members of `json` if it is an object.
fn members(json: &RawValue) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_str(json.get()).ok()
}

/// Returns the items of `json` if it is an array, or else none.
fn items(json: &RawValue) -> Vec<&RawValue> {
    serde_json::from_str(json.get()).unwrap_or_default()
}

/// Returns the content of a string, or any other value as it is stored.
fn json_text(json: &RawValue) -> String {
    serde_json::from_str(json.get()).unwrap_or_else(|_| json.get().to_owned())
}
