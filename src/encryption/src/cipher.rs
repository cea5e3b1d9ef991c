//! The key stream of one file.

use std::sync::Arc;

use aws_lc_rs::{
    cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey},
    iv::FixedLength,
};
use bytes::{Buf, BufMut, TryGetError};

use super::{DataKey, KEY_BYTES, KeyId, derive, random_bytes};

const BLOCK_BYTES: usize = 16;

/// What a file's header stores to derive the file's key again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileKey {
    /// The data key.
    pub id: KeyId,
    salt: [u8; KEY_BYTES],
}

/// Encrypts and decrypts one file. Its data key counts as in use while it exists.
pub struct FileCipher {
    data_key: Arc<DataKey>,
    salt: [u8; KEY_BYTES],
    aes: EncryptingKey,
}

impl FileKey {
    /// Appends the ID (8 bytes, little-endian) and the salt (32 bytes).
    pub fn encode(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.id.0);
        out.put_slice(&self.salt);
    }

    /// # Errors
    /// Fails if `bytes` is too short.
    pub fn decode(bytes: &mut impl Buf) -> Result<FileKey, TryGetError> {
        let mut key = FileKey { id: KeyId(bytes.try_get_u64_le()?), salt: [0; KEY_BYTES] };
        bytes.try_copy_to_slice(&mut key.salt).map(|()| key)
    }
}

impl FileCipher {
    /// Returns a cipher whose key stream has never been used.
    pub(super) fn generate(data_key: Arc<DataKey>) -> FileCipher {
        FileCipher::new(data_key, random_bytes())
    }

    /// Returns the cipher of an existing file, for decryption.
    pub(super) fn restore(data_key: Arc<DataKey>, key: &FileKey) -> FileCipher {
        FileCipher::new(data_key, key.salt)
    }

    fn new(data_key: Arc<DataKey>, salt: [u8; KEY_BYTES]) -> FileCipher {
        let key = derive(data_key.secret(), &salt, "file");
        let aes = UnboundCipherKey::new(&AES_256, &*key).and_then(EncryptingKey::ctr);
        FileCipher { data_key, salt, aes: aes.expect("the key has the size of an AES-256 key") }
    }

    /// Returns what the file's header must store.
    pub fn key(&self) -> FileKey {
        FileKey { id: self.data_key.id(), salt: self.salt }
    }

    /// Encrypts or decrypts the bytes at `offset` of the file in place.
    pub fn apply(&self, offset: u64, bytes: &mut [u8]) {
        let (block, skipped) = (offset / BLOCK_BYTES as u64, offset as usize % BLOCK_BYTES);
        if skipped == 0 {
            return self.apply_blocks(block, bytes);
        }
        let (partial, rest) = bytes.split_at_mut(bytes.len().min(BLOCK_BYTES - skipped));
        let mut stream = [0; BLOCK_BYTES];
        self.apply_blocks(block, &mut stream);
        partial.iter_mut().zip(&stream[skipped..]).for_each(|(byte, mask)| *byte ^= mask);
        self.apply_blocks(block + 1, rest);
    }

    fn apply_blocks(&self, first: u64, bytes: &mut [u8]) {
        let counter = EncryptionContext::Iv128(FixedLength::from(u128::from(first).to_be_bytes()));
        self.aes.less_safe_encrypt(bytes, counter).expect("CTR accepts any length");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fixed() -> FileCipher {
        FileCipher::new(Arc::new(DataKey::new([1; KEY_BYTES].into())), [2; KEY_BYTES])
    }

    /// The expected values were computed with `openssl kdf` and `openssl enc -aes-256-ctr`.
    #[test]
    fn format_is_stable() {
        let mut stream = [0; 8];
        fixed().apply(4093, &mut stream);
        assert_eq!(u64::from_be_bytes(stream), 0x70d8_02da_d383_8872);
        assert_eq!(fixed().key().id.to_string(), "ee291e41b1ba56ef");
    }

    #[test]
    fn files_of_one_data_key_have_different_key_streams() {
        let key = Arc::new(DataKey::generate());
        let streams = [(); 2].map(|()| {
            let mut stream = [0; 32];
            FileCipher::generate(key.clone()).apply(0, &mut stream);
            stream
        });
        assert_ne!(streams[0], streams[1]);
    }

    proptest! {
        #[test]
        fn any_range_matches_the_whole_stream(start in 0..100usize, length in 0..100usize) {
            let (mut whole, mut range) = (vec![7; 200], vec![7; length]);
            fixed().apply(0, &mut whole);
            fixed().apply(start as u64, &mut range);
            prop_assert_eq!(&whole[start..start + length], range);
        }
    }
}
