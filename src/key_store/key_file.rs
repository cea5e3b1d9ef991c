//! Master keys in a text file, one per line. The first one wraps, and any may unwrap.
//!
//! A wrapped key is a random salt, followed by the data key in AES-256-GCM under a key that is
//! derived from the line and the salt.

use std::{path::Path, time::Duration};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::{
    Error,
    master::{Base64, MasterKey, Source, WrappedKey},
    weak,
};
use base::{
    dependency::{Dependency, Kind, single_flight::SingleFlight},
    encryption::{DataKey, KEY_BYTES, KeyId, derive, disable_core_dumps, random_bytes},
};

/// Anything shorter is a password rather than a key, and no key stretching is done.
const LINE_BYTES_MIN: usize = 24;

const ADVICE: &str = "generate a key with `openssl rand -hex 32`";

/// Time for reading the file. A hung volume has no timeout of its own.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

static READS: SingleFlight<ReadResult> = SingleFlight::new("key-file");

/// The text of a key file, or why it is unreadable.
type ReadResult = Result<Zeroizing<String>, String>;

/// The content of a key file, with at least one key.
pub(super) struct KeyFile<'a> {
    path: &'a Path,
    text: Zeroizing<String>,
}

impl KeyFile<'_> {
    /// Reads a UTF-8 or UTF-16 file. Empty lines, and lines that start with `#`, are ignored.
    pub(super) async fn read(path: &Path) -> Result<KeyFile<'_>, Error> {
        let (name, owned) = (format!("the key file {}", path.display()), path.to_owned());
        let read = READS.run(Dependency::new(Kind::MasterKey, name), move || read_text(&owned));
        let text = match timeout(READ_TIMEOUT, read).await {
            Ok(result) => result.unwrap_or_else(|error| Err(error.to_string())),
            Err(_) => Err(format!("could not be read within {READ_TIMEOUT:?}")),
        };
        KeyFile::parse(path, text)
    }

    /// Like [`KeyFile::read`], on this thread and without a timeout.
    pub(super) fn read_blocking(path: &Path) -> Result<KeyFile<'_>, Error> {
        KeyFile::parse(path, read_text(path))
    }

    fn parse(path: &Path, text: ReadResult) -> Result<KeyFile<'_>, Error> {
        let invalid = |reason| Error::KeyFile { path: path.to_owned(), reason };
        let file = KeyFile { path, text: text.map_err(invalid)? };
        let short = file.keys().position(|key| key.len() < LINE_BYTES_MIN);
        if let Some((_, error)) = short.zip(file.weakness()) {
            return Err(error);
        }
        match short {
            Some(index) => Err(invalid(format!("key {} is too short; {ADVICE}", index + 1))),
            None if file.keys().next().is_none() => Err(invalid(format!("has no key; {ADVICE}"))),
            None => Ok(file),
        }
    }

    /// Returns an error to report if the first key is evidently not a secret.
    pub(super) fn weakness(&self) -> Option<Error> {
        let kind = weak::describe(self.keys().next()?)?;
        Some(self.error(format!("the first line is {kind}, not a secret; {ADVICE}")))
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
        // A file that was joined from several may have a byte order mark on any line.
        let lines =
            self.text.split(['\n', '\r']).map(|line| line.trim_start_matches('\u{feff}').trim());
        lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
    }

    fn first(&self) -> &str {
        self.keys().next().expect("checked when the file was read")
    }
}

fn read_text(path: &Path) -> ReadResult {
    disable_core_dumps();
    base::small_file::read_text(path).map(Zeroizing::new).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData => format!("not a text file; {ADVICE}"),
        _ => base::fs::io_message(&error),
    })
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
