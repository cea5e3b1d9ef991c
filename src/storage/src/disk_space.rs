//! Disk space queries, and the file sizes derived from the disk size.

use std::{io, path::Path};

use nix::sys::statvfs::{Statvfs, statvfs};

/// The memtable size, from which other sizes are derived. It scales down with the disk, so that
/// in-flight work always fits in the reserve:
///
/// | | units |
/// | --- | --- |
/// | minimum disk size | 128 |
/// | default reserve | 16 |
/// | maximum output of one RocksDB compaction | 12 |
/// | log segment | 2 |
/// | SST file | 1 |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeUnit(u64);

impl SizeUnit {
    /// The unit for disks of 4 GiB or more.
    pub(crate) const MAX: SizeUnit = SizeUnit(32 << 20);

    const MIN_BYTES: u64 = 256 << 10;
    const PER_DISK: u64 = 128;

    /// Returns the unit for the disk of `dir`, or of its nearest existing ancestor.
    pub fn for_dir(dir: &Path) -> SizeUnit {
        let total = dir.ancestors().find_map(|dir| total_bytes(dir).ok());
        total.map_or(SizeUnit::MAX, SizeUnit::for_size)
    }

    /// Returns the unit for a disk size. Some network file systems report 0, treated as large.
    fn for_size(bytes: u64) -> SizeUnit {
        match bytes / SizeUnit::PER_DISK {
            0 => SizeUnit::MAX,
            unit => SizeUnit((unit & !0xFFFF).clamp(SizeUnit::MIN_BYTES, SizeUnit::MAX.0)),
        }
    }

    /// Returns `count` units in bytes.
    pub fn times(self, count: u64) -> u64 {
        self.0 * count
    }

    /// Returns the most that one RocksDB compaction writes before freeing space: 4 level-0 files
    /// plus up to twice the target size of the next level.
    pub fn compaction_bytes(self) -> u64 {
        self.times(12)
    }
}

/// Checks that a large temporary file in `dir` can keep growing without starving the log and the
/// store of space.
///
/// # Errors
/// Fails with [`io::ErrorKind::StorageFull`], or if the file system cannot be queried.
pub fn check_free_space(dir: &Path) -> io::Result<()> {
    let disk = statvfs(dir)?;
    if free(&disk) < SizeUnit::for_size(total(&disk)).times(8) {
        Err(io::ErrorKind::StorageFull.into())
    } else {
        Ok(())
    }
}

/// Returns the free space available to this process.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    Ok(free(&statvfs(dir)?))
}

/// Returns the total size of the file system.
pub fn total_bytes(dir: &Path) -> io::Result<u64> {
    Ok(total(&statvfs(dir)?))
}

/// Returns 1/`parts` of the size of `dir`'s disk, capped at `max_bytes`. Returns `max_bytes` if the
/// size is unknown or reported as 0.
pub fn share_of_disk(dir: &Path, parts: u64, max_bytes: u64) -> u64 {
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
    fn unit_scales_down_below_4_gib() {
        let unit = |mib: u64| SizeUnit::for_size(mib << 20).times(1) >> 10;
        let units = [0, 1, 128, 600, 4096, 1 << 20].map(unit);
        assert_eq!(units, [32768, 256, 1024, 4800, 32768, 32768]);
    }

    #[test]
    fn zero_disk_size_does_not_limit_share() {
        assert_eq!(total_bytes(Path::new("/proc")).unwrap(), 0);
        assert_eq!(share_of_disk(Path::new("/proc"), 4, 1000), 1000);
    }
}
