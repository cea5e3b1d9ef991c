//! Adapts the Go-compatible chain verification to the rustls verifier traits.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

use super::{
    Allowed,
    chain::{Authorities, Certificate, Purpose, Refusal, Signatures},
};

/// Verifies client and server certificates against a trust store and an allow list.
#[derive(Debug)]
pub(super) struct Verifier {
    authorities: Authorities,
    allowed: Allowed,
    signatures: Signatures,
    /// Subjects of the trusted CAs, which clients use to select a certificate.
    hints: Vec<DistinguishedName>,
}

impl Verifier {
    pub(super) fn new(
        authorities: Authorities,
        allowed: Allowed,
        provider: &CryptoProvider,
    ) -> Verifier {
        let names = authorities.certificates.iter().map(|it| it.subject.clone());
        let hints = names.map(DistinguishedName::from).collect();
        Verifier { authorities, allowed, signatures: Signatures::of(provider), hints }
    }

    /// # Errors
    /// Fails if any presented certificate is malformed or no valid chain exists.
    pub(super) fn check(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let read = |certificate: &CertificateDer<'_>| Certificate::read(certificate);
        let shown: Option<Vec<Certificate>> =
            std::iter::once(certificate).chain(others).map(read).collect();
        let shown = shown.ok_or(CertificateError::BadEncoding)?;
        Ok(self.authorities.check(&shown, purpose, now, self.signatures.algorithms())?)
    }
}

/// Verifies that a certificate is valid for a host name or address.
///
/// # Errors
/// Fails on a mismatch. The error lists the certificate's names.
pub(super) fn is_for(certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
    // rustls cannot parse X.509 v1 certificates, but those have no SANs anyway.
    let parsed = ParsedCertificate::try_from(certificate);
    verify_server_name(&parsed.map_err(|_| CertificateError::NotValidForName)?, host)
}

/// The mapping determines which TLS alert the remote side receives.
impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        let time = |seconds: i64| {
            let seconds = u64::try_from(seconds).unwrap_or_default();
            UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds))
        };
        let error = match refusal {
            Refusal::Malformed => CertificateError::BadEncoding,
            Refusal::BeyondUs => CertificateError::UnhandledCriticalExtension,
            Refusal::Expired { now, end } => {
                CertificateError::ExpiredContext { time: time(now), not_after: time(end) }
            }
            Refusal::NotYetValid { now, start } => {
                CertificateError::NotValidYetContext { time: time(now), not_before: time(start) }
            }
            Refusal::UnknownAuthority => CertificateError::UnknownIssuer,
            Refusal::Purpose => CertificateError::InvalidPurpose,
            Refusal::Revoked => CertificateError::Revoked,
            Refusal::DoubtfulAuthority { .. }
            | Refusal::Key
            | Refusal::NoAuthority
            | Refusal::TooFar
            | Refusal::Name(_)
            | Refusal::ForgedList
            | Refusal::TooMany => CertificateError::Other(OtherError(Arc::new(refusal))),
        };
        Error::InvalidCertificate(error)
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(certificate, others, Purpose::Client, now)?;
        self.allowed.check(certificate)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.check_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.check_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(certificate, others, Purpose::Server, now)?;
        is_for(certificate, name)?;
        self.allowed.check(certificate)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.check_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.check_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.schemes()
    }
}
