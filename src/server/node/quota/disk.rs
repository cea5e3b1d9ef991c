//! A reserve of free space on the disks of the data and of the log.
//!
//! A log or a store that meets a full disk can't go on, and the member ends. So it says that it has
//! no space while there still is some: enough for what is in memory, for the log's next segments
//! and for the deletions that make space. Other programs may fill the disk as well, faster than it
//! is checked; against them a file holds a part of the reserve, which is given up last.

use std::{
    fs::{self, OpenOptions},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use nix::fcntl::{FallocateFlags, fallocate};
use tracing::{info, warn};

use crate::storage::{free_bytes, total_bytes};

/// The reserve of a large disk: room for a RocksDB compaction that is under way, and for flushes
/// and log segments beside it. [`crate::storage::Unit`] has their sizes.
const RESERVE_BYTES: u64 = 512 << 20;

/// On a small disk the reserve is one part in this many.
const RESERVE_SHARE: u64 = 8;

/// Bytes that deleting and compacting write for each row of the store before any is freed: a
/// tombstone revision, and RocksDB's deletion markers. The default reserve grows by this.
const DELETION_BYTES_PER_ROW: u64 = 64;

/// The file's part of the reserve: one in this many, and at most one segment of the log.
const HELD_SHARE: u64 = 4;
const HELD_BYTES_MAX: u64 = 64 << 20;

/// The file that holds space.
const FILE: &str = "reserve";

/// How much room a disk has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Room {
    /// Less than the reserve.
    Low,
    /// More, but too little for the alarm to disarm itself.
    Between,
    /// About twice the reserve.
    Enough,
}

#[derive(Clone)]
pub(super) struct Disk {
    dir: PathBuf,
    reserve: u64,
    /// Whether the reserve also covers deleting all keys, and how many bytes that takes.
    for_deletions: Option<u64>,
    /// Bytes that the file has.
    held: u64,
    /// Whether the file system can hold space at all.
    holds: bool,
    /// Free bytes at the last look; `None` if they could not be read.
    free: Option<u64>,
}

impl Disk {
    /// The disks of these places, the store's first, each once; `reserve_bytes` as
    /// `--disk-reserve-bytes` has it. One that can't be asked is not watched.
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

    /// Bytes that are free beyond the reserve now; `None` if the disk can't be asked.
    pub(super) fn usable_now(&self) -> Option<u64> {
        Some(free_bytes(&self.dir).ok()?.saturating_sub(self.reserve()))
    }

    /// Whether it has less than [`Room::Enough`] now; `false` if the disk can't be asked.
    pub(super) fn is_nearly_full_now(&self) -> bool {
        self.usable_now().is_some_and(|usable| usable < self.reserve)
    }

    /// At the last look.
    pub(super) fn room(&self) -> Room {
        match self.free {
            // A disk that can't be asked is no reason for an alarm.
            None => Room::Between,
            Some(free) if free < self.reserve() => Room::Low,
            Some(free) if free < self.reserve() + self.reserve => Room::Between,
            Some(_) => Room::Enough,
        }
    }

    /// Notes the number of rows in the store.
    pub(super) fn set_rows(&mut self, rows: u64) {
        self.for_deletions = self.for_deletions.map(|_| rows * DELETION_BYTES_PER_ROW);
    }

    /// Looks how much is free, and gives up or takes back what the file holds.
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
            Ok(()) => warn!(bytes = self.held, "gave up the space that was held for a full disk"),
            Err(error) => warn!(%error, "could not give up the space held for a full disk"),
        }
        self.held = 0;
    }

    fn take(&mut self, bytes: u64) {
        match hold(&self.dir.join(FILE), bytes) {
            Ok(()) => {
                self.held = bytes;
                info!(bytes, "holding space for the day when the disk is full");
            }
            // A file system that can't promise space: the watch alone must do.
            Err(error) => {
                (self.held, self.holds) = (0, false);
                info!(%error, "this file system holds no space for later");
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
        // No disk is this large: nothing is held on it.
        let disks = disks(&[data.path(), log], i64::MAX / 4);
        assert_eq!(disks.iter().map(Disk::dir).collect::<Vec<_>>(), [data.path(), log]);
        assert!(disks.iter().all(|disk| disk.room() == Room::Low));
    }
}
