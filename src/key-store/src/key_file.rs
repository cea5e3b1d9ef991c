//! Master keys in a text file, one per line. The first one wraps, and any may unwrap.
//!
//! A wrapped key is a random salt, followed by the data key in AES-256-GCM under a key that is
//! derived from the line and the salt.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::{
    Error,
    master::{Base64, MasterKey, Source, WrappedKey},
};
use orrery_concurrency::dependency::{Dependency, Kind, single_flight::SingleFlight};
use orrery_encryption::{DataKey, KEY_BYTES, KeyId, derive, disable_core_dumps, random_bytes};
use orrery_input::small_file::{GENERATE_ADVICE, SecretFile, Weakness, is_generated};

/// Anything shorter is a password rather than a key, and no key stretching is done.
const LINE_BYTES_MIN: usize = 24;

/// Time for reading the file. A hung volume has no timeout of its own.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

static READS: SingleFlight<ReadResult> = SingleFlight::new("key-file");

/// The content of a key file, or why it is unreadable.
type ReadResult = Result<Content, String>;

#[derive(Clone)]
struct Content {
    secrets: SecretFile,
    /// Whether every copy of the data includes the file.
    is_beside_data: bool,
}

/// The content of a key file, with at least one key.
pub(super) struct KeyFile<'a> {
    path: &'a Path,
    content: Content,
}

impl KeyFile<'_> {
    /// Reads the file, which protects the data in `data_dirs`.
    pub(super) async fn read<'a>(
        path: &'a Path,
        data_dirs: &[PathBuf],
    ) -> Result<KeyFile<'a>, Error> {
        let file = Dependency::new(Kind::MasterKey, format!("the key file {}", path.display()));
        let (owned, data_dirs) = (path.to_owned(), data_dirs.to_owned());
        let read = READS.run(file, move || read_content(&owned, &data_dirs));
        let content = match timeout(READ_TIMEOUT, read).await {
            Ok(result) => result.unwrap_or_else(|error| Err(error.to_string())),
            Err(_) => Err(format!("could not be read within {READ_TIMEOUT:?}")),
        };
        KeyFile::parse(path, content)
    }

    /// Like [`KeyFile::read`], on this thread and without a timeout.
    pub(super) fn read_blocking<'a>(
        path: &'a Path,
        data_dirs: &[PathBuf],
    ) -> Result<KeyFile<'a>, Error> {
        KeyFile::parse(path, read_content(path, data_dirs))
    }

    fn parse(path: &Path, content: ReadResult) -> Result<KeyFile<'_>, Error> {
        let content = content.map_err(|reason| Error::KeyFile { path: path.to_owned(), reason })?;
        let file = KeyFile { path, content };
        let short = file.keys().position(|key| key.len() < LINE_BYTES_MIN);
        let reason = match (file.content.secrets.weakness(), short) {
            (Some(Weakness::Binary), _) => "not a text file".to_owned(),
            (Some(Weakness::Empty), _) => "has no key".to_owned(),
            (_, Some(index)) => format!("key {} is too short", index + 1),
            (_, None) => return Ok(file),
        };
        Err(file.error(format!("{reason}; {GENERATE_ADVICE}")))
    }

    /// Returns an error to report unless the first key is known to be secret. The other keys only
    /// unwrap, so they may be weak during a rotation.
    pub(super) fn weakness(&self) -> Option<Error> {
        (self.content.is_beside_data || !is_generated(self.first()))
            .then(|| self.any_weakness())
            .flatten()
    }

    /// Like [`KeyFile::weakness`], for all keys.
    pub(super) fn any_weakness(&self) -> Option<Error> {
        Some(self.error(match self.content.secrets.weakness() {
            _ if self.content.is_beside_data => {
                "the file is stored with the data that it protects; move it to another disk".into()
            }
            weakness => format!("{}; {GENERATE_ADVICE}", weakness?),
        }))
    }

    /// Returns whether `master` is in the file, and is not known to be secret.
    pub(super) fn has_weak(&self, master: &MasterKey) -> bool {
        self.keys().any(|key| identify(key) == *master && !is_generated(key))
    }

    pub(super) fn current(&self) -> MasterKey {
        identify(self.first())
    }

    pub(super) fn wrap(&self, key: &DataKey) -> WrappedKey {
        let (salt, mut sealed) = (random_bytes(), Zeroizing::new(key.secret().to_vec()));
        let (cipher, nonce) = cipher(self.first(), &salt);
        let tag = cipher.seal_in_place_separate_tag(nonce, Aad::empty(), &mut sealed);
        let tag = tag.expect("a key is within the AES-GCM size limit");
        let ciphertext = Base64([&salt, &sealed[..], tag.as_ref()].concat());
        WrappedKey { master: self.current(), ciphertext, annotations: Default::default() }
    }

    pub(super) fn unwrap(&self, wrapped: &WrappedKey) -> Result<Zeroizing<Vec<u8>>, Error> {
        let master = &wrapped.master;
        let Some(key) = self.keys().find(|key| identify(key) == *master) else {
            let present: Vec<String> = self.keys().map(|key| identify(key).to_string()).collect();
            return Err(self.error(format!(
                "lacks master key {master}, with which the data is encrypted; it has {}",
                present.join(", ")
            )));
        };
        let corrupt = || self.error(format!("a data key that {master} wrapped is damaged"));
        let (salt, sealed) =
            wrapped.ciphertext.0.split_at_checked(KEY_BYTES).ok_or_else(corrupt)?;
        let ((cipher, nonce), mut secret) = (cipher(key, salt), Zeroizing::new(sealed.to_vec()));
        let length =
            cipher.open_in_place(nonce, Aad::empty(), &mut secret).map_err(|_| corrupt())?.len();
        secret.truncate(length);
        Ok(secret)
    }

    pub(super) fn error(&self, reason: String) -> Error {
        Error::KeyFile { path: self.path.to_owned(), reason }
    }

    fn keys(&self) -> impl Iterator<Item = &str> {
        self.content.secrets.lines()
    }

    fn first(&self) -> &str {
        self.keys().next().expect("checked when the file was read")
    }
}

fn read_content(path: &Path, data_dirs: &[PathBuf]) -> ReadResult {
    disable_core_dumps();
    let secrets = SecretFile::read(path).map_err(|error| orrery_fs::io_message(&error))?;
    let mut dirs = data_dirs.iter().filter_map(|dir| dir.canonicalize().ok());
    let is_beside_data = path.canonicalize().is_ok_and(|file| dirs.any(|d| file.starts_with(d)));
    Ok(Content { secrets, is_beside_data })
}

fn identify(key: &str) -> MasterKey {
    MasterKey { source: Source::KeyFile, id: KeyId::of(key.as_bytes()).to_string() }
}

fn cipher(key: &str, salt: &[u8]) -> (LessSafeKey, Nonce) {
    let key = UnboundKey::new(&AES_256_GCM, &*derive(key.as_bytes(), salt, "key wrap"));
    // A fixed nonce is safe because each derived key encrypts once.
    let nonce = Nonce::assume_unique_for_key(Default::default());
    (LessSafeKey::new(key.expect("the key has the size of an AES-256 key")), nonce)
}
