//! JWT signing and verification keys, in the file formats that etcd accepts.

use std::{fmt, path::PathBuf};

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    signature::{
        self as sig, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RsaEncoding,
        RsaKeyPair, UnparsedPublicKey, VerificationAlgorithm,
    },
};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject};

use super::{Error, Files};
use orrery_input::small_file;
use orrery_tls::KeyKind;

type Verifier = &'static dyn VerificationAlgorithm;

/// A JWT signing algorithm.
#[derive(Clone, Copy)]
pub(super) struct Method {
    name: &'static str,
    family: Family,
}

#[derive(Clone, Copy)]
enum Family {
    Hmac(hmac::Algorithm),
    Rsa { sign: &'static dyn RsaEncoding, verify: Verifier },
    Ecdsa { sign: &'static EcdsaSigningAlgorithm, verify: Verifier },
    Ed25519,
}

const METHODS: &[Method] = &[
    hmac("HS256", hmac::HMAC_SHA256),
    hmac("HS384", hmac::HMAC_SHA384),
    hmac("HS512", hmac::HMAC_SHA512),
    rsa("RS256", &sig::RSA_PKCS1_SHA256, &sig::RSA_PKCS1_2048_8192_SHA256),
    rsa("RS384", &sig::RSA_PKCS1_SHA384, &sig::RSA_PKCS1_2048_8192_SHA384),
    rsa("RS512", &sig::RSA_PKCS1_SHA512, &sig::RSA_PKCS1_2048_8192_SHA512),
    rsa("PS256", &sig::RSA_PSS_SHA256, &sig::RSA_PSS_2048_8192_SHA256),
    rsa("PS384", &sig::RSA_PSS_SHA384, &sig::RSA_PSS_2048_8192_SHA384),
    rsa("PS512", &sig::RSA_PSS_SHA512, &sig::RSA_PSS_2048_8192_SHA512),
    ecdsa("ES256", &sig::ECDSA_P256_SHA256_FIXED_SIGNING, &sig::ECDSA_P256_SHA256_FIXED),
    ecdsa("ES384", &sig::ECDSA_P384_SHA384_FIXED_SIGNING, &sig::ECDSA_P384_SHA384_FIXED),
    ecdsa("ES512", &sig::ECDSA_P521_SHA512_FIXED_SIGNING, &sig::ECDSA_P521_SHA512_FIXED),
    Method { name: "EdDSA", family: Family::Ed25519 },
];

/// Methods that etcd accepts but that let anyone forge tokens.
const NOT_SUPPORTED: &[&str] = &["none"];

const fn hmac(name: &'static str, algorithm: hmac::Algorithm) -> Method {
    Method { name, family: Family::Hmac(algorithm) }
}

const fn rsa(name: &'static str, sign: &'static dyn RsaEncoding, verify: Verifier) -> Method {
    Method { name, family: Family::Rsa { sign, verify } }
}

const fn ecdsa(
    name: &'static str,
    sign: &'static EcdsaSigningAlgorithm,
    verify: Verifier,
) -> Method {
    Method { name, family: Family::Ecdsa { sign, verify } }
}

impl Method {
    pub(super) fn from_name(name: &str) -> Result<Method, Error> {
        if NOT_SUPPORTED.contains(&name) {
            return Err(Error::NotSupported(name.to_owned()));
        }
        let method = METHODS.iter().find(|method| method.name == name);
        method.copied().ok_or_else(|| Error::UnknownMethod(name.to_owned()))
    }

    pub(super) fn name(self) -> &'static str {
        self.name
    }
}

impl fmt::Debug for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

pub(super) enum Key {
    Secret(hmac::Key),
    Pair {
        /// `None` if this member only verifies tokens.
        private: Option<PrivateKey>,
        public: Vec<u8>,
        verify: Verifier,
    },
}

pub(super) enum PrivateKey {
    Rsa(Box<RsaKeyPair>, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

/// Omits the key material.
impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    pub(super) fn load(method: Method, files: &Files) -> Result<Key, Error> {
        let read = |path: &Option<PathBuf>| {
            let Some(path) = path else { return Ok(None) };
            // An HMAC key is used verbatim.
            let is_raw = matches!(method.family, Family::Hmac(_));
            match if is_raw { small_file::read(path) } else { small_file::read_pem(path) } {
                // As in etcd, an empty file counts as missing.
                Ok(content) if content.is_empty() => Ok(None),
                Ok(content) => Ok(Some((path.clone(), content))),
                Err(error) => Err(Error::Read { path: path.clone(), error }),
            }
        };
        let private = read(&files.private_key)?;
        let public = read(&files.public_key)?;
        let (verify, kind) = match method.family {
            Family::Hmac(algorithm) => {
                let (_, secret) = private.ok_or(Error::MissingKey)?;
                return Ok(Key::Secret(hmac::Key::new(algorithm, &secret)));
            }
            Family::Rsa { verify, .. } => (verify, KeyKind::Rsa),
            Family::Ecdsa { verify, .. } => (verify, KeyKind::Ecdsa),
            Family::Ed25519 => (&sig::ED25519 as Verifier, KeyKind::Ed25519),
        };
        let bad_key = |path| Error::Key { path, method: method.name.to_owned() };
        let private = match private {
            None => None,
            Some((path, content)) => {
                Some(PrivateKey::read(method.family, &content).ok_or_else(|| bad_key(path))?)
            }
        };
        let public = match public {
            None => None,
            Some((path, content)) => {
                let public = orrery_tls::public_key(&content).filter(|public| public.kind == kind);
                Some(public.ok_or_else(|| bad_key(path))?.bits)
            }
        };
        let derived = private.as_ref().map(PrivateKey::public);
        let public = match (derived, public) {
            (None, None) => return Err(Error::MissingKey),
            (Some(derived), Some(given)) if derived != given => return Err(Error::KeyMismatch),
            (Some(public), _) | (None, Some(public)) => public,
        };
        Ok(Key::Pair { private, public, verify })
    }

    pub(super) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            Key::Secret(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Key::Pair { private, .. } => private.as_ref()?.sign(message),
        }
    }

