//! Lookup of the HTTP headers that every call is checked for.

use http::{HeaderMap, HeaderValue};

/// The first value of a header; `name` must be in lower case. A call has about five headers, so
/// comparing their names is several times faster than parsing and hashing this one.
#[inline]
pub(crate) fn find<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a HeaderValue> {
    headers.iter().find(|(it, _)| it.as_str() == name).map(|(_, value)| value)
}
