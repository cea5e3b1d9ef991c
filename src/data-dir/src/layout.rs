//! The `member` directory, which holds all of a member's data.
//!
//! etcd's tools and operators' scripts delete, copy and move that directory, and expect the member
//! to follow. Two guard files in it keep other programs from starting with an empty store there.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use super::{
    ETCD_FILES_DIR, Error, IDENTITY_FILE, KEYS_FILE, LOST_AND_FOUND,
    history::{CONVERTED_FILE, DIVERGED_FILE, STARTS_FILE},
};
use orrery_fs::{ignore_not_found, write_atomic};

pub(super) const MEMBER_DIR: &str = "member";

/// The next `member` directory, while something else still has that name.
const STAGED_DIR: &str = "member.new";

/// etcd needs a directory of this name, and stops at a regular file before it writes anything.
pub(super) const ETCD_GUARD: &str = "snap";

/// etcd's default directory for its WAL, which scripts also pass as `--wal-dir`.
pub const ETCD_WAL_DIR: &str = "wal";

/// A file in [`ETCD_WAL_DIR`]. Releases up to 0.3.0 take it for etcd's, and refuse the directory.
pub const RELEASE_GUARD: &str = "orrery.wal";

const GUARD_TEXT: &str = "\
This directory holds the data of an Orrery member. This file keeps etcd, and Orrery
0.3.0 or earlier, from starting here with an empty store.
";

/// Exists in the `member` directory if its member began by adopting etcd's data. It is empty until
/// the member has made its claim.
pub const ADOPTION_FILE: &str = "adoption.json";

/// The member's files, apart from its log, its store and its identity file.
pub(super) const FILES: [&str; 7] = [
    ADOPTION_FILE,
    KEYS_FILE,
    "auto-compaction.json",
    "reserve",
    CONVERTED_FILE,
    DIVERGED_FILE,
    STARTS_FILE,
];

/// The temporary data in `snapshots`. Operators keep files of their own there too.
const SCRATCH_DIRS: [&str; 2] = ["trial", "rebuild"];

/// Returns the directory with the member's files in the data directory `path`.
pub fn member_dir(path: &Path) -> PathBuf {
    path.join(MEMBER_DIR)
}

/// Returns whether the member in the data directory `path` began by adopting etcd's data.
pub fn is_adopted(path: &Path) -> bool {
    super::locate(path).join(ADOPTION_FILE).exists()
}

/// Renames etcd's `member` directory to [`ETCD_FILES_DIR`], and puts that of an adoption in its
/// place. After a crash, [`convert`](super::convert()) finishes this.
///
/// # Errors
/// Fails if the data directory `path` cannot be written.
pub fn begin_adoption(path: &Path) -> io::Result<()> {
    write_atomic(&stage(path)?.join(ADOPTION_FILE), "", 0o600)?;
    fs::rename(member_dir(path), path.join(ETCD_FILES_DIR))?;
    install_staged(path)
}

/// Creates the directory that [`install_staged`] turns into the `member` directory.
pub(super) fn stage(path: &Path) -> io::Result<PathBuf> {
    let staged = path.join(STAGED_DIR);
    create(&staged)?;
    File::open(path)?.sync_all().map(|()| staged)
}

/// Turns a staged directory into the `member` directory, if that name is free.
pub(super) fn install_staged(path: &Path) -> io::Result<()> {
    let staged = path.join(STAGED_DIR);
    if staged.is_dir() && !member_dir(path).exists() {
        fs::rename(staged, member_dir(path))?;
        File::open(path)?.sync_all()?;
    }
    Ok(())
}

/// Durably creates a `member` directory and its guard files, as far as they are missing.
pub(super) fn create(member: &Path) -> io::Result<()> {
    let wal = member.join(ETCD_WAL_DIR);
    DirBuilder::new().recursive(true).mode(0o700).create(&wal)?;
    for guard in [wal.join(RELEASE_GUARD), member.join(ETCD_GUARD)] {
        if guard.is_file() {
            continue;
        }
        // Provisioning scripts create etcd's directories in advance.
        if guard.is_dir() {
            fs::remove_dir(&guard)?;
        }
        write_atomic(&guard, GUARD_TEXT, 0o600)?;
        File::open(member.join(".."))?.sync_all()?;
    }
    Ok(())
}

/// Returns true if `dir` contains etcd WAL files.
pub fn has_etcd_log(dir: &Path) -> bool {
    let is_wal = |path: &Path| path.extension().is_some_and(|extension| extension == "wal");
    let mut files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.any(|file| is_wal(&file.path()) && file.file_name() != RELEASE_GUARD)
}

/// Returns whether the data directory `path` has any of etcd's data.
pub fn has_etcd_data(path: &Path) -> bool {
    let member = member_dir(path);
    has_etcd_log(&member.join(ETCD_WAL_DIR))
        || has_entries(&member.join(ETCD_GUARD))
        || path.join("snap/db").exists()
}

/// Rejects a data directory in which a member would start empty beside existing data.
pub(super) fn reject_foreign(path: &Path) -> Result<(), Error> {
    if has_etcd_data(path) {
        return Err(Error::EtcdData(path.to_owned()));
    }
    if path.join(IDENTITY_FILE).exists() && path.join(ETCD_GUARD).is_file() {
        return Err(Error::MemberDir(path.to_owned()));
    }
    Ok(())
}

/// Returns whether a `member` directory has a log or a store.
pub(super) fn has_data(member: &Path) -> bool {
    let log = super::log_dir(member);
    log.is_symlink() || has_entries(&log) || has_entries(&super::state_dir(member))
}

/// Deletes the temporary data in `snapshots`, and the directory if that was all.
pub(super) fn remove_scratch(snapshots: &Path) -> io::Result<()> {
    for name in SCRATCH_DIRS {
        ignore_not_found(fs::remove_dir_all(snapshots.join(name)))?;
    }
    // Fails if it has the operator's files.
    let _ = fs::remove_dir(snapshots);
    Ok(())
}

/// Returns whether `name` is that of a log segment, or of its copy under another key.
pub fn is_segment(name: &str) -> bool {
    let digits = [".log", ".copy"].iter().find_map(|suffix| name.strip_suffix(suffix));
    digits.is_some_and(|digits| digits.len() == 16 && u64::from_str_radix(digits, 16).is_ok())
}

fn has_entries(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name() != LOST_AND_FOUND)
}
