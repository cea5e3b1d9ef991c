//! Builds rustls configurations from certificate files.

use std::sync::Arc;

use rustls::{
    ClientConfig, ServerConfig,
    client::{Resumption, danger::ServerCertVerifier},
    crypto::CryptoProvider,
    server::{NoServerSessionStorage, danger::ClientCertVerifier},
    sign::SingleCertAndKey,
};

use super::{
    Error, Protocol, TlsInfo, Trust, chain::TrustStore, read, skip_verify, verifier::Verifier,
};

fn provider(protocol: &Protocol) -> Arc<CryptoProvider> {
    let cipher_suites = protocol.suites.supported();
    Arc::new(CryptoProvider { cipher_suites, ..(*super::provider()).clone() })
}

pub(super) fn server_config(files: &TlsInfo) -> Result<ServerConfig, Error> {
    let provider = provider(&files.protocol);
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&files.protocol.versions.supported())?;
    let verifier = client_verifier(files, &provider)?;
    let verifies_clients = verifier.is_some();
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    // The server does not use the client pair, but invalid files are still rejected.
    if let Some(pair) = &files.client {
        read::pair(files.flags.client_cert, files.flags.client_key, pair, &provider)?;
    }
    let cert = read::pair(files.flags.cert, files.flags.key, &files.server, &provider)?;
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(cert)));
    if verifies_clients {
        // Disable resumption: a resumed session presents no certificate, which may have expired
        // since. Go clients never resume, and others fall back to a full handshake.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(config)
}

pub(super) fn client_config(files: &TlsInfo) -> Result<ClientConfig, Error> {
    let provider = provider(&files.protocol);
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&files.protocol.versions.supported())?;
    let verifier: Arc<dyn ServerCertVerifier> = match files.trust {
        Trust::File(_) | Trust::System => Arc::new(verifier(files, &provider)?),
        Trust::SkipVerify => Arc::new(skip_verify::SkipVerifier::new(&provider)),
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let (cert_flag, key_flag) = match files.client {
        Some(_) => (files.flags.client_cert, files.flags.client_key),
        None => (files.flags.cert, files.flags.key),
    };
    let cert = read::pair(cert_flag, key_flag, files.client_pair(), &provider)?;
    let mut config = builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(cert)));
    // In a resumed session the server presents no certificate, and it may have expired since.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Returns the client certificate verifier, if any. As in etcd, a CA file implies client auth.
fn client_verifier(
    files: &TlsInfo,
    provider: &Arc<CryptoProvider>,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, Error> {
    match files.trust {
        Trust::System if files.client_cert_auth => {}
        Trust::File(_) => {}
        Trust::System | Trust::SkipVerify => return Ok(None),
    }
    Ok(Some(Arc::new(verifier(files, provider)?)))
}

/// Builds the verifier. As in etcd, the same lists apply to incoming and outgoing connections.
fn verifier(files: &TlsInfo, provider: &Arc<CryptoProvider>) -> Result<Verifier, Error> {
    let flags = files.flags;
    let roots = match &files.trust {
        Trust::File(path) => read::roots(flags.trusted_ca, path)?,
        Trust::System => read::system_roots(flags.trusted_ca)?,
        Trust::SkipVerify => Vec::new(),
    };
    let crls = match &files.crl {
        Some(path) => read::crls(flags.crl, path)?,
        None => Vec::new(),
    };
    let store = TrustStore { roots, crls };
    let mut verifier = Verifier::new(store, files.allowed.clone(), provider);
    verifier.name_source = files.name_source;
    Ok(verifier)
}
