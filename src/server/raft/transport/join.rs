//! How somebody who is no member yet asks one to be let in: by HTTP at its peer port. Question and
//! answer are opaque here, and travel in Base64.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;

use super::{dial::bounded, http};
use base::{
    network::{Network, PeerUrl, Tls},
    tls,
};

const REQUEST: &str = "POST /orrery/join";
const HEADER: &str = "X-Orrery-Join";

/// For one question with its answer.
const TIMEOUT: Duration = Duration::from_secs(6);

/// The question in the head of a request, if it is one.
pub(super) fn question(head: &[u8]) -> Option<Bytes> {
    let head = str::from_utf8(head).ok()?.strip_prefix(REQUEST)?.strip_prefix(' ')?;
    STANDARD.decode(http::field(head, HEADER)?).ok().map(Bytes::from)
}

/// The page that has an answer: a string of JSON.
pub(super) fn page(answer: &[u8]) -> String {
    format!("\"{}\"\n", STANDARD.encode(answer))
}

/// # Errors
/// Why there is no answer.
pub async fn post_join(
    network: &dyn Network,
    tls: Option<&Tls>,
    url: &PeerUrl,
    question: &[u8],
) -> Result<Bytes, String> {
    let header = format!("{HEADER}: {}\r\n", STANDARD.encode(question));
    let response = bounded(TIMEOUT, http::exchange(network, tls, url, (REQUEST, &header))).await;
    let response = response.map_err(|error| tls::words(&error))?;
    let strange = |why| format!("no peer URL of a release that knows --join: {why}");
    let text: String = serde_json::from_slice(http::Page::read(&response).map_err(strange)?.body)
        .map_err(|error| strange(error.to_string()))?;
    STANDARD.decode(text).map(Bytes::from).map_err(|error| strange(error.to_string()))
}
