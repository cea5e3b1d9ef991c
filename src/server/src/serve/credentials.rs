//! Loads authentication options and token signing keys.

use std::sync::Arc;

use crate::config::{Auth, AuthToken, Config};
use orrery_member::admin::KeyFile;
use orrery_requests::auth::{Jwt, JwtError, JwtFiles, Options, TokenKind};

/// Builds the authentication options from the flags, reading any JWT key files.
pub(super) fn load(config: &Config) -> Result<Options, JwtError> {
    let Auth { token, bcrypt_cost } = config.auth.clone();
    let tokens = match token {
        AuthToken::None => TokenKind::None,
        AuthToken::Simple { ttl } => TokenKind::Simple { ttl },
        AuthToken::Jwt { sign_method, public_key, private_key, ttl } => {
            let files = JwtFiles { sign_method, public_key, private_key, ttl };
            TokenKind::Jwt(Arc::new(Jwt::load(&files)?))
        }
    };
    let by_certificate = match &config.clients.tls {
        orrery_tls::Source::Files(files) => files.client_cert_auth,
        orrery_tls::Source::None | orrery_tls::Source::Automatic { .. } => false,
    };
    Ok(Options { tokens, bcrypt_cost, by_certificate })
}

/// Records the content of the files that [`load`] reads, so that status can report later changes.
pub(super) fn key_files(config: &Config) -> Vec<KeyFile> {
    let AuthToken::Jwt { public_key, private_key, .. } = &config.auth.token else {
        return Vec::new();
    };
    let paths = public_key.iter().chain(private_key);
    paths.filter_map(|path| KeyFile::new("--auth-token", path)).collect()
}
