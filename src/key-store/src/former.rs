//! The data keys of data that was set aside. Nothing rewrites those files, but their keys follow
//! the master key: an old master key must not open them, and removing it must not lose them.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tracing::info;

use super::{Error, KeyStore, MasterKey, file};
use orrery_data_dir::KEYS_FILE;
use orrery_storage::off_thread;

/// Directory levels that are searched for key lists. Far more than any release creates.
const DEPTH_MAX: usize = 16;

/// What protects a directory with data that was set aside.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FormerData {
    /// Whether it has data keys.
    pub has_keys: bool,
    /// Whether it may have files that are not encrypted.
    pub has_plaintext: bool,
    /// Why its data keys cannot be wrapped with the current master key.
    pub error: Option<String>,
}

impl KeyStore {
    /// Wraps all data keys at any depth in `dir` with `current`, if that is set, and describes the
    /// result.
    pub async fn check_former(&self, dir: &Path, current: Option<&MasterKey>) -> FormerData {
        let top = dir.to_owned();
        let dirs = off_thread(move || key_dirs(&top, DEPTH_MAX)).await;
        let has_keys = !dirs.is_empty();
        let mut data = FormerData { has_keys, has_plaintext: !has_keys, error: None };
        for dir in dirs {
            if let Some(current) = current
                && let Err(error) = self.rewrap_former(&dir, current).await
            {
                data.error = Some(error.to_string());
            }
            data.has_plaintext |= off_thread(move || file::has_plaintext(&dir)).await;
        }
        data
    }

    async fn rewrap_former(&self, dir: &Path, current: &MasterKey) -> Result<(), Error> {
        let path = dir.to_owned();
        let before = off_thread(move || file::read(&path)).await?;
        let mut list = before.clone();
        for key in &mut list.keys {
            if let Some(wrapped) = self.rewrapped(key, current).await? {
                key.wrapped = wrapped;
            }
        }
        if list == before {
            return Ok(());
        }
        let path = dir.to_owned();
        off_thread(move || {
            // The operator may have started a member on this data meanwhile.
            if file::read(&path)? != before {
                return Err(file::error(&path, &"another process has changed it"));
            }
            file::write(&path, &list).map_err(|error| file::error(&path, &error))
        })
        .await?;
        info!(dir = %dir.display(), "wrapped the keys of earlier data with a new master key");
        Ok(())
    }
}

/// Returns the directories at or below `dir` that have a key list. Follows no links below `dir`,
/// which may lead to the files of the running member.
fn key_dirs(dir: &Path, depth: usize) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_name() == KEYS_FILE {
            found.push(dir.to_owned());
        } else if depth > 0 && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(key_dirs(&entry.path(), depth - 1));
        }
    }
    found
}
