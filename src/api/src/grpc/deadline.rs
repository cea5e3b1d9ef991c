//! Parsing of the gRPC deadline header.

use std::time::Duration;

use http::HeaderMap;

use crate::grpc::http_header;

/// Returns the value of `grpc-timeout`, or `None` if it is missing or invalid.
pub(crate) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = http_header::find(headers, "grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number.checked_mul(3600)?),
        "M" => Duration::from_secs(number.checked_mul(60)?),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}
