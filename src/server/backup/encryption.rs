//! Encrypting objects.
//!
//! An object is [`MAGIC`], its format (one byte), the key's id (4), a random salt (32), and its
//! content under AES-256-GCM. HKDF-SHA256 makes a key for this object alone from the salt and the
//! key file. The header and the object's name are authenticated, so none can stand in for another.

use std::path::Path;

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Salt},
};
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use super::Error;

const MAGIC: &[u8] = b"orrery-backup";
const FORMAT: u8 = 1;
const ID_BYTES: usize = 4;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + 1 + ID_BYTES + SALT_BYTES;

/// Less is no key but a password, which nothing here would stretch.
const KEY_BYTES_MIN: usize = 24;

pub(super) struct Key {
    secret: Vec<u8>,
    /// Tells another key from damage.
    id: [u8; ID_BYTES],
}

impl Key {
    /// What an editor adds around the key is no part of it.
    pub(super) fn read(path: &Path) -> Result<Key, Error> {
        let wrong = |why| Error::Setting(format!("--backup-key-file {}: {why}", path.display()));
        let file = base::small_file::read(path).map_err(|error| wrong(error.to_string()))?;
        let secret = base::text_encoding::secret(&file);
        if secret.len() < KEY_BYTES_MIN {
            return Err(wrong("too short; make one with `openssl rand -hex 32`".to_owned()));
        }
        let digest = Sha256::new().chain_update(b"id of ").chain_update(&secret).finalize();
        Ok(Key { secret, id: *digest.first_chunk().expect("it has 32 bytes") })
    }

    pub(super) fn seal(&self, name: &str, content: &impl Message) -> Bytes {
        let salt: [u8; SALT_BYTES] = rand::random();
        let mut object =
            Vec::with_capacity(HEADER_BYTES + content.encoded_len() + AES_256_GCM.tag_len());
        object.extend([MAGIC, &[FORMAT], &self.id, &salt].concat());
        content.encode_raw(&mut object);
        let (header, content) = object.split_at_mut(HEADER_BYTES);
        let (key, nonce, aad) = self.of(name, header);
        let tag = key.seal_in_place_separate_tag(nonce, aad, content);
        object.extend(tag.expect("an object is far below the cipher's limit").as_ref());
        object.into()
    }

    pub(super) fn open<M: Message + Default>(&self, name: &str, object: Bytes) -> Result<M, Error> {
        let (mut object, damaged) = (Vec::from(object), || Error::Damaged(name.to_owned()));
        let (header, content) = object.split_at_mut_checked(HEADER_BYTES).ok_or_else(damaged)?;
        let (format, id) = (header[MAGIC.len()], &header[MAGIC.len() + 1..][..ID_BYTES]);
        // Damage seldom leaves all bytes of an id wrong, and another key seldom leaves three right.
        let right = id.iter().zip(self.id).filter(|(found, own)| **found == *own).count();
        match header.starts_with(MAGIC) {
            true if right < ID_BYTES - 1 => return Err(Error::OtherKey(name.to_owned())),
            true if format > FORMAT => return Err(Error::Newer(name.to_owned())),
            true | false => {}
        }
        let (key, nonce, aad) = self.of(name, header);
        let length = key.open_in_place(nonce, aad, content).map_err(|_| damaged())?.len();
        M::decode(Bytes::from(object).slice(HEADER_BYTES..HEADER_BYTES + length))
            .map_err(|_| damaged())
    }

    fn of(&self, name: &str, header: &[u8]) -> (LessSafeKey, Nonce, Aad<Vec<u8>>) {
        let extracted = Salt::new(HKDF_SHA256, &header[HEADER_BYTES - SALT_BYTES..]);
        let extracted = extracted.extract(&self.secret);
        let key = extracted.expand(&[MAGIC], &AES_256_GCM).expect("32 bytes can be made");
        // The key is used once.
        let nonce = Nonce::assume_unique_for_key(Default::default());
        (
            LessSafeKey::new(UnboundKey::from(key)),
            nonce,
            Aad::from([header, name.as_bytes()].concat()),
        )
    }
}
