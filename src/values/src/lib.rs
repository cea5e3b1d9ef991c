//! Shows keys and values to people. Text is shown as stored, and only binary values are decoded.
//! The data of Kubernetes Secrets is always hidden.

mod diff;
mod object;
mod protobuf;
mod range_allocation;
mod secret;
mod text;

use std::borrow::Cow;

use serde::Deserialize;

pub use diff::{Block, Tag, diff, version_diff};
pub use object::{ENCRYPTED_PREFIX, Object};
pub use range_allocation::RangeAllocation;
pub use text::{Span, escape, is_invisible, key, quote, spans, unquote};

/// Larger binary values are shown by size and checksum.
const BINARY_BYTES_MAX: usize = 64 << 10;

/// One value within a decoded object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Field {
    /// For example `spec.containers[0].image`.
    path: String,
    /// The path without indexes: `spec.containers[].image`.
    pattern: String,
    /// The number of list items that begin with this field.
    items_begun: usize,
    value: String,
}

/// The form in which a value is shown.
enum Content<'a> {
    Text(Cow<'a, str>),
    Fields(Vec<Field>),
    /// Fields that still have their data, and must pass through [`secret::redact`].
    Secret(Vec<Field>),
}

impl Content<'_> {
    fn new<'a>(key: &[u8], value: &'a [u8]) -> Content<'a> {
        if value.starts_with(ENCRYPTED_PREFIX) {
            let text = format!("({} bytes, encrypted by the API server)", value.len());
            return Content::Text(text.into());
        }
        let has_secret_key = key.starts_with(secret::KEY_PREFIX);
        match Object::parse(value) {
            Some(object) if has_secret_key || object.is_secret() => {
                Content::Secret(object.into_fields())
            }
            None if has_secret_key => Content::Text(secret::HIDDEN.into()),
            Some(object) if object.is_binary() => Content::Fields(object.into_fields()),
            // An object that cannot be decoded may be a Secret.
            _ if value.starts_with(protobuf::MAGIC) => Content::Text(checksum(value).into()),
            _ => Content::Text(as_text(value).map_or_else(|| binary(value).into(), Cow::from)),
        }
    }

    fn into_text(self) -> String {
        let join = |fields: &[Field]| Vec::from_iter(fields.iter().map(Field::text)).join("\n");
        match self {
            Content::Text(text) => text.into_owned(),
            Content::Fields(fields) => join(&fields),
            Content::Secret(fields) => join(&secret::redact(&fields, &[])),
        }
    }
}

impl Field {
    fn text(&self) -> String {
        match self.value.as_str() {
            "" => format!("{}: \"\"", self.path),
            lines if lines.contains('\n') => {
                format!("{}:\n  {}", self.path, lines.replace('\n', "\n  "))
            }
            line => format!("{}: {line}", self.path),
        }
    }
}

/// Returns the whole value as text, whose size is linear in that of the value. Show it through
/// [`spans`].
pub fn value(key: &[u8], value: &[u8]) -> String {
    Content::new(key, value).into_text()
}

/// Returns the field manager that changed an object last, such as `kubectl-edit`.
pub fn manager(value: &[u8]) -> Option<String> {
    // Only these fields are kept, so the rest of a large value takes no memory.
    #[derive(Deserialize)]
    struct Managed {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        managed_fields: Vec<Entry>,
    }
    #[derive(Deserialize)]
    struct Entry {
        time: Option<String>,
        manager: Option<String>,
    }

    protobuf::manager(value).or_else(|| {
        let object: Managed = serde_json::from_slice(value).ok()?;
        // The times are in UTC, so they sort as text.
        object.metadata.managed_fields.into_iter().max_by(|a, b| a.time.cmp(&b.time))?.manager
    })
}

fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

fn binary(bytes: &[u8]) -> String {
    if bytes.len() > BINARY_BYTES_MAX {
        return checksum(bytes);
    }
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    let lines: String = lines.map(|line| format!("\n{}", line.escape_ascii())).collect();
    format!("(binary, with backslash escapes){lines}")
}

fn checksum(bytes: &[u8]) -> String {
    format!("({} bytes, CRC32C {:08x})", bytes.len(), crc32c::crc32c(bytes))
}

#[cfg(test)]
mod tests;
