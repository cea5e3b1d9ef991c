//! Fuzzes certificate parsing and chain validation, which run on unauthenticated input.
//!
//! The input is a sequence of certificates: the leaf, any intermediates, then the CA. All
//! signatures are accepted.

use std::{ops::ControlFlow, time::Duration};

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateRevocationListDer, InvalidSignature,
    SignatureVerificationAlgorithm, UnixTime, alg_id,
};

use orrery_tls::{
    NameSource,
    chain::{Certificate, Crl, Purpose, TrustStore},
    der, x509,
};

/// A time in 2030, when the seed certificates are valid.
const NOW: Duration = Duration::from_secs(1_893_456_000);

#[derive(Debug)]
struct AcceptAll;

impl SignatureVerificationAlgorithm for AcceptAll {
    fn verify_signature(&self, _: &[u8], _: &[u8], _: &[u8]) -> Result<(), InvalidSignature> {
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P256
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_SHA256
    }
}

pub fn run(input: &[u8]) {
    let _ = Crl::parse(&CertificateRevocationListDer::from(input));
    let Some(ders) = der::raw_values(input) else { return };
    let mut certificates = Vec::new();
    let parsed = ders.iter().try_for_each(|der| match Certificate::parse(der) {
        Some(certificate) => {
            assert_eq!(certificate.der, *der);
            let _ = (certificate.name(), x509::key_identifier(der), NameSource::Uri.name(der));
            certificates.push(certificate);
            ControlFlow::Continue(())
        }
        None => ControlFlow::Break(()),
    });
    let (ControlFlow::Continue(()), Some(ca)) = (parsed, certificates.pop()) else { return };
    let roots = TrustStore { roots: vec![ca], crls: Vec::new() };
    for purpose in [Purpose::Client, Purpose::Server] {
        let now = UnixTime::since_unix_epoch(NOW);
        let result = roots.verify(&certificates, purpose, now, &[&AcceptAll]);
        let _ = result.map_err(|err| err.to_string());
    }
}
