//! What etcd leaves behind: a bbolt file, and a log that continues where the file ends.

use std::{
    fs::{self, File, TryLockError},
    path::{Path, PathBuf},
};

use super::{Error, load, names, replay, scratch_dir, wal};
use crate::storage::{Place, Storage};
use base::bbolt::Database;

/// A data directory of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftBehind {
    /// `member/snap`.
    pub snap: PathBuf,
    /// `member/wal`, unless etcd ran with `--wal-dir`.
    pub wal: PathBuf,
}

/// The data directory of etcd at this path; `None` if there is something else.
pub fn find(path: &Path) -> Option<LeftBehind> {
    let member = path.join("member");
    let found = LeftBehind { snap: member.join("snap"), wal: member.join("wal") };
    found.snap.join("db").is_file().then_some(found)
}

/// A directory that was opened, only for reading.
pub(super) struct Opened {
    pub(super) database: Database,
    /// Index of the last entry whose changes the file holds.
    pub(super) applied: u64,
    /// With the entries that the file lacks: all that the log has, as if this member were elected.
    /// Even the last ones may have been acknowledged, since etcd records later, and without an
    /// fsync, that they are committed.
    pub(super) wal: wal::Wal,
}

impl LeftBehind {
    /// Finds what an import would refuse, without changing etcd's files. Some logs need a trial
    /// import, which is made in a temporary directory below `scratch`.
    pub fn check(&self, scratch: &Path) -> Result<(), Error> {
        let Opened { database, wal, .. } = self.open()?;
        load::check(&database)?;
        if replay::depends_on_state(&wal.entries)? {
            let trial = scratch_dir(scratch)?;
            let storage = Storage::open(Place::Directory(trial.path()))?;
            load::fill(&database, &wal.entries, &storage, &mut |_, _| ())?;
        }
        Ok(())
    }

    pub(super) fn open(&self) -> Result<Opened, Error> {
        let database = open(&self.snap.join("db"))?;
        let applied = consistent_index(&database)?;
        // A snapshot from another member that etcd had received but not yet put in the file's
        // place.
        let mut received = self.received(applied)?;
        while let Some((index, path)) = received.pop() {
            let wal = wal::read(&self.wal, index)?;
            if wal.snapshots.contains(&index) && index <= wal.commit {
                return Ok(Opened { database: open(&path)?, applied: index, wal });
            }
        }
        Ok(Opened { database, applied, wal: wal::read(&self.wal, applied)? })
    }

    /// Files of received snapshots that are newer than an entry, the newest last.
    fn received(&self, than: u64) -> Result<Vec<(u64, PathBuf)>, Error> {
        let failed = |error| Error::File { path: self.snap.clone(), error };
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.snap).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let index = name.strip_suffix(".snap.db");
            if let Some(index) = index.and_then(|index| u64::from_str_radix(index, 16).ok())
                && index > than
            {
                found.push((index, path));
            }
        }
        found.sort();
        Ok(found)
    }
}

/// etcd holds a lock on its file while it runs.
fn open(path: &Path) -> Result<Database, Error> {
    let failed = |error| Error::File { path: path.to_owned(), error };
    let file = File::open(path).map_err(failed)?;
    match file.try_lock_shared() {
        Ok(()) => Ok(Database::open(file)?),
        Err(TryLockError::WouldBlock) => Err(Error::InUse(path.to_owned())),
        Err(TryLockError::Error(error)) => Err(failed(error)),
    }
}

/// The last entry whose changes the file holds.
fn consistent_index(database: &Database) -> Result<u64, Error> {
    load::meta_number(database, names::CONSISTENT_INDEX)
}
