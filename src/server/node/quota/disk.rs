//! The free space reserve on the data and log disks.
//!
//! A write to a full disk is fatal. A member therefore reports NOSPACE while a reserve remains,
//! large enough for unflushed data, the next log segments, and the deletions that free space. Other
//! processes may fill the disk between checks, so part of the reserve is preallocated as a ballast
//! file, which is released as a last resort.

use std::{
    fs::{self, OpenOptions},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use nix::fcntl::{FallocateFlags, fallocate};
use tracing::{info, warn};

use crate::storage::{free_bytes, total_bytes};

/// Default reserve on a large disk: enough for a running RocksDB compaction plus concurrent flushes
/// and log segments. See [`crate::storage::Unit`] for their sizes.
const RESERVE_BYTES: u64 = 512 << 20;

/// On a small disk, the default reserve is the disk size divided by this.
const RESERVE_SHARE: u64 = 8;

/// Bytes written per row by deletion and compaction before any space is freed: a tombstone revision
/// and RocksDB's own tombstones. Added to the default reserve for each row.
const DELETION_BYTES_PER_ROW: u64 = 64;

/// The ballast is the reserve divided by this, capped at the size of one log segment.
const HELD_SHARE: u64 = 4;
const HELD_BYTES_MAX: u64 = 64 << 20;

/// Name of the ballast file.
const FILE: &str = "reserve";

/// The free space on a disk, relative to its reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Room {
    /// Less than the reserve.
    Low,
    /// More than the reserve, but too little to disarm the alarm automatically.
    Between,
    /// About twice the reserve, or more.
    Enough,
}

#[derive(Clone)]
pub(super) struct Disk {
    dir: PathBuf,
    reserve: u64,
    /// Extra reserve for deleting all keys. `None` if the reserve does not cover that.
    for_deletions: Option<u64>,
    /// Size of the ballast file.
    held: u64,
    /// False once the file system has failed to preallocate.
    holds: bool,
    /// Free bytes at the last refresh; `None` if the query failed.
    free: Option<u64>,
}

impl Disk {
    /// Returns the distinct disks of `paths`, the store's first. `reserve_bytes` is the value of
    /// `--disk-reserve-bytes`. Skips disks that cannot be queried.
    pub(super) fn all(places: &[PathBuf], reserve_bytes: i64) -> Vec<Disk> {
        let mut devices = Vec::new();
        let mut disks = Vec::new();
        for (position, dir) in places.iter().enumerate() {
            let Ok(place) = fs::metadata(dir) else { continue };
            if !devices.contains(&place.dev()) {
                devices.push(place.dev());
                let for_deletions = (position == 0 && reserve_bytes == 0).then_some(0);
                let disk = Disk::new(dir.clone(), reserve_bytes);
                disks.extend(disk.map(|disk| Disk { for_deletions, ..disk }));
            }
        }
        disks
    }

    fn new(dir: PathBuf, reserve_bytes: i64) -> Option<Disk> {
        let reserve = match reserve_bytes {
            ..0 => return None,
            0 => RESERVE_BYTES.min(total_bytes(&dir).ok()? / RESERVE_SHARE),
            bytes => bytes.cast_unsigned(),
        };
        let held = fs::metadata(dir.join(FILE)).map_or(0, |file| file.len());
        let free = free_bytes(&dir).ok();
        Some(Disk { dir, reserve, for_deletions: None, held, holds: true, free })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn free(&self) -> Option<u64> {
        self.free
    }

    pub(super) fn reserve(&self) -> u64 {
        self.reserve + self.for_deletions.unwrap_or(0)
    }

    /// Queries the free bytes above the reserve. Returns `None` if the query fails.
    pub(super) fn usable_now(&self) -> Option<u64> {
        Some(free_bytes(&self.dir).ok()?.saturating_sub(self.reserve()))
    }

    /// Queries whether free space is below [`DiskSpace::Enough`]. Returns `false` if that fails.
    pub(super) fn is_nearly_full_now(&self) -> bool {
        self.usable_now().is_some_and(|usable| usable < self.reserve)
    }

    /// Returns the space level as of the last refresh.
    pub(super) fn room(&self) -> Room {
        match self.free {
            // A failed query must not raise an alarm.
            None => Room::Between,
            Some(free) if free < self.reserve() => Room::Low,
            Some(free) if free < self.reserve() + self.reserve => Room::Between,
            Some(_) => Room::Enough,
        }
    }

    /// Resizes the deletion reserve for a store of `rows` rows.
    pub(super) fn set_rows(&mut self, rows: u64) {
        self.for_deletions = self.for_deletions.map(|_| rows * DELETION_BYTES_PER_ROW);
    }

    /// Samples the free space, and releases or allocates the ballast accordingly.
    pub(super) fn look(&mut self) {
        self.free = free_bytes(&self.dir).ok();
        let Some(free) = self.free else { return };
        let wanted = (self.reserve / HELD_SHARE).min(HELD_BYTES_MAX);
        if self.held > 0 && free < wanted {
            self.give_up();
        } else if self.holds && self.held != wanted && free > 2 * self.reserve + wanted {
            self.take(wanted);
        }
    }

    fn give_up(&mut self) {
        match fs::remove_file(self.dir.join(FILE)) {
            Ok(()) => warn!(bytes = self.held, "released reserved disk space"),
            Err(error) => warn!(%error, "failed to release reserved disk space"),
        }
        self.held = 0;
    }

    fn take(&mut self, bytes: u64) {
        match hold(&self.dir.join(FILE), bytes) {
            Ok(()) => {
                self.held = bytes;
                info!(bytes, "preallocated reserved disk space");
            }
            // Without preallocation, rely on monitoring alone.
            Err(error) => {
                (self.held, self.holds) = (0, false);
                info!(%error, "file system cannot preallocate reserved disk space");
            }
        }
    }
}

fn hold(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().create(true).truncate(true).write(true).open(path)?;
    let length = i64::try_from(bytes).map_err(io::Error::other)?;
    let held = fallocate(&file, FallocateFlags::empty(), 0, length);
    held.map_err(|error| {
        let _ = fs::remove_file(path);
        io::Error::from(error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disks(places: &[&Path], reserve_bytes: i64) -> Vec<Disk> {
        let places: Vec<PathBuf> = places.iter().map(|place| place.to_path_buf()).collect();
        Disk::all(&places, reserve_bytes)
    }

    #[test]
    fn a_log_beside_the_data_is_on_the_same_disk() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        fs::create_dir(&log).unwrap();
        assert_eq!(disks(&[dir.path(), &log], 0).len(), 1);
        assert_eq!(disks(&[dir.path(), &log], -1).len(), 0);
        assert_eq!(disks(&[&dir.path().join("nowhere")], 0).len(), 0);
    }

    #[test]
    fn a_log_elsewhere_has_a_disk_of_its_own() {
        let (data, log) = (tempfile::tempdir().unwrap(), Path::new("/dev/shm"));
        // The reserve exceeds any disk, so no ballast is allocated.
        let disks = disks(&[data.path(), log], i64::MAX / 4);
        assert_eq!(disks.iter().map(Disk::dir).collect::<Vec<_>>(), [data.path(), log]);
        assert!(disks.iter().all(|disk| disk.room() == Room::Low));
    }
}
