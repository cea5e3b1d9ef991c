//! Reads an etcd data directory: a bbolt file, and a WAL with the entries after it.

use std::{
    fs::{self, File, TryLockError},
    path::{Path, PathBuf},
};

use super::{Error, load, names, replay, scratch_dir, wal};
use crate::bbolt::Database;
use orrery_storage::Storage;

/// Paths of an etcd data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdDataDir {
    /// `member/snap`.
    pub snap: PathBuf,
    /// `member/wal`, unless etcd ran with `--wal-dir`.
    pub wal: PathBuf,
}

/// Returns the etcd data directory at `path`, or `None` if there is none.
pub fn find(path: &Path) -> Option<EtcdDataDir> {
    let member = path.join("member");
    let dir = EtcdDataDir { snap: member.join("snap"), wal: member.join("wal") };
    dir.snap.join("db").is_file().then_some(dir)
}

/// A data directory opened read-only.
pub(super) struct OpenDataDir {
    pub(super) database: Database,
    /// Index of the last entry applied to the bbolt file.
    pub(super) applied: u64,
    /// All WAL entries after `applied`, as if this member had been elected leader. Entries beyond
    /// the commit index may have been acknowledged too, because etcd persists that index later and
    /// without fsync.
    pub(super) wal: wal::Wal,
}

impl EtcdDataDir {
    /// Checks that an import would succeed, without modifying etcd's files. Some WALs need a trial
    /// import, which runs in a temporary directory under `scratch`.
    pub fn check(&self, scratch: &Path) -> Result<(), Error> {
        let OpenDataDir { database, wal, .. } = self.open()?;
        load::check(&database)?;
        if replay::depends_on_state(&wal.entries)? {
            let dir = scratch_dir(scratch)?;
            let storage = Storage::open_scratch(dir.path())?;
            load::import(&database, &wal.entries, &storage, &mut |_, _| ())?;
        }
        Ok(())
    }

    pub(super) fn open(&self) -> Result<OpenDataDir, Error> {
        let database = open(&self.snap.join("db"))?;
        let applied = consistent_index(&database)?;
        // Prefer a snapshot that etcd had received from the leader but not yet installed.
        let mut pending = self.pending_snapshots(applied)?;
        while let Some((index, path)) = pending.pop() {
            let wal = wal::read(&self.wal, index)?;
            if wal.snapshots.contains(&index) && index <= wal.commit {
                return Ok(OpenDataDir { database: open(&path)?, applied: index, wal });
            }
        }
        Ok(OpenDataDir { database, applied, wal: wal::read(&self.wal, applied)? })
    }

    /// Returns the received snapshot files with an index above `after`, in ascending order.
    fn pending_snapshots(&self, after: u64) -> Result<Vec<(u64, PathBuf)>, Error> {
        let io_error = |error| Error::File { path: self.snap.clone(), error };
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.snap).map_err(io_error)? {
            let path = entry.map_err(io_error)?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let index = name.strip_suffix(".snap.db");
            if let Some(index) = index.and_then(|index| u64::from_str_radix(index, 16).ok())
                && index > after
            {
                files.push((index, path));
            }
        }
        files.sort();
        Ok(files)
    }
}

/// Opens a bbolt file. Fails if etcd is running, because it holds a lock on the file.
fn open(path: &Path) -> Result<Database, Error> {
    let io_error = |error| Error::File { path: path.to_owned(), error };
    let file = File::open(path).map_err(io_error)?;
    match file.try_lock_shared() {
        Ok(()) => Ok(Database::open(file)?),
        Err(TryLockError::WouldBlock) => Err(Error::InUse(path.to_owned())),
        Err(TryLockError::Error(error)) => Err(io_error(error)),
    }
}

/// Returns the index of the last entry applied to the file.
fn consistent_index(database: &Database) -> Result<u64, Error> {
    load::meta_number(database, names::CONSISTENT_INDEX)
}
