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
    AllowList, NameSource,
    chain::{CertError, Certificate, Purpose, SigVerifier, TrustStore},
    identity,
};

/// Verifies client and server certificates against a trust store and an allow list.
#[derive(Debug)]
pub(super) struct Verifier {
    store: TrustStore,
    allowed: AllowList,
    /// What a client certificate must have to name its holder.
    pub(super) name_source: NameSource,
    signatures: SigVerifier,
    /// Subjects of the trusted CAs, which clients use to select a certificate.
    hints: Vec<DistinguishedName>,
}

impl Verifier {
    pub(super) fn new(store: TrustStore, allowed: AllowList, provider: &CryptoProvider) -> Self {
        let names = store.roots.iter().map(|ca| ca.subject.clone());
        let hints = names.map(DistinguishedName::from).collect();
        let (name_source, signatures) = (NameSource::CommonName, SigVerifier::new(provider));
        Verifier { store, allowed, name_source, signatures, hints }
    }

    /// # Errors
    /// Fails if any presented certificate is malformed or no valid chain exists.
    pub(super) fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let read = |certificate: &CertificateDer<'_>| Certificate::parse(certificate);
        let certs: Option<Vec<Certificate>> =
            std::iter::once(certificate).chain(chain).map(read).collect();
        let certs = certs.ok_or(CertificateError::BadEncoding)?;
        // Where URIs mean nothing, the verdict must be that of etcd.
        let uses_uris =
            self.name_source == NameSource::Uri || matches!(self.allowed, AllowList::Uris(_));
        Ok(self.store.verify_with(&certs, purpose, now, self.signatures.algorithms(), uses_uris)?)
    }
}

/// Verifies that a certificate is valid for a host name or address.
///
/// # Errors
/// Fails on a mismatch. The error lists the certificate's names.
pub(super) fn verify_host(
    certificate: &CertificateDer<'_>,
    host: &ServerName<'_>,
) -> Result<(), Error> {
    // rustls cannot parse X.509 v1 certificates, but those have no SANs anyway.
    let parsed = ParsedCertificate::try_from(certificate);
    verify_server_name(&parsed.map_err(|_| CertificateError::NotValidForName)?, host)
}

/// The mapping determines which TLS alert the remote side receives.
impl From<CertError> for Error {
    fn from(err: CertError) -> Error {
        let time = |seconds: i64| {
            let seconds = u64::try_from(seconds).unwrap_or_default();
            UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds))
        };
        let error = match err {
            CertError::Malformed => CertificateError::BadEncoding,
            CertError::CriticalExtension => CertificateError::UnhandledCriticalExtension,
            CertError::Expired { now, end } => {
                CertificateError::ExpiredContext { time: time(now), not_after: time(end) }
            }
            CertError::NotYetValid { now, start } => {
                CertificateError::NotValidYetContext { time: time(now), not_before: time(start) }
            }
            CertError::UnknownAuthority => CertificateError::UnknownIssuer,
            CertError::KeyUsage => CertificateError::InvalidPurpose,
            CertError::Revoked => CertificateError::Revoked,
            CertError::InvalidIssuer { .. }
            | CertError::UnsupportedKey
            | CertError::NotCa
            | CertError::PathTooLong
            | CertError::NameConstraint(_)
            | CertError::BadCrlSignature
            | CertError::TooManyAttempts => CertificateError::Other(OtherError(Arc::new(err))),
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
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let check = || {
            self.verify(certificate, chain, Purpose::Client, now)?;
            self.allowed.check(certificate)?;
            if self.name_source == NameSource::Uri {
                identity::uri(certificate)?;
            }
            Ok(ClientCertVerified::assertion())
        };
        check().inspect_err(|_| super::presented::note_rejected(certificate, self.name_source))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(certificate, chain, Purpose::Server, now)?;
        if !matches!(self.allowed, AllowList::Uris(_)) {
            verify_host(certificate, name)?;
        }
        self.allowed.check(certificate)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.schemes()
    }
}
