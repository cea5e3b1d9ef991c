//! Data keys, and the cipher of the files that a member writes.
//!
//! Each file has a key of its own, which HKDF-SHA256 derives from a data key and a random salt. The
//! file's header stores the salt and the data key's ID. Its content is encrypted with AES-256-CTR,
//! with the offset in the file as the counter, so sizes and positions do not change.
//!
//! CTR is secure only if no offset of a file is ever written with two different contents. Every
//! user of [`FileCipher`] therefore only appends, and never continues a file that an earlier
//! process wrote. CTR does not authenticate: the files' own checksums, which are encrypted too,
//! detect corruption, but not deliberate modification.

mod cipher;
mod keyring;
mod scratch_file;

use std::{fmt, num::ParseIntError};

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Salt};
use nix::sys::{
    prctl,
    resource::{Resource, setrlimit},
};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

pub use cipher::{FileCipher, FileKey};
pub use keyring::{KeyUsage, Keyring, UnknownKey};
pub use scratch_file::ScratchFile;

/// Size of a data key, of a file's key and of a salt.
pub const KEY_BYTES: usize = 32;

/// Key material, which is erased on drop.
pub type Secret = Zeroizing<[u8; KEY_BYTES]>;

/// Identifies a key without revealing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct KeyId(pub u64);

/// The key from which the keys of files are derived.
pub struct DataKey {
    id: KeyId,
    secret: Secret,
}

impl KeyId {
    /// Returns the ID of the key `secret`.
    pub fn of(secret: &[u8]) -> KeyId {
        let derived = derive(secret, &[], "key id");
        KeyId(u64::from_be_bytes(*derived.first_chunk().expect("a key is longer than an ID")))
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<KeyId> for String {
    fn from(id: KeyId) -> String {
        id.to_string()
    }
}

impl TryFrom<String> for KeyId {
    type Error = ParseIntError;

    fn try_from(text: String) -> Result<KeyId, ParseIntError> {
        u64::from_str_radix(&text, 16).map(KeyId)
    }
}

impl DataKey {
    /// Returns a new random key.
    pub fn generate() -> DataKey {
        DataKey::new(Zeroizing::new(random_bytes()))
    }

    /// Returns the key that consists of `secret`.
    pub fn new(secret: Secret) -> DataKey {
        DataKey { id: KeyId::of(&*secret), secret }
    }

    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the key material, for wrapping.
    pub fn secret(&self) -> &[u8] {
        &*self.secret
    }
}

/// Derives a key from `secret` with HKDF-SHA256. Keys for different purposes are independent.
pub fn derive(secret: &[u8], salt: &[u8], purpose: &str) -> Secret {
    struct Length;
    impl KeyType for Length {
        fn len(&self) -> usize {
            KEY_BYTES
        }
    }
    let (mut key, info) = (Secret::default(), [b"orrery ", purpose.as_bytes()]);
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret);
    let filled = extracted.expand(&info, Length).and_then(|output| output.fill(&mut *key));
    filled.expect("the length is valid for HKDF");
    key
}

/// Returns bytes from a cryptographic generator, also in simulation.
pub fn random_bytes() -> [u8; KEY_BYTES] {
    let mut bytes = [0; KEY_BYTES];
    aws_lc_rs::rand::fill(&mut bytes).expect("AWS-LC aborts rather than fail");
    bytes
}

/// Keeps this process from dumping core. Must be called before a key is loaded.
pub fn disable_core_dumps() {
    // The kernel ignores the size limit if it pipes dumps to a program, but never this attribute.
    prctl::set_dumpable(false).expect("the argument is valid");
    // Lowering a limit needs no privilege, and the attribute alone is sufficient.
    let _ = setrlimit(Resource::RLIMIT_CORE, 0, 0);
}
