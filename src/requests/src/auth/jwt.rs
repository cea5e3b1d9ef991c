//! JSON Web Tokens, which any member with the key can verify.
//!
//! Only the framing is implemented here; AWS-LC provides the signatures. The `jsonwebtoken` crate
//! is not used because its AWS-LC backend lacks ES512. A token is always verified with the
//! configured algorithm, never one chosen by its header.

mod key;

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value, json};

use self::key::{Key, Method};

/// Key files and signing parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// The algorithm as named in `--auth-token`: RS256, PS512, ES384, HS256, EdDSA and so on.
    pub sign_method: String,
    pub public_key: Option<PathBuf>,
    pub private_key: Option<PathBuf>,
    pub ttl: Duration,
}

/// JWT configuration errors. Messages match etcd's where it has an equivalent.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("auth: invalid auth options")]
    UnknownMethod(String),
    #[error("auth: sign-method {0} is not supported")]
    NotSupported(String),
    #[error("auth: missing key data")]
    MissingKey,
    #[error("auth: public and private keys don't match")]
    KeyMismatch,
    #[error("auth: invalid auth options")]
    Read { path: PathBuf, error: std::io::Error },
    #[error("auth: {path} holds no key for sign-method {method}", path = path.display())]
    Key { path: PathBuf, method: String },
}

impl Error {
    /// Returns details that etcd's message omits.
    pub fn detail(&self) -> Option<String> {
        match self {
            Self::UnknownMethod(method) => Some(format!("unknown sign-method {method:?}")),
            Self::Read { path, error } => Some(format!("{}: {error}", path.display())),
            Self::NotSupported(_) | Self::MissingKey | Self::KeyMismatch | Self::Key { .. } => None,
        }
    }
}

/// Verifies tokens, and signs them if a private key is configured.
#[derive(Debug)]
pub struct Jwt {
    method: Method,
    key: Key,
    ttl: Duration,
}

impl Jwt {
    /// # Errors
    /// Fails if the method is unsupported, or a key is missing, unreadable or mismatched.
    pub fn load(files: &Files) -> Result<Jwt, Error> {
        let method = Method::from_name(&files.sign_method)?;
        Ok(Jwt { method, key: Key::load(method, files)?, ttl: files.ttl })
    }

    /// Returns a signed token, or `None` without a private key.
    pub fn sign(&self, user: &str, auth_revision: u64) -> Option<String> {
        let header = json!({ "alg": self.method.name(), "typ": "JWT" });
        let expires = unix_now().saturating_add(self.ttl).as_secs();
        let claims = json!({ "username": user, "revision": auth_revision, "exp": expires });
        let mut token = format!("{}.{}", encode(&header), encode(&claims));
        let signature = self.key.sign(token.as_bytes())?;
        token.push('.');
        URL_SAFE_NO_PAD.encode_string(signature, &mut token);
        Some(token)
    }

    /// Returns the user and auth revision if `token` is currently valid.
    pub fn verify(&self, token: &str) -> Option<(String, u64)> {
        self.verify_at(token, unix_now())
    }

    fn verify_at(&self, token: &str, now: Duration) -> Option<(String, u64)> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let algorithm = decode(header)?.remove("alg")?;
        if algorithm != self.method.name() {
            return None;
        }
        self.key.verify(signed.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).ok()?)?;
        let mut claims = decode(claims)?;
        // Times are in Unix seconds. A missing claim imposes no limit.
        let time = |name| claims.get(name).map(|value| value.as_f64());
        let now = now.as_secs_f64();
        let is_valid = time("exp").is_none_or(|exp| exp.is_some_and(|exp| now < exp))
            && time("nbf").is_none_or(|nbf| nbf.is_some_and(|nbf| now >= nbf));
        if !is_valid {
            return None;
        }
        let auth_revision = claims.get("revision").and_then(as_integer)?;
        match claims.remove("username")? {
            Value::String(user) => Some((user, auth_revision)),
            _ => None,
        }
    }
}

/// Parses an integer, which other issuers may encode as a float such as `7.0`.
fn as_integer(number: &Value) -> Option<u64> {
    let float = || number.as_f64().filter(|number| (0.0..9e15).contains(number));
    number.as_u64().or_else(|| float().map(|number| number as u64))
}

fn unix_now() -> Duration {
    // A clock before 1970 only delays the expiry of tokens issued elsewhere.
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

fn encode(part: &Value) -> String {
    URL_SAFE_NO_PAD.encode(part.to_string())
}

fn decode(part: &str) -> Option<Map<String, Value>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

#[cfg(test)]
mod tests;
