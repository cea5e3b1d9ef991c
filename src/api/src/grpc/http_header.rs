//! Fast lookup of the HTTP headers that are checked on every RPC.

use http::{HeaderMap, HeaderValue};

/// Returns the first value of header `name`, which must be lower case. An RPC has about 5 headers,
/// so a linear scan is several times faster than parsing and hashing `name`.
#[inline]
pub(crate) fn find<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a HeaderValue> {
    headers.iter().find(|(key, _)| key.as_str() == name).map(|(_, value)| value)
}
