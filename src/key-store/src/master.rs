//! Master keys, which wrap the data keys, and their sources.

use std::{collections::BTreeMap, fmt, path::PathBuf};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{Error, KeyList, key_file::KeyFile, kms::Kms};
use orrery_encryption::{DataKey, KeyId};

/// Where a master key is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    KeyFile,
    Kms,
}

/// The sources that the flags name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MasterKeys {
    key_file: Option<PathBuf>,
    /// The first plugin wraps, and any may unwrap.
    kms: Vec<Kms>,
    /// The source that wraps data keys; `None` if the data is not to be encrypted. The other source
    /// only unwraps.
    pub wrap_with: Option<Source>,
    /// Whether plaintext was asked for with `--encrypt-with=none`, rather than by omitting the key.
    pub is_plaintext_chosen: bool,
    /// The directories of the encrypted data. A key file in one of them is weak.
    pub data_dirs: Vec<PathBuf>,
    /// See [`MasterKeys::for_new_data`].
    is_for_new_data: bool,
}

/// Identifies a master key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterKey {
    pub source: Source,
    pub id: String,
}

/// The master key that wraps new data keys.
#[derive(Debug)]
pub struct CurrentKey {
    pub key: MasterKey,
    /// The URL of its KMS plugin, if any.
    pub(super) plugin: Option<String>,
    /// Set unless the key is known to be secret.
    pub(super) weakness: Option<Error>,
}

/// A data key, encrypted with a master key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    pub master: MasterKey,
    pub(super) ciphertext: Base64,
    /// What a KMS plugin needs to unwrap the key, besides the ciphertext.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) annotations: BTreeMap<String, Base64>,
}

/// Bytes that are stored in base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct Base64(pub(super) Vec<u8>);

impl MasterKeys {
    /// Interprets `--encryption-key-file`, `--encryption-kms` and `--encrypt-with`. An empty value
    /// is an unset flag.
    ///
    /// # Errors
    /// Fails with a message if the URL is invalid, or the selected source is not set.
    pub fn from_flags(key_file: &str, kms: &str, encrypt_with: &str) -> Result<MasterKeys, String> {
        let key_file = Some(key_file).filter(|path| !path.is_empty()).map(PathBuf::from);
        let kms = Kms::parse_list(kms)?;
        let needs =
            |source: Source| format!("--encrypt-with={encrypt_with} needs {}", source.flag());
        let wrap_with = match (encrypt_with, key_file.is_some(), !kms.is_empty()) {
            ("none", ..) => None,
            ("key-file", false, _) => return Err(needs(Source::KeyFile)),
            ("kms", _, false) => return Err(needs(Source::Kms)),
            ("key-file", ..) | (_, true, false) => Some(Source::KeyFile),
            (_, _, true) => Some(Source::Kms),
            (_, false, false) => None,
        };
        let is_plaintext_chosen = encrypt_with == "none";
        Ok(MasterKeys { key_file, kms, wrap_with, is_plaintext_chosen, ..MasterKeys::default() })
    }

    /// Refuses a weak key file for the first data key of a directory. Without this, the directory
    /// is taken to continue data that has such a key, as in a restore.
    pub fn for_new_data(self) -> MasterKeys {
        MasterKeys { is_for_new_data: true, ..self }
    }

    /// Checks that the key file is usable, if it is to wrap keys.
    ///
    /// # Errors
    /// Fails if the file cannot be read or holds no valid key, or is too weak for new data.
    pub fn check_key_file(&self) -> Result<(), Error> {
        let path = self.key_file.as_ref().filter(|_| self.wrap_with == Some(Source::KeyFile));
        let Some(path) = path else { return Ok(()) };
        let file = KeyFile::read_blocking(path, &self.data_dirs)?;
        file.any_weakness().filter(|_| self.is_for_new_data).map_or(Ok(()), Err)
    }

    /// Returns whether the key file wraps keys, and would be refused for new data.
    pub async fn is_weak(&self) -> bool {
        self.wrap_with == Some(Source::KeyFile)
            && self.readable_file().await.is_some_and(|file| file.any_weakness().is_some())
    }

    /// Returns whether `master` is a key in the key file that is not known to be secret.
    pub(super) async fn has_weak(&self, master: &MasterKey) -> bool {
        self.readable_file().await.is_some_and(|file| file.has_weak(master))
    }

