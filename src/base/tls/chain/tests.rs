//! Compares chain verification with Go's verdicts, recorded in tests/fixtures/certificates.

use std::time::Duration;

use chrono::{Datelike, NaiveDate};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};

use super::*;
use crate::tls::{provider, tests::fixtures, verifier::is_for};

const SHAPES: &str = include_str!("../../../../tests/fixtures/certificates/shapes.txt");

fn read(names: &str) -> Option<Vec<Certificate>> {
    let der =
        |name| CertificateDer::from_pem_slice(fixtures::certificate(name).as_bytes()).unwrap();
    names.split(',').map(|name| Certificate::read(&der(name))).collect()
}

fn new_year(year: &str) -> UnixTime {
    let date = NaiveDate::from_ymd_opt(year.parse().unwrap(), 1, 1).unwrap();
    let days = date.num_days_from_ce() - NaiveDate::default().num_days_from_ce();
    UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(days).unwrap() * 24 * 60 * 60))
}

/// Returns the fixture's success marker `taken`, or the error message.
fn judge(shown: &str, trusted: &str, asked: &str, year: &str) -> String {
    let Some(shown) = read(shown) else { return Refusal::Malformed.to_string() };
    let authorities = Authorities { certificates: read(trusted).unwrap(), revoked: Vec::new() };
    let purpose = if asked == "client" { Purpose::Client } else { Purpose::Server };
    let algorithms = provider().signature_verification_algorithms.all;
    if let Err(refusal) = authorities.check(&shown, purpose, new_year(year), algorithms) {
        return refusal.to_string();
    }
    let host = ServerName::try_from(asked.to_owned()).unwrap();
    if purpose == Purpose::Server && is_for(&CertificateDer::from(&*shown[0].der), &host).is_err() {
        return "x509: certificate is for others".to_owned();
    }
    "taken".to_owned()
}

/// Compares only message prefixes: Go gives more detail on rejected issuers, and words a few errors
/// differently.
#[test]
fn certificates_are_taken_and_refused_as_go_does_it() {
    let mut count = 0;
    for line in SHAPES.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [shown, trusted, asked, year, ..] = words[..] else { panic!("{line}") };
        let answer = words[4..].join(" ");
        let ours = judge(shown, trusted, asked, year);
        assert_eq!(ours == "taken", answer == "taken", "{line}\n{ours}");
        let begins = |text: &str| text.split([':', '(']).take(2).collect::<String>();
        let others = [
            "x509: certificate is valid for",
            "x509: certificate relies on",
            "x509: unsupported",
            "x509: no valid chains built",
        ];
        if !others.iter().any(|words| answer.starts_with(words)) {
            assert_eq!(begins(&ours), begins(&answer), "{line}\n{ours}");
        }
        count += 1;
    }
    assert!(count > 100, "{count}");
}

/// Covers the signed data, the signature and the framing around them.
#[test]
fn a_certificate_with_a_changed_bit_is_refused() {
    let authorities = Authorities { certificates: read("ca").unwrap(), revoked: Vec::new() };
    let algorithms = provider().signature_verification_algorithms.all;
    let now = new_year("2030");
    let chain = read("in-example,example").unwrap();
    for (changed, bit) in (0..2).flat_map(|it| (0..chain[it].der.len() * 8).map(move |at| (it, at)))
    {
        let mut der = chain[changed].der.clone();
        der[bit / 8] ^= 1 << (bit % 8);
        let Some(other) = Certificate::read(&der) else { continue };
        let mut shown = chain.clone();
        shown[changed] = other;
        let judged = authorities.check(&shown, Purpose::Client, now, algorithms);
        assert!(judged.is_err(), "bit {bit} of certificate {changed}");
    }
}
