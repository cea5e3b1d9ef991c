//! The HTTP join request that a prospective member sends to a peer port. Request and response are
//! opaque here, and are Base64-encoded.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;

use super::{dial::io_timeout, http};
use orrery_net::{Network, PeerUrl, Tls, http_head};

const REQUEST: &str = "POST /orrery/join";
const HEADER: &str = "X-Orrery-Join";

/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(6);

/// Extracts the payload from an HTTP request head, if it is a join request.
pub(super) fn parse_request(head: &[u8]) -> Option<Bytes> {
    let (method, target, headers) = http_head::parse_request(head)?;
    let is_join = REQUEST.split_once(' ') == Some((method, target));
    STANDARD.decode(headers.values(HEADER).next().filter(|_| is_join)?).ok().map(Bytes::from)
}

/// Encodes a response body as a JSON string.
pub(super) fn encode_response(response: &[u8]) -> String {
    format!("\"{}\"\n", STANDARD.encode(response))
}

/// Sends a join request to `url` and returns the response.
///
/// # Errors
/// Fails if the peer is unreachable or its response is invalid.
pub async fn post_join(
    network: &dyn Network,
    tls: Option<&Tls>,
    url: &PeerUrl,
    request: &[u8],
) -> Result<Bytes, String> {
    let header = format!("{HEADER}: {}\r\n", STANDARD.encode(request));
    let response = io_timeout(TIMEOUT, http::exchange(network, tls, url, REQUEST, &header)).await;
    let response = response.map_err(|error| orrery_tls::go_error(&error))?;
    let invalid = |reason| format!("not a peer URL of a release that supports --join: {reason}");
    let body = http::Response::parse(&response).map_err(invalid)?.body;
    let text: String = serde_json::from_slice(body).map_err(|error| invalid(error.to_string()))?;
    STANDARD.decode(text).map(Bytes::from).map_err(|error| invalid(error.to_string()))
}