    /// Returns `None` if the signature is malformed or does not match.
    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> Option<()> {
        match self {
            Key::Secret(key) => hmac::verify(key, message, signature).ok(),
            Key::Pair { public, verify, .. } => {
                UnparsedPublicKey::new(*verify, public).verify(message, signature).ok()
            }
        }
    }
}

impl PrivateKey {
    fn read(family: Family, pem: &[u8]) -> Option<PrivateKey> {
        let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
        match family {
            Family::Rsa { sign, .. } => {
                let pair = match &key {
                    PrivateKeyDer::Pkcs1(_) => RsaKeyPair::from_der(key.secret_der()),
                    _ => RsaKeyPair::from_pkcs8(key.secret_der()),
                };
                Some(PrivateKey::Rsa(Box::new(pair.ok()?), sign))
            }
            Family::Ecdsa { sign, .. } => {
                let pair = EcdsaKeyPair::from_private_key_der(sign, key.secret_der());
                Some(PrivateKey::Ecdsa(pair.ok()?))
            }
            Family::Ed25519 => {
                let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.secret_der());
                Some(PrivateKey::Ed25519(pair.ok()?))
            }
            Family::Hmac(_) => None,
        }
    }

    fn public(&self) -> Vec<u8> {
        match self {
            PrivateKey::Rsa(pair, _) => pair.public_key().as_ref().to_vec(),
            PrivateKey::Ecdsa(pair) => pair.public_key().as_ref().to_vec(),
            PrivateKey::Ed25519(pair) => pair.public_key().as_ref().to_vec(),
        }
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let rng = SystemRandom::new();
        match self {
            PrivateKey::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &rng, message, &mut signature).ok()?;
                Some(signature)
            }
            PrivateKey::Ecdsa(pair) => Some(pair.sign(&rng, message).ok()?.as_ref().to_vec()),
            PrivateKey::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }
}