    async fn readable_file(&self) -> Option<KeyFile<'_>> {
        KeyFile::read(self.key_file.as_ref()?, &self.data_dirs).await.ok()
    }

    /// Returns whether a KMS plugin is set.
    pub fn has_kms(&self) -> bool {
        !self.kms.is_empty()
    }

    /// Returns the key that [`MasterKeys::wrap`] would use, if encryption is on.
    ///
    /// # Errors
    /// Fails if its source is unavailable.
    pub async fn current(&self) -> Result<Option<CurrentKey>, Error> {
        Ok(match (self.wrap_with, &self.key_file, self.kms.first()) {
            (Some(Source::KeyFile), Some(path), _) => {
                let file = KeyFile::read(path, &self.data_dirs).await?;
                Some(CurrentKey { key: file.current(), plugin: None, weakness: file.weakness() })
            }
            (Some(Source::Kms), _, Some(kms)) => {
                let plugin = Some(kms.url.clone());
                Some(CurrentKey { key: kms.current().await?, plugin, weakness: None })
            }
            _ => None,
        })
    }

    /// Returns these sources without the plugins that only unwrap.
    pub(super) fn without_other_plugins(&self) -> MasterKeys {
        MasterKeys { kms: Vec::from_iter(self.kms.first().cloned()), ..self.clone() }
    }

    /// Wraps `key`, and verifies that the result can be unwrapped. A weak master key is accepted
    /// only if `list` already depends on it, or begins a directory for existing data.
    pub(super) async fn wrap(&self, key: &DataKey, list: &KeyList) -> Result<WrappedKey, Error> {
        let wrapped = match (self.wrap_with, &self.key_file, self.kms.first()) {
            (Some(Source::KeyFile), Some(path), _) => {
                let file = KeyFile::read(path, &self.data_dirs).await?;
                let is_new = list.keys.iter().all(|key| key.wrapped.master != file.current());
                let weakness = match list.keys.is_empty() {
                    true => file.any_weakness().filter(|_| self.is_for_new_data),
                    false => file.weakness().filter(|_| is_new),
                };
                if let Some(error) = weakness {
                    return Err(error);
                }
                file.wrap(key)
            }
            (Some(Source::Kms), _, Some(kms)) => kms.wrap(key).await?,
            _ => return Err(Error::Disabled),
        };
        self.without_other_plugins().unwrap(&wrapped, key.id()).await.map(|_| wrapped)
    }

    /// Unwraps the data key `id`.
    pub(super) async fn unwrap(&self, wrapped: &WrappedKey, id: KeyId) -> Result<DataKey, Error> {
        let verified = |secret: Zeroizing<Vec<u8>>| {
            let key = secret[..].try_into().map(|bytes| DataKey::new(Zeroizing::new(bytes)));
            let reason = || format!("master key {} does not yield data key {id}", wrapped.master);
            key.ok().filter(|key| key.id() == id).ok_or_else(reason)
        };
        match (wrapped.master.source, &self.key_file) {
            (Source::KeyFile, Some(path)) => {
                let file = KeyFile::read(path, &self.data_dirs).await?;
                verified(file.unwrap(wrapped)?).map_err(|reason| file.error(reason))
            }
            (Source::Kms, _) if self.has_kms() => {
                let mut errors = Vec::new();
                for kms in &self.kms {
                    let secret = kms.unwrap(wrapped).await;
                    match secret.and_then(|secret| verified(secret).map_err(|e| kms.error(e))) {
                        Ok(key) => return Ok(key),
                        Err(error) => errors.push(error.to_string()),
                    }
                }
                Err(Error::Plugins(errors))
            }
            _ => Err(Error::NoSource(wrapped.master.clone())),
        }
    }
}

impl Source {
    /// Returns the flag that names the source.
    pub(super) fn flag(self) -> &'static str {
        match self {
            Source::KeyFile => "--encryption-key-file",
            Source::Kms => "--encryption-kms",
        }
    }
}

impl fmt::Display for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = self.source.flag().trim_start_matches("--encryption-");
        // A plugin chooses the ID.
        write!(f, "{source}:{}", self.id.escape_debug())
    }
}

impl From<Base64> for String {
    fn from(bytes: Base64) -> String {
        BASE64_STANDARD.encode(bytes.0)
    }
}

impl TryFrom<String> for Base64 {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Base64, base64::DecodeError> {
        BASE64_STANDARD.decode(text).map(Base64)
    }
}
