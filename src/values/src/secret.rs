//! Hides the data of Kubernetes Secrets.

use std::collections::BTreeMap;

use super::Field;

pub(super) const KEY_PREFIX: &[u8] = b"/registry/secrets/";

pub(super) const HIDDEN: &str = "(hidden)";

/// The fields that are safe to show. Annotations are excluded: they may copy the data.
const SAFE_FIELDS: [&str; 9] = [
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

/// Replaces all values that are not safe to show, and marks those that differ from `previous`.
pub(super) fn redact(fields: &[Field], previous: &[Field]) -> Vec<Field> {
    let previous = BTreeMap::from_iter(previous.iter().map(|field| (&field.path, &field.value)));
    let redact = |field: &Field| {
        let is_subpath = |rest: &str| rest.is_empty() || rest.starts_with('.');
        let is_under = |safe: &&str| field.path.strip_prefix(safe).is_some_and(is_subpath);
        let value = match previous.get(&field.path) {
            _ if SAFE_FIELDS.iter().any(is_under) => &field.value,
            Some(old) if **old != field.value => "(hidden, changed)",
            _ => HIDDEN,
        };
        Field { value: value.to_owned(), ..field.clone() }
    };
    fields.iter().map(redact).collect()
}
