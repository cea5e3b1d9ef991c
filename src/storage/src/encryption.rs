//! Encryption of the store's files, and changing their key while the store is open.
//!
//! New files always get the active key. A table file with another key, or none, is compacted, and
//! the manifest is replaced. Every step is an ordinary RocksDB operation, so a crash loses nothing.

use std::{
    cmp::Reverse,
    ffi::CStr,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use orrery_encrypted_fs::Content;
use rocksdb::{BottommostLevelCompaction, CompactOptions, Options};

use super::{
    Error, Storage, column_families,
    directory::is_marked_encrypted,
    engine::{engine_error, files_error},
    generation::Generation,
};
use orrery_encryption::{KeyUsage, Keyring};

/// The options that limit the manifest's size: each with a value that ends the manifest at the next
/// change, and with RocksDB's default.
const MANIFEST_LIMITS: [(&CStr, [&CStr; 2]); 2] = [
    (c"max_manifest_file_size", [c"1", c"1073741824"]),
    (c"max_manifest_space_amp_pct", [c"0", c"500"]),
];

/// Makes a database with these options use `keys`.
pub(super) fn configure(options: &mut Options, keys: &Keyring) {
    options.set_env(&orrery_encrypted_fs::environment(keys.clone()));
}

/// Deletes the log files that RocksDB wrote in a generation's directory under earlier releases.
pub(super) fn remove_info_logs(dir: &Path) -> Result<(), Error> {
    let is_log = |path: &PathBuf| path.file_prefix().is_some_and(|prefix| prefix == "LOG");
    let remove = || children(dir)?.into_iter().filter(is_log).try_for_each(fs::remove_file);
    remove().map_err(|error| files_error(dir, &error))
}

/// Returns the size of the files in a store's directory by key. It is empty unless the store may be
/// encrypted. Files that are not counted cannot reappear after a crash.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn key_usage(dir: &Path) -> Result<KeyUsage, Error> {
    let mut usage = KeyUsage::new();
    if is_marked_encrypted(dir) {
        add_usage(dir, &mut usage).map_err(|error| files_error(dir, &error))?;
    }
    Ok(usage)
}

fn add_usage(path: &Path, usage: &mut KeyUsage) -> io::Result<()> {
    let mut add = || {
        let metadata = path.symlink_metadata()?;
        if path.is_dir() {
            children(path)?.iter().try_for_each(|child| add_usage(child, usage))?;
            return File::open(path)?.sync_all();
        }
        match orrery_encrypted_fs::inspect(path)? {
            Content::Nothing => {}
            Content::Plain => *usage.entry(None).or_default() += metadata.len(),
            Content::Encrypted(id) => *usage.entry(Some(id)).or_default() += metadata.len(),
        }
        Ok(())
    };
    // RocksDB deletes files at any time.
    orrery_fs::ignore_not_found(add())
}

fn children(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

impl Storage {
    /// Rewrites one live file that lacks the active key, and whatever overlaps it. Returns false if
    /// there is none. Readers may keep replaced files on disk for longer.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn rekey_step(&self) -> Result<bool, Error> {
        let generation = self.inner.current.load_full();
        let Some(dir) = generation.path() else { return Ok(false) };
        let wanted = self.inner.engine.keys.active().map_or(Content::Plain, Content::Encrypted);
        let is_stale = |path: &Path| {
            orrery_encrypted_fs::inspect(path)
                .is_ok_and(|it| it != wanted && it != Content::Nothing)
        };
        let mut tables = generation.db.live_files().map_err(engine_error)?;
        // The files of the last level have the narrowest ranges, which keeps each step short.
        tables.sort_by_key(|table| Reverse(table.level));
        if let Some(table) =
            tables.iter().find(|t| is_stale(&dir.join(t.name.trim_start_matches('/'))))
        {
            let mut options = CompactOptions::default();
            options.set_exclusive_manual_compaction(false);
            options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
            let family = column_families::handle(&generation.db, &table.column_family_name);
            let start = table.start_key.as_ref();
            let end = table.end_key.as_ref();
            generation.db.compact_range_cf_opt(family, start, end, &options);
            return generation.check_background().map(|()| true);
        }
        let is_manifest = |path: &&PathBuf| {
            path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"MANIFEST-"))
        };
        let files = children(dir).map_err(|error| files_error(dir, &error))?;
        if files.iter().filter(is_manifest).any(|path| is_stale(path)) {
            generation.replace_manifest().map(|()| true)
        } else {
            Ok(false)
        }
    }

    /// Lets releases without encryption open the store again. No file may be encrypted, and there
    /// must be no active key.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn mark_decrypted(&self) -> Result<(), Error> {
        self.inner.engine.mark_decrypted()
    }
}

impl Generation {
    /// Makes RocksDB write a new manifest, which it otherwise does only when it opens.
    fn replace_manifest(&self) -> Result<(), Error> {
        let set = |index: usize| {
            let set = |(name, values): &(&CStr, [&CStr; 2])| {
                orrery_encrypted_fs::set_db_option(&self.db, name, values[index])
            };
            MANIFEST_LIMITS.iter().try_for_each(set).map_err(Error::Engine)
        };
        // A flush changes the manifest only if there is a row to flush.
        let replaced = set(0).and_then(|()| self.write_format()).and_then(|()| self.flush());
        replaced.and(set(1))
    }
}
