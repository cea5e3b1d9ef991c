//! What a connection keeps of its client's certificate.

use std::time::Duration;

use rustls::ServerConnection;

use super::HttpConfig;
use crate::grpc::CertificateName;
use orrery_tls::Expiry;

/// Time for running calls to finish after the certificate has expired. The client is told at once
/// to open a new connection for further calls.
pub(super) const EXPIRY_GRACE: Duration = Duration::from_secs(1);

pub(super) struct ClientCertificate {
    pub(super) name: CertificateName,
    /// Set if the connection must end with the certificate.
    pub(super) expiry: Option<Expiry>,
}

impl ClientCertificate {
    /// Returns `None` if the client presented no certificate.
    pub(super) fn read(connection: &ServerConnection, config: &HttpConfig) -> Option<Self> {
        let name = config.name_source.name(connection.peer_certificates()?.first()?);
        let expiry = config.closes_at_expiry.then(|| Expiry::of_peer(connection)).flatten();
        Some(ClientCertificate { name: CertificateName(name.into()), expiry })
    }
}
