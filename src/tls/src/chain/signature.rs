//! Signature verification for certificates and TLS handshakes.

use rustls::{
    DigitallySignedStruct, Error, PeerMisbehaved, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, SignatureVerificationAlgorithm, alg_id},
};

use super::certificate::{Certificate, Key, Signature};

impl Key {
    /// Verifies that `signature` was made with this key.
    ///
    /// # Errors
    /// Fails with Go's error message.
    pub fn verify(
        &self,
        signature: &Signature,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), &'static str> {
        let algorithm = algorithms.iter().find(|algorithm| {
            *algorithm.public_key_alg_id() == *self.algorithm
                && *algorithm.signature_alg_id() == *signature.algorithm
        });
        let Some(algorithm) = algorithm else {
            return Err("x509: cannot verify signature: algorithm unimplemented");
        };
        algorithm.verify_signature(&self.bits, &signature.message, &signature.bits).map_err(|_| {
            match algorithm.public_key_alg_id() {
                id if id == alg_id::RSA_ENCRYPTION => "crypto/rsa: verification error",
                id if id == alg_id::ED25519 => "x509: Ed25519 verification failure",
                _ => "x509: ECDSA verification failure",
            }
        })
    }
}

/// Verifies handshake signatures, which prove possession of the certificate's key. The functions in
/// rustls cannot be used directly because they do not parse X.509 v1 certificates.
#[derive(Clone, Copy, Debug)]
pub struct SigVerifier(WebPkiSupportedAlgorithms);

impl SigVerifier {
    pub fn new(provider: &CryptoProvider) -> SigVerifier {
        SigVerifier(provider.signature_verification_algorithms)
    }

    /// Returns the algorithms accepted for certificate signatures.
    pub fn algorithms(&self) -> &'static [&'static dyn SignatureVerificationAlgorithm] {
        self.0.all
    }

    /// Returns the schemes accepted for handshake signatures.
    pub fn schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }

    pub fn verify_tls12(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = parse_key(certificate)?;
        let scheme = self.0.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let (_, algorithms) =
            scheme.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
        // In TLS 1.2 the scheme determines only the hash; the curve comes from the key.
        let algorithm = algorithms.iter().find(|a| *a.public_key_alg_id() == *key.algorithm);
        let is_signed = algorithm
            .is_some_and(|a| a.verify_signature(&key.bits, message, signed.signature()).is_ok());
        if is_signed {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(rustls::CertificateError::BadSignature.into())
    }

    pub fn verify_tls13(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &parse_key(certificate)?.info, signed, &self.0)
    }
}

fn parse_key(certificate: &CertificateDer<'_>) -> Result<Key, Error> {
    let certificate = Certificate::parse(certificate);
    Ok(certificate.ok_or(rustls::CertificateError::BadEncoding)?.key)
}
