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
    Error, Files, Protocol, Trust, chain::Authorities, read, skip_verify, verifier::Verifier,
};

fn provider(protocol: &Protocol) -> Arc<CryptoProvider> {
    let cipher_suites = protocol.suites.supported();
    Arc::new(CryptoProvider { cipher_suites, ..(*super::provider()).clone() })
}

pub(super) fn server_config(files: &Files) -> Result<ServerConfig, Error> {
    let provider = provider(&files.protocol);
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&files.protocol.versions.supported())?;
    let verifier = client_verifier(files, &provider)?;
    let is_asked = verifier.is_some();
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    // The server does not use the client pair, but invalid files are still rejected.
    if let Some(dialling) = &files.dialling {
        read::pair(files.flags.client_cert, files.flags.client_key, dialling, &provider)?;
    }
    let shown = read::pair(files.flags.cert, files.flags.key, &files.shown, &provider)?;
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
    if is_asked {
        // Disable resumption: a resumed session presents no certificate, which may have expired
        // since. Go clients never resume, and others fall back to a full handshake.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(config)
}

pub(super) fn client_config(files: &Files) -> Result<ClientConfig, Error> {
    let provider = provider(&files.protocol);
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&files.protocol.versions.supported())?;
    let verifier: Arc<dyn ServerCertVerifier> = match files.trust {
        Trust::File(_) | Trust::System => Arc::new(verifier(files, &provider)?),
        Trust::Anybody => Arc::new(skip_verify::Accept::new(&provider)),
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let (cert_flag, key_flag) = match files.dialling {
        Some(_) => (files.flags.client_cert, files.flags.client_key),
        None => (files.flags.cert, files.flags.key),
    };
    let shown = read::pair(cert_flag, key_flag, files.dialled(), &provider)?;
    let mut config = builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
    // In a resumed session the server presents no certificate, and it may have expired since.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Returns the client certificate verifier, if any. As in etcd, a CA file implies client auth.
fn client_verifier(
    files: &Files,
    provider: &Arc<CryptoProvider>,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, Error> {
    match files.trust {
        Trust::System if files.client_cert_auth => {}
        Trust::File(_) => {}
        Trust::System | Trust::Anybody => return Ok(None),
    }
    Ok(Some(Arc::new(verifier(files, provider)?)))
}

/// Builds the verifier. As in etcd, the same lists apply to incoming and outgoing connections.
fn verifier(files: &Files, provider: &Arc<CryptoProvider>) -> Result<Verifier, Error> {
    let flags = files.flags;
    let certificates = match &files.trust {
        Trust::File(path) => read::authorities(flags.trusted_ca, path)?,
        Trust::System => read::system_authorities(flags.trusted_ca)?,
        Trust::Anybody => Vec::new(),
    };
    let revoked = match &files.revoked {
        Some(path) => read::revoked(flags.revoked, path)?,
        None => Vec::new(),
    };
    let authorities = Authorities { certificates, revoked };
    Ok(Verifier::new(authorities, files.allowed.clone(), provider))
}
