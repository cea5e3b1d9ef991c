//! The space on a disk, and the sizes of files that follow from it.

use std::{fs::File, io, path::Path};

use nix::sys::statvfs::{Statvfs, fstatvfs, statvfs};

/// The size of a memtable, from which the other sizes are derived. It shrinks with the disk, so
/// that the work under way always fits into the reserve:
///
/// | | units |
/// | --- | --- |
/// | the disk, at least | 128 |
/// | the default reserve | 16 |
/// | the output of one RocksDB compaction, at most | 12 |
/// | a log segment | 2 |
/// | a file of the store | 1 |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unit(u64);

impl Unit {
    /// For disks from 4 GiB on.
    pub(crate) const LARGEST: Unit = Unit(32 << 20);

    const SMALLEST_BYTES: u64 = 256 << 10;
    const PER_DISK: u64 = 128;

    /// For the disk of a directory, or of its nearest ancestor if it does not exist yet.
    pub(crate) fn of(dir: &Path) -> Unit {
        let total = dir.ancestors().find_map(|dir| total_bytes(dir).ok());
        total.map_or(Unit::LARGEST, Unit::of_total)
    }

    /// Some network file systems report a size of 0.
    fn of_total(bytes: u64) -> Unit {
        match bytes / Unit::PER_DISK {
            0 => Unit::LARGEST,
            unit => Unit((unit & !0xFFFF).clamp(Unit::SMALLEST_BYTES, Unit::LARGEST.0)),
        }
    }

    /// So many units, in bytes.
    pub(crate) fn times(self, count: u64) -> u64 {
        self.0 * count
    }

    /// Bytes that one RocksDB compaction may write before it frees any: four files of level 0, and
    /// up to twice the target size of the level below.
    pub(crate) fn compaction_bytes(self) -> u64 {
        self.times(12)
    }
}

/// Whether more may be written to a large temporary file, which must leave room for the log and the
/// store.
///
/// # Errors
/// [`io::ErrorKind::StorageFull`], or the disk can't be asked.
pub(crate) fn check_room(file: &File) -> io::Result<()> {
    let disk = fstatvfs(file)?;
    match free(&disk) < Unit::of_total(total(&disk)).times(8) {
        true => Err(io::ErrorKind::StorageFull.into()),
        false => Ok(()),
    }
}

/// Bytes that this process may still write.
pub(crate) fn free_bytes(dir: &Path) -> io::Result<u64> {
    Ok(free(&statvfs(dir)?))
}

/// Bytes that a disk has, free or not.
pub(crate) fn total_bytes(dir: &Path) -> io::Result<u64> {
    Ok(total(&statvfs(dir)?))
}

/// One part in `parts` of the disk of a directory, in bytes, and at most `max_bytes`, which is also
/// the result if the size is unknown or reported as 0.
pub(crate) fn share_of_disk(dir: &Path, parts: u64, max_bytes: u64) -> u64 {
    let total = total_bytes(dir).ok().filter(|bytes| *bytes > 0);
    total.map_or(max_bytes, |total| max_bytes.min(total / parts))
}

fn free(disk: &Statvfs) -> u64 {
    disk.blocks_available().saturating_mul(disk.fragment_size())
}

fn total(disk: &Statvfs) -> u64 {
    disk.blocks().saturating_mul(disk.fragment_size())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_shrinks_with_disks_below_four_gibibytes() {
        let unit = |mebibytes: u64| Unit::of_total(mebibytes << 20).times(1) >> 10;
        assert_eq!(
            [0, 1, 128, 600, 4096, 1 << 20].map(unit),
            [32768, 256, 1024, 4800, 32768, 32768]
        );
    }

    #[test]
    fn a_disk_that_reports_no_size_does_not_limit_a_share() {
        assert_eq!(total_bytes(Path::new("/proc")).unwrap(), 0);
        assert_eq!(share_of_disk(Path::new("/proc"), 4, 1000), 1000);
    }
}
