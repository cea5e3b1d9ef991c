//! Maps between HTTP headers and gRPC metadata. Hand-written to follow grpc-gateway's rules.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, Engine};
use tonic::{Code, metadata::MetadataMap};

use super::error::GatewayError;

/// Prefix of headers that hold metadata, in both directions.
const METADATA: &str = "grpc-metadata-";

/// Prefix of the metadata keys that carry standard HTTP headers.
const PERMANENT: &str = "grpcgateway-";

/// Headers that are forwarded with the prefix [`PERMANENT`].
const PERMANENT_HEADERS: &[&str] = &[
    "accept",
    "accept-charset",
    "accept-language",
    "accept-ranges",
    "authorization",
    "cache-control",
    "content-type",
    "cookie",
    "date",
    "expect",
    "from",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-schedule-tag-match",
    "if-unmodified-since",
    "max-forwards",
    "origin",
    "pragma",
    "referer",
    "user-agent",
    "via",
    "warning",
];

/// Keys reserved by gRPC, which clients cannot set.
const RESERVED: &[&str] = &[
    "connection",
    "content-type",
    "grpc-encoding",
    "grpc-accept-encoding",
    "grpc-message",
    "grpc-message-type",
    "grpc-status",
    "grpc-status-details-bin",
    "grpc-timeout",
    "te",
    "transfer-encoding",
    "user-agent",
];

const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Builds the metadata of an RPC from the HTTP request headers.
pub(super) fn from_request(headers: &HeaderMap) -> Result<MetadataMap, GatewayError> {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let permanent = PERMANENT_HEADERS.contains(&name.as_str());
        if *name == header::AUTHORIZATION {
            metadata.append(header::AUTHORIZATION, value.clone());
        }
        let key = match name.as_str().strip_prefix(METADATA) {
            Some(key) if !RESERVED.contains(&key) => key.to_owned(),
            None if permanent => format!("{PERMANENT}{name}"),
            Some(_) | None => continue,
        };
        // Stripping the prefix may leave an invalid name.
        let Ok(key) = HeaderName::try_from(key) else { continue };
        if key.as_str().ends_with("-bin") {
            check_base64(name, value)?;
        } else if !value.as_bytes().iter().all(|byte| matches!(byte, 0x20..=0x7e)) {
            continue;
        }
        metadata.append(key, value.clone());
    }
    if let Some(host) = headers.get(&FORWARDED_HOST).or_else(|| headers.get(header::HOST)) {
        metadata.insert(FORWARDED_HOST, host.clone());
    }
    if let Some(from) = headers.get(&FORWARDED_FOR) {
        metadata.insert(FORWARDED_FOR, from.clone());
    }
    Ok(MetadataMap::from_headers(metadata))
}

fn check_base64(name: &HeaderName, value: &HeaderValue) -> Result<(), GatewayError> {
    let engine =
        if value.len().is_multiple_of(4) { BASE64_STANDARD } else { BASE64_STANDARD_NO_PAD };
    match engine.decode(value) {
        Ok(_) => Ok(()),
        Err(error) => {
            let message = format!("invalid binary header {name}: illegal base64 data: {error}");
            Err(GatewayError::new(Code::InvalidArgument, message))
        }
    }
}

/// Returns the client's `grpc-timeout`, if it is set and non-zero.
pub(super) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, GatewayError> {
    let Some(value) = headers.get("grpc-timeout").filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(value.as_bytes());
    let parsed = parse_timeout(&text).ok_or_else(|| {
        GatewayError::new(Code::InvalidArgument, format!("invalid grpc-timeout: {text}"))
    })?;
    Ok(Some(parsed).filter(|timeout| !timeout.is_zero()))
}

/// Parses an integer followed by a unit letter.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let nanos: u64 = match unit {
        "H" => 3_600_000_000_000,
        "M" => 60_000_000_000,
        "S" => 1_000_000_000,
        "m" => 1_000_000,
        "u" => 1_000,
        "n" => 1,
        _ => return None,
    };
    let number = number.parse::<i64>().ok()?.max(0).unsigned_abs();
    Some(Duration::from_nanos(number.saturating_mul(nanos)))
}

/// Copies response metadata into the HTTP response headers.
pub(super) fn to_response(metadata: &MetadataMap, headers: &mut HeaderMap) {
    for (name, value) in metadata.as_ref() {
        // tonic merges the trailers into the initial metadata.
        if RESERVED.contains(&name.as_str()) && *name != header::CONTENT_TYPE {
            continue;
        }
        if let Ok(name) = HeaderName::try_from(format!("{METADATA}{name}")) {
            headers.append(name, value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn maps_request_headers_to_metadata() {
        let request = headers(&[
            ("host", "somewhere:2379"),
            ("authorization", "a.7"),
            ("accept", "*/*"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-token", "b.8"),
            ("grpc-metadata-te", "gzip"),
            ("grpc-metadata-x-bin", "/+8"),
            ("x-of-my-own", "1"),
        ]);
        let metadata = from_request(&request).unwrap().into_headers();
        let expected = headers(&[
            ("authorization", "a.7"),
            ("grpcgateway-authorization", "a.7"),
            ("grpcgateway-host", "somewhere:2379"),
            ("grpcgateway-accept", "*/*"),
            ("hasleader", "true"),
            ("token", "b.8"),
            ("x-bin", "/+8"),
            ("x-forwarded-host", "somewhere:2379"),
        ]);
        assert_eq!(metadata, expected);
        let bad = from_request(&headers(&[("grpc-metadata-x-bin", "***")]));
        assert_eq!(bad.unwrap_err().status(), 400);
    }

    #[test]
    fn parses_timeouts() {
        for (text, nanos) in [
            ("1n", Some(1)),
            ("2u", Some(2_000)),
            ("3m", Some(3_000_000)),
            ("4S", Some(4_000_000_000)),
            ("1M", Some(60_000_000_000)),
            ("1H", Some(3_600_000_000_000)),
            ("9223372036854775807H", Some(u64::MAX)),
            ("-1S", Some(0)),
            ("S", None),
            ("1", None),
            ("1s", None),
            ("1é", None),
            ("", None),
        ] {
            assert_eq!(parse_timeout(text), nanos.map(Duration::from_nanos), "{text}");
        }
        assert!(timeout(&headers(&[("grpc-timeout", "x")])).is_err());
        assert_eq!(timeout(&HeaderMap::new()).unwrap(), None);
    }

    #[test]
    fn maps_response_metadata_to_headers() {
        let metadata = headers(&[
            ("content-type", "application/grpc"),
            ("grpc-status", "0"),
            ("x-applied-revision", "7"),
        ]);
        let mut actual = HeaderMap::new();
        to_response(&MetadataMap::from_headers(metadata), &mut actual);
        let expected = headers(&[
            ("grpc-metadata-content-type", "application/grpc"),
            ("grpc-metadata-x-applied-revision", "7"),
        ]);
        assert_eq!(actual, expected);
    }
}
