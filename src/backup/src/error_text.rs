//! Describes errors of remote object stores without quoting their responses.
//!
//! A response may repeat the request's credentials: S3 does so for an expired token and for a wrong
//! signature. Parse errors quote their input, which may be a token or a key file. Only the parts
//! that are known to be harmless are therefore kept.

use std::{error::Error, io};

use http::StatusCode;
use object_store::client::{HttpError, HttpErrorKind};

/// Starts of the messages of `object_store` and `serde` that quote no secret.
const HARMLESS_PREFIXES: [&str; 6] = [
    "Received redirect without LOCATION",
    "Error reading federated token file",
    "Failed to read token file",
    "missing field",
    "expected value at line",
    "EOF while parsing",
];

/// The errors of a token endpoint, from section 5.2 of RFC 6749.
const OAUTH_ERRORS: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
];

/// Limit for an error code such as `SignatureDoesNotMatch`. Tokens are longer.
const CODE_BYTES_MAX: usize = 48;

/// Returns the cause of a failed request.
pub(super) fn describe(error: &(dyn Error + 'static)) -> String {
    if let Some(cause) = harmless_cause(error) {
        return cause;
    }
    let text = root_cause(error).to_string();
    let code = error_code(&text).map(|code| format!(" ({code})")).unwrap_or_default();
    match http_status(&text).and_then(|status| StatusCode::from_u16(status).ok()) {
        Some(status) => format!("status code: {status}{code}"),
        None => format!("unexpected response from the store or its token service{code}"),
    }
}

/// Returns the innermost error if it is known to quote neither a response nor credentials.
pub(super) fn harmless_cause(error: &(dyn Error + 'static)) -> Option<String> {
    let is_transport = |error: &(dyn Error + 'static)| {
        error.is::<io::Error>()
            || error.downcast_ref::<HttpError>().is_some_and(|e| e.kind() != HttpErrorKind::Decode)
    };
    let text = root_cause(error).to_string();
    let is_known = HARMLESS_PREFIXES.iter().any(|prefix| text.starts_with(prefix));
    (is_known || causes(error).any(is_transport)).then_some(text)
}

/// Returns the innermost error. The outer ones include the object name and elapsed time, and so
/// differ on every attempt.
pub(super) fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    causes(error).last().unwrap_or(error)
}

/// Parses the HTTP status from an error message. `object_store` does not export the error type.
pub(super) fn http_status(error: &str) -> Option<u16> {
    error.split_once("status code: ")?.1.get(..3)?.parse().ok()
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the code in an XML or OAuth error, or in that of one object of a bulk deletion.
fn error_code(text: &str) -> Option<&str> {
    let between = |start, end| Some(text.split_once(start)?.1.split_once(end)?.0);
    let is_status = |code: &str| code.parse::<StatusCode>().is_ok();
    let is_name = |code: &str| {
        code.starts_with(|c: char| c.is_ascii_uppercase())
            && code.contains(|c: char| c.is_ascii_lowercase())
            && code.len() <= CODE_BYTES_MAX
            && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')
    };
    let code = between("<Code>", "</Code>").or_else(|| between("(code: ", ")"));
    code.filter(|code| is_name(code) || is_status(code))
        .or_else(|| OAUTH_ERRORS.into_iter().find(|code| text.contains(code)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(source: impl Into<Box<dyn Error + Send + Sync>>, expected: &str) {
        let error = object_store::Error::Generic { store: "S3", source: source.into() };
        assert_eq!(describe(&error), expected);
    }

    #[test]
    fn keeps_only_status_code_and_transport_errors() {
        let status = |body| format!("Server returned non-2xx status code: 400 Bad Request: {body}");
        for (body, code) in [
            ("<Code>ExpiredToken</Code><Token-0>secret</Token-0>", " (ExpiredToken)"),
            ("<Code>Secret/token+</Code>", ""),
            ("<Code>AKIAEXAMPLE</Code>", ""),
            (r#"{"error":"invalid_grant","error_description":"secret"}"#, " (invalid_grant)"),
            ("a proxy's page with the secret", ""),
        ] {
            check(status(body), &format!("status code: 400 Bad Request{code}"));
        }
        let unexpected = "unexpected response from the store or its token service";
        check("invalid type: string \"secret\"", unexpected);
        check("failed for key k: secret (code: SlowDown)", &format!("{unexpected} (SlowDown)"));
        check(HttpError::new(HttpErrorKind::Decode, std::fmt::Error), unexpected);
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        check(HttpError::new(HttpErrorKind::Connect, refused), "connection refused");
    }
}
