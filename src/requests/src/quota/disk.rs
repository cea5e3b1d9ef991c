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

use orrery_storage::{free_bytes, total_bytes};

/// Default reserve on a large disk: enough for a running RocksDB compaction plus concurrent flushes
/// and log segments. See [`orrery_storage::SizeUnit`] for their sizes.
const RESERVE_BYTES: u64 = 512 << 20;

/// On a small disk, the default reserve is the disk size divided by this.
const RESERVE_DIVISOR: u64 = 8;

/// Bytes written per row by deletion and compaction before any space is freed: a tombstone revision
/// and RocksDB's own tombstones. Added to the default reserve for each row.
const DELETION_BYTES_PER_ROW: u64 = 64;

/// The ballast is the reserve divided by this, capped at the size of one log segment.
const BALLAST_DIVISOR: u64 = 4;
const BALLAST_BYTES_MAX: u64 = 64 << 20;

/// Name of the ballast file.
const BALLAST_FILE: &str = "reserve";

/// The free space on a disk, relative to its reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DiskSpace {
    /// Less than the reserve.
    Low,
    /// More than the reserve, but too little to disarm the alarm automatically.
    Marginal,
    /// About twice the reserve, or more.
    Enough,
}

#[derive(Clone)]
pub(super) struct Disk {
    dir: PathBuf,
    reserve: u64,
    /// Extra reserve for deleting all keys. `None` if the reserve does not cover that.
    delete_reserve: Option<u64>,
    /// Size of the ballast file.
    ballast: u64,
    /// False once the file system has failed to preallocate.
    can_alloc: bool,
    /// Free bytes at the last refresh; `None` if the query failed.
    free: Option<u64>,
}

/// Releases the ballast of each full disk among `paths`, since starting a member needs space too.
pub fn release_ballast_if_full(paths: &[PathBuf], reserve_bytes: i64) {
    let disks = Disk::all(paths, reserve_bytes).into_iter();
    disks.filter(Disk::needs_ballast_released).for_each(|mut disk| disk.release_ballast());
}

impl Disk {
    /// Returns the distinct disks of `paths`, the store's first. `reserve_bytes` is the value of
    /// `--disk-reserve-bytes`. Skips disks that cannot be queried.
    pub(super) fn all(paths: &[PathBuf], reserve_bytes: i64) -> Vec<Disk> {
        let mut devices = Vec::new();
        let mut disks = Vec::new();
        for (position, dir) in paths.iter().enumerate() {
            let Ok(meta) = fs::metadata(dir) else { continue };
            if !devices.contains(&meta.dev()) {
                devices.push(meta.dev());
                let delete_reserve = (position == 0 && reserve_bytes == 0).then_some(0);
                let disk = Disk::new(dir.clone(), reserve_bytes);
                disks.extend(disk.map(|disk| Disk { delete_reserve, ..disk }));
            }
        }
        disks
    }

    fn new(dir: PathBuf, reserve_bytes: i64) -> Option<Disk> {
        let reserve = match reserve_bytes {
            ..0 => return None,
            0 => RESERVE_BYTES.min(total_bytes(&dir).ok()? / RESERVE_DIVISOR),
            bytes => bytes.cast_unsigned(),
        };
        let ballast = fs::metadata(dir.join(BALLAST_FILE)).map_or(0, |file| file.len());
        let free = free_bytes(&dir).ok();
        Some(Disk { dir, reserve, delete_reserve: None, ballast, can_alloc: true, free })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn free(&self) -> Option<u64> {
        self.free
    }

    pub(super) fn reserve(&self) -> u64 {
        self.reserve + self.delete_reserve.unwrap_or(0)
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
    pub(super) fn space(&self) -> DiskSpace {
        match self.free {
            // A failed query must not raise an alarm.
            None => DiskSpace::Marginal,
            Some(free) if free < self.reserve() => DiskSpace::Low,
            Some(free) if free < self.reserve() + self.reserve => DiskSpace::Marginal,
            Some(_) => DiskSpace::Enough,
        }
    }

    /// Resizes the deletion reserve for a store of `rows` rows.
    pub(super) fn set_rows(&mut self, rows: u64) {
        self.delete_reserve = self.delete_reserve.map(|_| rows * DELETION_BYTES_PER_ROW);
    }

    /// Samples the free space, and releases or allocates the ballast accordingly.
    pub(super) fn refresh(&mut self) {
        self.free = free_bytes(&self.dir).ok();
        let Some(free) = self.free else { return };
        let size = self.ballast_size();
        if self.needs_ballast_released() {
            self.release_ballast();
        } else if self.can_alloc && self.ballast != size && free > 2 * self.reserve + size {
            self.allocate_ballast(size);
        }
    }

    fn ballast_size(&self) -> u64 {
        (self.reserve / BALLAST_DIVISOR).min(BALLAST_BYTES_MAX)
    }

    fn needs_ballast_released(&self) -> bool {
        self.ballast > 0 && self.free.is_some_and(|free| free < self.ballast_size())
    }

    fn release_ballast(&mut self) {
        match fs::remove_file(self.dir.join(BALLAST_FILE)) {
            Ok(()) => warn!(bytes = self.ballast, "released reserved disk space"),
            Err(error) => warn!(%error, "failed to release reserved disk space"),
        }
        self.ballast = 0;
    }

    fn allocate_ballast(&mut self, bytes: u64) {
        match preallocate(&self.dir.join(BALLAST_FILE), bytes) {
            Ok(()) => {
                self.ballast = bytes;
                info!(bytes, "preallocated reserved disk space");
            }
            // Without preallocation, rely on monitoring alone.
            Err(error) => {
                (self.ballast, self.can_alloc) = (0, false);
                info!(%error, "file system cannot preallocate reserved disk space");
            }
        }
    }
}

fn preallocate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().create(true).truncate(true).write(true).open(path)?;
    let length = i64::try_from(bytes).map_err(io::Error::other)?;
    let result = fallocate(&file, FallocateFlags::empty(), 0, length);
    result.map_err(|error| {
        let _ = fs::remove_file(path);
        io::Error::from(error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disks(paths: &[&Path], reserve_bytes: i64) -> Vec<Disk> {
        let paths: Vec<PathBuf> = paths.iter().map(|path| path.to_path_buf()).collect();
        Disk::all(&paths, reserve_bytes)
    }

    #[test]
    fn deduplicates_paths_on_same_disk() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        fs::create_dir(&log).unwrap();
        assert_eq!(disks(&[dir.path(), &log], 0).len(), 1);
        assert_eq!(disks(&[dir.path(), &log], -1).len(), 0);
        assert_eq!(disks(&[&dir.path().join("nowhere")], 0).len(), 0);
    }

    #[test]
    fn monitors_separate_log_disk() {
        let (data, log) = (tempfile::tempdir().unwrap(), Path::new("/dev/shm"));
        // The reserve exceeds any disk, so no ballast is allocated.
        let disks = disks(&[data.path(), log], i64::MAX / 4);
        assert_eq!(disks.iter().map(Disk::dir).collect::<Vec<_>>(), [data.path(), log]);
        assert!(disks.iter().all(|disk| disk.space() == DiskSpace::Low));
    }
}
