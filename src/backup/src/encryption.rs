//! Encryption of backup objects.
//!
//! An object consists of [`MAGIC`], a format version (1 byte), the key ID (4 bytes), a random salt
//! (32 bytes) and the AES-256-GCM ciphertext. HKDF-SHA256 derives a per-object key from the salt
//! and the key file. The header and the object's name are authenticated, so one object cannot be
//! substituted for another. The ID selects the key when there are several, after a rotation.

use std::path::{Path, PathBuf};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Salt},
};
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use super::Error;
use orrery_input::small_file::{GENERATE_ADVICE, SecretFile, Weakness};

const MAGIC: &[u8] = b"orrery-backup";
const FORMAT: u8 = 1;
const ID_BYTES: usize = 4;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + 1 + ID_BYTES + SALT_BYTES;

/// Anything shorter is a password rather than a key, and no key stretching is done.
const KEY_BYTES_MIN: usize = 24;

/// The key that encrypts, followed by those that only decrypt.
pub struct Keys(Vec<Key>);

struct Key {
    secret: SecretFile,
    /// Distinguishes a wrong key from corruption.
    id: [u8; ID_BYTES],
}

impl Keys {
    pub fn read(current: &Path, others: &[PathBuf]) -> Result<Keys, Error> {
        orrery_encryption::disable_core_dumps();
        let others = others.iter().map(|path| Key::read("--backup-other-key-files", path));
        [Key::read("--backup-key-file", current)]
            .into_iter()
            .chain(others)
            .collect::<Result<_, _>>()
            .map(Keys)
    }

    pub fn encrypt(&self, name: &str, content: &impl Message) -> Bytes {
        self.0[0].encrypt(name, content.encoded_len(), |object| content.encode_raw(object))
    }

    /// Encrypts content that need not be a valid message.
    #[cfg(feature = "test-util")]
    pub(super) fn encrypt_bytes(&self, name: &str, content: &[u8]) -> Bytes {
        self.0[0].encrypt(name, content.len(), |object| object.extend(content))
    }

    pub fn decrypt<M: Message + Default>(&self, name: &str, object: Bytes) -> Result<M, Error> {
        self.0[self.position(&object).unwrap_or(0)].decrypt(name, object)
    }

    /// Returns whether these keys can read what `writer` encrypts.
    pub(super) fn can_read(&self, writer: &Keys) -> bool {
        self.0.iter().any(|key| key.secret.bytes() == writer.0[0].secret.bytes())
    }

    /// Returns why the key that encrypts is not known to be secret.
    pub(super) fn weakness(&self) -> Option<Weakness> {
        self.0[0].secret.weakness_as_whole()
    }

    /// Returns whether there are keys that only decrypt.
    pub(super) fn has_others(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns whether `object` was encrypted with one of the keys that only decrypt.
    pub(super) fn is_outdated(&self, object: &[u8]) -> bool {
        self.position(object).is_some_and(|position| position > 0)
    }

    fn position(&self, object: &[u8]) -> Option<usize> {
        self.0.iter().position(|key| key.matches(object))
    }
}

impl Key {
    /// Reads a key file, ignoring a byte order mark and surrounding whitespace added by editors.
    fn read(flag: &str, path: &Path) -> Result<Key, Error> {
        let invalid = |reason| Error::Config(format!("{flag} {}: {reason}", path.display()));
        let secret = SecretFile::read(path).map_err(|error| invalid(error.to_string()))?;
        if secret.bytes().len() < KEY_BYTES_MIN {
            return Err(invalid(format!("too short; {GENERATE_ADVICE}")));
        }
        let digest = Sha256::new().chain_update(b"id of ").chain_update(secret.bytes()).finalize();
        Ok(Key { secret, id: *digest.first_chunk().expect("digest is 32 bytes") })
    }

    /// Returns whether the header of `object` names this key. Corruption rarely changes the whole
    /// ID, and a different key rarely matches 3 of its bytes.
    fn matches(&self, object: &[u8]) -> bool {
        let id = object.iter().skip(MAGIC.len() + 1);
        id.zip(self.id).filter(|(a, b)| **a == *b).count() >= ID_BYTES - 1
    }

    /// `write` appends the plaintext, of `bytes` bytes.
    fn encrypt(&self, name: &str, bytes: usize, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        let salt: [u8; SALT_BYTES] = rand::random();
        let mut object = Vec::with_capacity(HEADER_BYTES + bytes + AES_256_GCM.tag_len());
        object.extend([MAGIC, &[FORMAT], &self.id, &salt].concat());
        write(&mut object);
        let (header, content) = object.split_at_mut(HEADER_BYTES);
        let (key, nonce, aad) = self.derive(name, header);
        let tag = key.seal_in_place_separate_tag(nonce, aad, content);
        object.extend(tag.expect("object is within the AES-GCM size limit").as_ref());
        object.into()
    }

    fn decrypt<M: Message + Default>(&self, name: &str, object: Bytes) -> Result<M, Error> {
        let (mut object, corrupt) = (Vec::from(object), || Error::Corrupt(name.to_owned()));
        let (header, content) = object.split_at_mut_checked(HEADER_BYTES).ok_or_else(corrupt)?;
        match header.starts_with(MAGIC) {
            true if !self.matches(header) => return Err(Error::WrongKey(name.to_owned())),
            true if header[MAGIC.len()] > FORMAT => {
                return Err(Error::NewerFormat(name.to_owned()));
            }
            true | false => {}
        }
        let (key, nonce, aad) = self.derive(name, header);
        let length = key.open_in_place(nonce, aad, content).map_err(|_| corrupt())?.len();
        M::decode(Bytes::from(object).slice(HEADER_BYTES..HEADER_BYTES + length))
            .map_err(|_| corrupt())
    }

    fn derive(&self, name: &str, header: &[u8]) -> (LessSafeKey, Nonce, Aad<Vec<u8>>) {
        let salt = Salt::new(HKDF_SHA256, &header[HEADER_BYTES - SALT_BYTES..]);
        let prk = salt.extract(self.secret.bytes());
        let key = prk.expand(&[MAGIC], &AES_256_GCM).expect("valid HKDF output length");
        // A fixed nonce is safe because each key is used once.
        let nonce = Nonce::assume_unique_for_key(Default::default());
        let aad = Aad::from([header, name.as_bytes()].concat());
        (LessSafeKey::new(UnboundKey::from(key)), nonce, aad)
    }
}
