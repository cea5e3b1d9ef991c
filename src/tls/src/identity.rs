//! Who a certificate names: its common name, or its URI, as SPIFFE has it.

use std::str::FromStr;

use x509_parser::{certificate::X509Certificate, prelude::FromDer};

use super::{spiffe, x509};

/// The part of a client certificate that names its holder. There is no fallback to the other part,
/// because a CA that controls one may leave the other to the applicant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NameSource {
    #[default]
    CommonName,
    /// The URI SAN. A certificate with none or several is rejected.
    Uri,
}

/// Why a certificate's URI is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UriError {
    #[error("expected exactly one URI SAN, found {0}")]
    Count(usize),
    #[error("URI {0:?} is not allowed")]
    NotAllowed(String),
    #[error("URI {0:?} has no scheme")]
    NoScheme(String),
    #[error("the certificate of {0:?} is not a valid X.509-SVID: {1}")]
    InvalidSvid(String, &'static str),
}

/// A URI that allows itself, and the URIs that extend it by whole path segments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UriPrefix(String);

impl NameSource {
    /// Returns the name in a DER certificate, or an empty one if it has none.
    pub fn name(self, certificate: &[u8]) -> String {
        match self {
            NameSource::CommonName => x509::subject_name(certificate).unwrap_or_default(),
            NameSource::Uri => uri(certificate).unwrap_or_default(),
        }
    }
}

impl UriPrefix {
    /// Returns whether `uri` is at or below this prefix.
    pub fn allows(&self, uri: &str) -> bool {
        let rest = uri.strip_prefix(&self.0);
        rest.is_some_and(|rest| rest.is_empty() || rest.strip_prefix('/').is_some_and(is_plain))
    }

    /// Returns whether this prefix allows every URI that `other` allows.
    pub fn includes(&self, other: &UriPrefix) -> bool {
        self.allows(&other.0)
    }

    /// Returns whether this is a whole trust domain, without a path.
    pub fn is_domain(&self) -> bool {
        self.0.split_once("://").is_some_and(|(_, rest)| !rest.contains('/'))
    }
}

impl FromStr for UriPrefix {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<UriPrefix, &'static str> {
        const FORM: &str = "expected a URI such as spiffe://example.org/ns/shop";
        let (scheme, rest) = text.trim().split_once("://").ok_or(FORM)?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        if rest.contains('*') {
            return Err("wildcards are not supported; a URI also allows all URIs below it");
        } else if !is_scheme(scheme) || !is_plain(rest) {
            return Err(FORM);
        }
        // Only the path is case-sensitive, and SPIFFE writes the rest in lower case.
        let (domain, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        Ok(UriPrefix(format!("{scheme}://{domain}").to_ascii_lowercase() + path))
    }
}

/// Returns the only URI SAN of a DER certificate, if it is valid as an identity.
pub(super) fn uri(certificate: &[u8]) -> Result<String, UriError> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| UriError::Count(0))?;
    let uris = x509::uris(certificate);
    match &uris[..] {
        [uri] if spiffe::has_scheme(uri) => match spiffe::check_leaf(uri, &parsed) {
            Ok(()) => Ok(uri.to_owned()),
            Err(reason) => Err(UriError::InvalidSvid(uri.to_owned(), reason)),
        },
        [uri] if uri.split_once(':').is_some_and(|(s, _)| is_scheme(s)) => Ok(uri.to_owned()),
        [uri] => Err(UriError::NoScheme(uri.to_owned())),
        _ => Err(UriError::Count(uris.len())),
    }
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
}

/// Returns whether a path has only one reading: no dot segments, escapes, query or fragment.
fn is_plain(path: &str) -> bool {
    path.chars().all(|c| c.is_ascii_graphic() && !"%?#\\".contains(c))
        && path.split('/').all(|segment| !["", ".", ".."].contains(&segment))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_allows_whole_segments_only() {
        for (prefix, uri, expected) in [
            ("spiffe://a.org/ns/shop", "spiffe://a.org/ns/shop", true),
            ("spiffe://a.org/ns/shop", "spiffe://a.org/ns/shop/sa/web", true),
            (" SPIFFE://A.org/ns/shop/", "spiffe://a.org/ns/shop/sa", true),
            ("spiffe://a.org", "spiffe://a.org/x", true),
            ("spiffe://a.org/ns/shop", "spiffe://a.org/ns/shopping", false),
            ("spiffe://a.org/ns/shop", "spiffe://a.org/ns/Shop", false),
            ("spiffe://a.org/ns/shop", "spiffe://a.org/ns", false),
            ("spiffe://a.org/ns/shop", "spiffe://a.org/ns/shop/../bank", false),
            ("spiffe://a.org/ns/shop", "spiffe://a.org/ns/shop/%2e%2e/bank", false),
            ("spiffe://a.org/ns/shop", "spiffe://a.org/ns/shop/", false),
            ("spiffe://a.org", "spiffe://a.org.b.org/x", false),
            ("spiffe://a.org", "spiffe://a.org@b.org/x", false),
            ("spiffe://a.org", "https://a.org/x", false),
        ] {
            assert_eq!(
                prefix.parse::<UriPrefix>().unwrap().allows(uri),
                expected,
                "{prefix} {uri}"
            );
        }
    }

    #[test]
    fn rejects_prefixes_that_are_not_plain() {
        for text in ["", "a.org/x", "spiffe://", "spiffe:///", "://a", "s://a/*", "s://a/../b"] {
            assert!(text.parse::<UriPrefix>().is_err(), "{text}");
        }
    }
}
