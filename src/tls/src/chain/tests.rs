//! Compares chain verification with Go's verdicts, recorded in tests/fixtures/certificates.

use std::time::Duration;

use chrono::{Datelike, NaiveDate};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};

use super::*;
use crate::{provider, tests::fixtures, verifier::verify_host};

const CASES: &str = include_str!("../../../../tests/fixtures/certificates/shapes.txt");

fn read(names: &str) -> Option<Vec<Certificate>> {
    let der =
        |name| CertificateDer::from_pem_slice(fixtures::certificate(name).as_bytes()).unwrap();
    names.split(',').map(|name| Certificate::parse(&der(name))).collect()
}

fn start_of(year: &str) -> UnixTime {
    let date = NaiveDate::from_ymd_opt(year.parse().unwrap(), 1, 1).unwrap();
    let days = date.num_days_from_ce() - NaiveDate::default().num_days_from_ce();
    UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(days).unwrap() * 24 * 60 * 60))
}

/// Returns the fixture's success marker `taken`, or the error message.
fn verify(certs: &str, roots: &str, target: &str, year: &str) -> String {
    let Some(certs) = read(certs) else { return CertError::Malformed.to_string() };
    let store = TrustStore { roots: read(roots).unwrap(), crls: Vec::new() };
    let purpose = if target == "client" { Purpose::Client } else { Purpose::Server };
    let algorithms = provider().signature_verification_algorithms.all;
    if let Err(err) = store.verify(&certs, purpose, start_of(year), algorithms) {
        return err.to_string();
    }
    let host = ServerName::try_from(target.to_owned()).unwrap();
    if purpose == Purpose::Server
        && verify_host(&CertificateDer::from(&*certs[0].der), &host).is_err()
    {
        return "x509: certificate is for others".to_owned();
    }
    "taken".to_owned()
}

/// Compares only message prefixes: Go gives more detail on rejected issuers, and words a few errors
/// differently.
#[test]
fn verification_matches_go() {
    let mut count = 0;
    for line in CASES.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [certs, roots, target, year, ..] = fields[..] else { panic!("{line}") };
        let expected = fields[4..].join(" ");
        let actual = verify(certs, roots, target, year);
        assert_eq!(actual == "taken", expected == "taken", "{line}\n{actual}");
        let prefix = |text: &str| text.split([':', '(']).take(2).collect::<String>();
        let differing = [
            "x509: certificate is valid for",
            "x509: certificate relies on",
            "x509: unsupported",
            "x509: no valid chains built",
        ];
        if !differing.iter().any(|msg| expected.starts_with(msg)) {
            assert_eq!(prefix(&actual), prefix(&expected), "{line}\n{actual}");
        }
        count += 1;
    }
    assert!(count > 100, "{count}");
}

/// Covers the signed data, the signature and the framing around them.
#[test]
fn rejects_any_bit_flip() {
    let store = TrustStore { roots: read("ca").unwrap(), crls: Vec::new() };
    let algorithms = provider().signature_verification_algorithms.all;
    let now = start_of("2030");
    let chain = read("in-example,example").unwrap();
    for (changed, bit) in (0..2).flat_map(|i| (0..chain[i].der.len() * 8).map(move |b| (i, b))) {
        let mut der = chain[changed].der.clone();
        der[bit / 8] ^= 1 << (bit % 8);
        let Some(other) = Certificate::parse(&der) else { continue };
        let mut certs = chain.clone();
        certs[changed] = other;
        let result = store.verify(&certs, Purpose::Client, now, algorithms);
        assert!(result.is_err(), "bit {bit} of certificate {changed}");
    }
}
