//! The settings for tokens and passwords.

use std::{sync::Arc, time::Duration};

use super::Jwt;
use crate::settings::Settings;

/// What the flags say about credentials.
#[derive(Clone)]
pub struct Options {
    pub tokens: TokenKind,
    /// etcd's bcrypt-cost: the hash of a password takes two to the power of this many rounds.
    pub bcrypt_cost: u32,
    /// Whether the name in a client's certificate is that of a user: etcd's client-cert-auth.
    pub by_common_name: bool,
}

/// What a token is.
#[derive(Clone)]
pub enum TokenKind {
    /// No tokens: users authenticate by certificate alone.
    None,
    /// A secret that all members remember until it has not been used for `ttl`.
    Simple { ttl: Duration },
    /// Signed, and valid wherever the key is.
    Jwt(Arc<Jwt>),
}

impl Default for Options {
    fn default() -> Options {
        let Settings { auth_token_ttl, bcrypt_cost, .. } = Settings::default();
        Options {
            tokens: TokenKind::Simple { ttl: Duration::from_secs(auth_token_ttl) },
            bcrypt_cost: bcrypt_cost.try_into().expect("the default is small"),
            by_common_name: false,
        }
    }
}

impl Options {
    /// How long a simple token is remembered.
    pub(crate) fn token_ttl(&self) -> Duration {
        match self.tokens {
            TokenKind::Simple { ttl } => ttl,
            TokenKind::None | TokenKind::Jwt(_) => Duration::ZERO,
        }
    }
}
