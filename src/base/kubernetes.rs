//! Human-readable rendering of values. Decodes Kubernetes objects and always redacts Secret data.

mod protobuf;

use serde_json::Value;

/// Key prefix of Kubernetes Secrets.
const SECRETS: &[u8] = b"/registry/secrets/";

/// The Secret fields that are safe to show. Annotations are excluded: they may copy the data.
const OF_SECRETS: [&str; 9] = [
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
const SHOWN_MAX: usize = 200;

/// Pairs of field path, such as `spec.containers[0].image`, and value. An unstructured value is a
/// single field with an empty path.
pub type Fields = Vec<(String, String)>;

/// Decodes a stored value into fields.
pub fn fields(key: &[u8], value: &[u8]) -> Fields {
    let whole = |text: String| vec![(String::new(), text)];
    if value.starts_with(b"k8s:enc:") {
        return whole(format!("({} bytes, encrypted by the API server)", value.len()));
    }
    let mut fields = protobuf::fields(value).or_else(|| json(value));
    let is_secret = |fields: &Fields| {
        (field(fields, "apiVersion"), field(fields, "kind")) == (Some("v1"), Some("Secret"))
    };
    if key.starts_with(SECRETS) || fields.as_ref().is_some_and(is_secret) {
        fields = Some(fields.map_or_else(|| whole("(hidden)".to_owned()), hidden));
    }
    fields.unwrap_or_else(|| whole(text(value)))
}

/// Returns the value of the field at `path`.
pub fn field<'a>(fields: &'a Fields, path: &str) -> Option<&'a str> {
    fields.iter().find(|(found, _)| found == path).map(|(_, value)| value.as_str())
}

/// Returns diff lines: `-` for removed fields and `+` for added ones.
pub fn difference(before: &Fields, after: &Fields) -> Vec<String> {
    let only = |sign: char, these: &Fields, others: &Fields| {
        let others: std::collections::BTreeSet<_> = others.iter().collect();
        let lacking = these.iter().filter(|it| !others.contains(it));
        lacking.map(|it| (it.0.clone(), format!("{sign} {}", line(it)))).collect::<Vec<_>>()
    };
    let mut lines = [only('-', before, after), only('+', after, before)].concat();
    lines.sort_by(|one, other| one.0.cmp(&other.0));
    lines.into_iter().map(|(_, line)| line).collect()
}

/// Formats a field as one line.
pub fn line((path, value): &(String, String)) -> String {
    match path.as_str() {
        "" => shortened(value),
        path => format!("{}: {}", shortened(path), shortened(value)),
    }
}

/// Formats a key as one line, escaping terminal control characters.
pub fn key(key: &[u8]) -> String {
    str::from_utf8(key).map_or_else(|_| key.escape_ascii().to_string(), plain)
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => format!("{}… ({} bytes)", plain(&text[..end]), text.len()),
        None => plain(text),
    }
}

fn plain(text: &str) -> String {
    let shown = |c: char| if c.is_control() { c.escape_debug().to_string() } else { c.into() };
    text.chars().map(shown).collect()
}

fn text(bytes: &[u8]) -> String {
    let binary = |_| format!("({} bytes, CRC32C {:08x})", bytes.len(), crc32c::crc32c(bytes));
    str::from_utf8(bytes).map_or_else(binary, str::to_owned)
}

fn hidden(fields: Fields) -> Fields {
    let is_shown = |path: &str| {
        let is_below = |rest: &str| rest.is_empty() || rest.starts_with('.');
        OF_SECRETS.iter().any(|shown| path.strip_prefix(shown).is_some_and(is_below))
    };
    let hide = |(path, value): (String, String)| match is_shown(&path) {
        true => (path, value),
        false => (path, "(hidden)".to_owned()),
    };
    fields.into_iter().map(hide).collect()
}

fn json(value: &[u8]) -> Option<Fields> {
    let object = serde_json::from_slice(value).ok().filter(Value::is_object)?;
    let mut fields = Fields::new();
    flatten("", &object, &mut fields);
    Some(fields).filter(|fields| !fields.is_empty())
}

fn flatten(path: &str, value: &Value, fields: &mut Fields) {
    match value {
        _ if is_bookkeeping(path) => {}
        Value::Object(all) => {
            all.iter().for_each(|(name, value)| flatten(&below(path, name), value, fields));
        }
        Value::Array(all) => {
            for (at, value) in all.iter().enumerate() {
                flatten(&format!("{path}[{at}]"), value, fields);
            }
        }
        Value::String(text) => fields.push((path.to_owned(), text.clone())),
        other => fields.push((path.to_owned(), other.to_string())),
    }
}

/// Returns true for `managedFields`, which kubectl also omits.
fn is_bookkeeping(path: &str) -> bool {
    path == "metadata.managedFields"
}

fn below(path: &str, name: &str) -> String {
    if path.is_empty() || name.is_empty() { [path, name].concat() } else { [path, name].join(".") }
}

#[cfg(test)]
mod tests;
