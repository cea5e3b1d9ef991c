//! gzip for HTTP responses. Prometheus requests it, and it shrinks `/metrics` to a tenth.

use std::io::Write;

use axum::{
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse, Response},
};
use flate2::{Compression, write::GzEncoder};

const GZIP: HeaderValue = HeaderValue::from_static("gzip");

/// Builds a response, compressed if the request `headers` accept gzip.
pub(super) fn page(page: String, headers: &HeaderMap) -> Response {
    let accepted = headers.get_all(header::ACCEPT_ENCODING).iter();
    if !accepted.filter_map(|value| value.to_str().ok()).any(has_gzip) {
        return page.into_response();
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let gzipped = encoder.write_all(page.as_bytes()).and_then(|()| encoder.finish());
    ([(header::CONTENT_ENCODING, GZIP)], gzipped.expect("writing to a Vec cannot fail"))
        .into_response()
}

/// Returns whether an `Accept-Encoding` value lists gzip with a non-zero weight.
fn has_gzip(accepted: &str) -> bool {
    accepted.split(',').any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        let weight = weight.trim().strip_prefix("q=").and_then(|s| s.parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(0.0)
    })
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[tokio::test]
    async fn compresses_only_when_accepted() {
        for (accepted, is_gzipped) in [
            (None, false),
            (Some("gzip"), true),
            (Some("deflate, GZIP;q=0.5, br"), true),
            (Some("identity, gzip; q=0.0"), false),
            (Some("x-gzip"), false),
        ] {
            let accepted = accepted.map(|s| (header::ACCEPT_ENCODING, s.parse().unwrap()));
            let response = page("a page".to_owned(), &accepted.into_iter().collect());
            let coding = response.headers().get(header::CONTENT_ENCODING).cloned();
            assert_eq!(coding, is_gzipped.then_some(GZIP));
            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
            let mut text = String::new();
            match is_gzipped {
                true => flate2::read::GzDecoder::new(&body[..]).read_to_string(&mut text).unwrap(),
                false => (&body[..]).read_to_string(&mut text).unwrap(),
            };
            assert_eq!(text, "a page");
        }
    }
}
