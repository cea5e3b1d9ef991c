//! Human-readable rendering of values. Decodes Kubernetes objects and always redacts Secret data.

mod diff;
mod protobuf;

use serde_json::Value;

pub use diff::{diff, whole_diff, whole_field};

/// Key prefix of Kubernetes Secrets.
const SECRETS_PREFIX: &[u8] = b"/registry/secrets/";

/// The Secret fields that are safe to show. Annotations are excluded: they may copy the data.
const SAFE_SECRET_FIELDS: [&str; 9] = [
    "apiVersion",
    "kind",
    "type",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "metadata.creationTimestamp",
    "metadata.deletionTimestamp",
    "metadata.labels",
];

/// Maximum number of characters kept by [`truncate`].
const DISPLAY_CHARS_MAX: usize = 200;

/// Pairs of field path, such as `spec.containers[0].image`, and value. An unstructured value is a
/// single field with an empty path.
pub type Fields = Vec<(String, String)>;

/// Decodes a stored value into fields.
pub fn fields(key: &[u8], value: &[u8]) -> Fields {
    let opaque = |text: String| vec![(String::new(), text)];
    if value.starts_with(b"k8s:enc:") {
        return opaque(format!("({} bytes, encrypted by the API server)", value.len()));
    }
    let mut fields = protobuf::fields(value).or_else(|| parse_json(value));
    let is_secret = |fields: &Fields| {
        (field(fields, "apiVersion"), field(fields, "kind")) == (Some("v1"), Some("Secret"))
    };
    if key.starts_with(SECRETS_PREFIX) || fields.as_ref().is_some_and(is_secret) {
        fields = Some(fields.map_or_else(|| opaque("(hidden)".to_owned()), redact));
    }
    fields.unwrap_or_else(|| opaque(text(value)))
}

/// Returns the field manager that changed an object last, such as `kubectl-edit`.
pub fn manager(value: &[u8]) -> Option<String> {
    protobuf::manager(value).or_else(|| {
        let object: Value = serde_json::from_slice(value).ok()?;
        let entries = object["metadata"]["managedFields"].as_array()?;
        // The times are in UTC, so they sort as text.
        let latest = entries.iter().max_by_key(|entry| entry["time"].as_str())?;
        Some(latest["manager"].as_str()?.to_owned())
    })
}

/// Returns the value of the field at `path`.
pub fn field<'a>(fields: &'a Fields, path: &str) -> Option<&'a str> {
    fields.iter().find(|(name, _)| name == path).map(|(_, value)| value.as_str())
}

/// Formats a field as one line.
pub fn format_field((path, value): &(String, String)) -> String {
    match path.as_str() {
        "" => truncate(value),
        path => format!("{}: {}", truncate(path), truncate(value)),
    }
}

/// Formats a key as one line, escaping terminal control characters. Distinct keys differ.
pub fn key(key: &[u8]) -> String {
    str::from_utf8(key)
        .map_or_else(|_| key.escape_ascii().to_string(), |text| escape(&text.replace('\\', r"\\")))
}

fn truncate(text: &str) -> String {
    match text.char_indices().nth(DISPLAY_CHARS_MAX) {
        Some((end, _)) => format!("{}… ({} bytes)", escape(&text[..end]), text.len()),
        None => escape(text),
    }
}

/// Escapes control characters, and those that are invisible or change the direction of text.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\u{ad}'
            | '\u{61c}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{feff}' => escaped.extend(c.escape_unicode()),
            _ if c.is_control() => escaped.extend(c.escape_debug()),
            _ => escaped.push(c),
        }
    }
    escaped
}

fn text(bytes: &[u8]) -> String {
    let binary = |_| format!("({} bytes, CRC32C {:08x})", bytes.len(), crc32c::crc32c(bytes));
    str::from_utf8(bytes).map_or_else(binary, str::to_owned)
}

fn redact(fields: Fields) -> Fields {
    let is_safe = |path: &str| {
        let is_subpath = |rest: &str| rest.is_empty() || rest.starts_with('.');
        SAFE_SECRET_FIELDS.iter().any(|safe| path.strip_prefix(safe).is_some_and(is_subpath))
    };
    let hide = |(path, value): (String, String)| match is_safe(&path) {
        true => (path, value),
        false => (path, "(hidden)".to_owned()),
    };
    fields.into_iter().map(hide).collect()
}

fn parse_json(value: &[u8]) -> Option<Fields> {
    let object = serde_json::from_slice(value).ok().filter(Value::is_object)?;
    let mut fields = Fields::new();
    flatten("", &object, &mut fields);
    Some(fields).filter(|fields| !fields.is_empty())
}

fn flatten(path: &str, value: &Value, fields: &mut Fields) {
    match value {
        _ if is_omitted(path) => {}
        Value::Object(items) => {
            items.iter().for_each(|(name, value)| flatten(&join_path(path, name), value, fields));
        }
        Value::Array(items) => {
            for (i, value) in items.iter().enumerate() {
                flatten(&format!("{path}[{i}]"), value, fields);
            }
        }
        Value::String(text) => fields.push((path.to_owned(), text.clone())),
        other => fields.push((path.to_owned(), other.to_string())),
    }
}

/// Returns true for `managedFields`, which kubectl also omits.
fn is_omitted(path: &str) -> bool {
    path == "metadata.managedFields"
}

fn join_path(path: &str, name: &str) -> String {
    if path.is_empty() || name.is_empty() { [path, name].concat() } else { [path, name].join(".") }
}

#[cfg(test)]
mod tests;
