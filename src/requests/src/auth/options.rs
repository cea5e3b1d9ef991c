//! Token and password configuration.

use std::{sync::Arc, time::Duration};

use super::Jwt;
use orrery_settings::Settings;

/// Authentication options from the flags.
#[derive(Clone)]
pub struct Options {
    pub tokens: TokenKind,
    /// etcd's `--bcrypt-cost`: the base-2 logarithm of the number of hashing rounds.
    pub bcrypt_cost: u32,
    /// Whether a client certificate's common name identifies a user (`--client-cert-auth`).
    pub by_certificate: bool,
}

/// The token provider.
#[derive(Clone)]
pub enum TokenKind {
    /// No tokens: users authenticate by certificate alone.
    None,
    /// A random secret that each member keeps until it has been unused for `ttl`.
    Simple { ttl: Duration },
    /// A signed token, valid on any member that has the key.
    Jwt(Arc<Jwt>),
}

impl Default for Options {
    fn default() -> Options {
        let Settings { auth_token_ttl, bcrypt_cost, .. } = Settings::default();
        Options {
            tokens: TokenKind::Simple { ttl: Duration::from_secs(auth_token_ttl) },
            bcrypt_cost: bcrypt_cost.try_into().expect("the default is small"),
            by_certificate: false,
        }
    }
}

impl Options {
    /// Returns the TTL of simple tokens, or zero for other providers.
    pub fn token_ttl(&self) -> Duration {
        match self.tokens {
            TokenKind::Simple { ttl } => ttl,
            TokenKind::None | TokenKind::Jwt(_) => Duration::ZERO,
        }
    }
}
