//! The format of `keys.json`. Its JSON names must not change.

use std::{
    fmt::Display,
    fs::{self, File},
    io,
    path::Path,
};

use serde::{Deserialize, Serialize};

use super::{Error, master::WrappedKey};
use orrery_data_dir::KEYS_FILE;
use orrery_encryption::KeyId;

const FORMAT: u64 = 1;

/// The wrapped data keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyList {
    format: u64,
    /// The key of new files; `None` while the files are being decrypted.
    pub active: Option<KeyId>,
    /// False once a scan has found only encrypted files.
    pub has_plaintext: bool,
    /// Oldest first.
    pub keys: Vec<StoredKey>,
}

/// One data key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredKey {
    pub id: KeyId,
    pub created_unix_ms: i64,
    pub wrapped: WrappedKey,
}

impl KeyList {
    /// Returns the ID of the oldest key.
    pub fn oldest(&self) -> Option<KeyId> {
        self.keys.first().map(|key| key.id)
    }

    /// Returns whether files may still have to be rewritten, or keys to be deleted.
    pub fn is_changing(&self) -> bool {
        self.keys.iter().any(|key| self.has_plaintext || Some(key.id) != self.active)
    }
}

/// Returns whether the member's files in `dir` may include some that are not encrypted.
pub(super) fn has_plaintext(dir: &Path) -> bool {
    read(dir).map_or(true, |list| list.has_plaintext)
}

/// Reads the file in `dir`. The list is empty if there is none.
pub(super) fn read(dir: &Path) -> Result<KeyList, Error> {
    let text = match fs::read(dir.join(KEYS_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(KeyList { format: FORMAT, active: None, has_plaintext: true, keys: vec![] });
        }
        text => text.map_err(|cause| error(dir, &cause))?,
    };
    let json: serde_json::Value = serde_json::from_slice(&text).map_err(|e| error(dir, &e))?;
    if let Some(found) = json["format"].as_u64().filter(|found| *found != FORMAT) {
        return Err(error(
            dir,
            &format!("has format {found}; this release supports format {FORMAT}"),
        ));
    }
    let list: KeyList = serde_json::from_value(json).map_err(|cause| error(dir, &cause))?;
    match list.active.filter(|id| list.keys.iter().all(|key| key.id != *id)) {
        Some(id) => Err(error(dir, &format!("the active key {id} is missing"))),
        None => Ok(list),
    }
}

/// Durably replaces the file in `dir`, or deletes it if there are no keys.
pub(super) fn write(dir: &Path, list: &KeyList) -> io::Result<()> {
    let path = dir.join(KEYS_FILE);
    if list.keys.is_empty() {
        return fs::remove_file(path).and_then(|()| File::open(dir)?.sync_all());
    }
    orrery_fs::write_atomic(&path, serde_json::to_string_pretty(list)? + "\n", 0o600)
}

pub(super) fn error(dir: &Path, reason: &impl Display) -> Error {
    Error::KeyList { path: dir.join(KEYS_FILE), reason: reason.to_string() }
}
