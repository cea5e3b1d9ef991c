//! Conversion of a data directory of layout 1, which has the member's files at its top level.
//!
//! The guard files are created first, so an earlier release never starts on a part of its files.
//! The files are then renamed one by one. The identity file is last, so the next start repeats a
//! conversion that was interrupted.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::symlink,
    path::{Component, Path, PathBuf},
};

use super::{
    ETCD_FILES_DIR, Error, IDENTITY_FILE, LOCK_FILE, LOG_DIR, Metadata, SNAPSHOTS_DIR, STATE_DIR,
    Token, check_token, has_former_data,
    history::{CONVERTED_FILE, STARTS_FILE},
    layout::{self, ADOPTION_FILE, FILES, MEMBER_DIR, member_dir, remove_scratch},
    lock_dir, restore, write,
};
use orrery_fs::{ignore_not_found, write_atomic};

/// Returns the directory that has the identity file of the data directory `path`: its `member`
/// directory, or `path` itself until it is converted.
pub fn locate(path: &Path) -> PathBuf {
    if needs_conversion(path) { path.to_owned() } else { member_dir(path) }
}

/// Brings the data directory `path` into the current layout. Does nothing if it has that layout,
/// holds etcd's data, or does not exist.
///
/// # Errors
/// Fails if the directory is in use, cannot be written, or could not be opened afterwards.
pub fn convert(path: &Path, token: Token<'_>) -> Result<(), Error> {
    convert_observed(path, token, &mut || Ok(()))
}

/// Calls `step` at each crash point.
pub(super) fn convert_observed(
    path: &Path,
    token: Token<'_>,
    step: &mut dyn FnMut() -> io::Result<()>,
) -> Result<(), Error> {
    let io_err = |error| Error::Io { path: path.to_owned(), error };
    layout::install_staged(path).map_err(io_err)?;
    if !needs_conversion(path) || layout::reject_foreign(path).is_err() {
        return Ok(());
    }
    if member_dir(path).join(IDENTITY_FILE).exists() {
        return Err(Error::TwoMembers(path.to_owned()));
    }
    restore::reject_incomplete(path, path)?;
    // A corrupt identity file moves like any other, and is reported from its new place.
    let meta = match check_token(path, path, token) {
        Err(error) if error.is_corruption() => None,
        meta => meta?,
    };
    let meta = meta.map(|meta| with_history(path, meta));
    let _lock = lock_dir(path, path)?;
    move_files(path, meta, step).map_err(io_err)
}

fn needs_conversion(path: &Path) -> bool {
    let member = member_dir(path);
    // The rest of a member that has lost its identity file must not be left behind.
    let has_remains = || {
        let mut log = fs::read_dir(path.join(LOG_DIR)).into_iter().flatten().flatten();
        path.join("state/CURRENT").exists()
            || path.join(STARTS_FILE).is_file()
            || log.any(|file| file.file_name().to_str().is_some_and(layout::is_segment))
    };
    path.join(IDENTITY_FILE).exists()
        || member.is_file()
        || has_remains() && !member.join(IDENTITY_FILE).exists()
}

fn move_files(
    path: &Path,
    meta: Option<Metadata>,
    step: &mut dyn FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let member = member_dir(path);
    // The record of an adoption outlived its member, whose successor must not adopt again.
    let is_adoption_over = has_former_data(path);
    // An adoption left a regular file of that name.
    if member.is_file() {
        let staged = layout::stage(path)?;
        if path.join(ETCD_FILES_DIR).is_dir() && !is_adoption_over {
            write_atomic(&staged.join(ADOPTION_FILE), "", 0o600)?;
        }
        step()?;
        fs::remove_file(&member)?;
        step()?;
        layout::install_staged(path)?;
    }
    layout::create(&member)?;
    step()?;
    if let Some(meta) = &meta {
        write(path, meta)?;
    }
    write_atomic(&member.join(CONVERTED_FILE), "", 0o600)?;
    if is_adoption_over {
        ignore_not_found(fs::remove_file(path.join(ADOPTION_FILE)))?;
    }
    remove_scratch(&path.join(SNAPSHOTS_DIR))?;
    move_dir(path, LOG_DIR, step)?;
    move_dir(path, STATE_DIR, step)?;
    // A log that has stayed is now a `--wal-dir`.
    if let Some(meta) = meta.filter(|_| path.join(LOG_DIR).exists()) {
        meta.claim_log(&path.join(LOG_DIR))?;
    }
    for name in FILES {
        step()?;
        ignore_not_found(fs::rename(path.join(name), member.join(name)))?;
    }
    [&member, path].iter().try_for_each(|dir| File::open(dir)?.sync_all())?;
    step()?;
    ignore_not_found(fs::rename(path.join(IDENTITY_FILE), member.join(IDENTITY_FILE)))?;
    fs::remove_file(path.join(LOCK_FILE))?;
    [&member, path].iter().try_for_each(|dir| File::open(dir)?.sync_all())
}

/// Adds what earlier releases did not record: whether the store and the log must exist.
fn with_history(path: &Path, meta: Metadata) -> Metadata {
    // A restore creates the store with the identity, and a start right after it. Only an adoption
    // may wait in between.
    let is_adopting = member_dir(path).is_file() || member_dir(path).join(ADOPTION_FILE).exists();
    let has_store = meta.member.is_some() && !is_adopting;
    // Release 0.1.0 did not count its starts, but a restore leaves no lock file. A link to a
    // `--wal-dir` precedes the first start.
    let has_started = meta.has_started
        || path.join(STARTS_FILE).exists()
        || path.join(LOG_DIR).symlink_metadata().is_ok_and(|log| log.is_dir())
        || has_store && !meta.is_restored && path.join(LOCK_FILE).exists();
    Metadata { has_started, is_restored: meta.is_restored || has_store && !has_started, ..meta }
}

/// Moves the directory `name`, or the link to it. A relative link needs another target, and a mount
/// point stays where it is and gets a link.
fn move_dir(path: &Path, name: &str, step: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
    let member = member_dir(path);
    let old = path.join(name);
    let new = member.join(name);
    let link_to = |target: &Path| {
        let outside = || Path::new(&Component::ParentDir).join(target);
        ignore_not_found(fs::remove_file(&new))?;
        symlink(target.strip_prefix(MEMBER_DIR).map_or_else(|_| outside(), Path::to_owned), &new)?;
        File::open(&member)?.sync_all()
    };
    if let Some(target) = fs::read_link(&old).ok().filter(|target| target.is_relative()) {
        link_to(&target)?;
        step()?;
        return fs::remove_file(old);
    }
    if old.exists() && new.is_symlink() {
        // An interrupted conversion has linked to the mount point.
        fs::remove_file(&new)?;
    }
    match fs::rename(old, &new) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => link_to(Path::new(name)),
        result => ignore_not_found(result),
    }
}

#[cfg(test)]
mod tests;
