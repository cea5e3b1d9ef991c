//! What processes and their disk have used so far, as Linux counts it.

use std::{fs, ops::Sub, os::unix::fs::MetadataExt, path::Path, time::Duration};

use anyhow::Context;
use nix::{
    sys::stat::{major, minor},
    time::clock_getcpuclockid,
    unistd::Pid,
};

/// The unit of a disk's counters, whatever its real sectors are.
const SECTOR_BYTES: f64 = 512.0;

/// Counters of a disk, which include what other processes do to it.
#[derive(Clone, Copy)]
pub(crate) struct Disk {
    pub(crate) written_bytes: f64,
    /// How often it was told to make what it has durable.
    pub(crate) flushes: f64,
}

impl Disk {
    /// # Errors
    /// The path is on no block device, as in a tmpfs, where nothing is durable.
    pub(crate) fn of(path: &Path) -> anyhow::Result<Disk> {
        let device = path.metadata()?.dev();
        let counters = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
        let counters = fs::read_to_string(counters).with_context(|| {
            format!("{} is on no block device: set TMPDIR to a directory that is", path.display())
        })?;
        let field = |number| counters.split_whitespace().nth(number)?.parse::<f64>().ok();
        let (sectors, flushes) = field(6).zip(field(15)).context("Linux 5.5 or later is needed")?;
        Ok(Disk { written_bytes: sectors * SECTOR_BYTES, flushes })
    }
}

impl Sub for Disk {
    type Output = Disk;

    fn sub(self, before: Disk) -> Disk {
        Disk {
            written_bytes: self.written_bytes - before.written_bytes,
            flushes: self.flushes - before.flushes,
        }
    }
}

/// Seconds on a processor, in user space and in the kernel, of all threads of a running process.
pub(crate) fn processor_seconds(pid: u32) -> anyhow::Result<f64> {
    let clock = clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?;
    Ok(Duration::from(clock.now()?).as_secs_f64())
}

/// Bytes of the page cache that a process and its ended children have made dirty: what `iotop`
/// shows. The cache counts in folios, which may be much larger than what the disk is sent.
pub(crate) fn dirtied_bytes(pid: u32) -> anyhow::Result<f64> {
    let counters = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let bytes = counters.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(bytes.context("the kernel does not count what processes write")?.parse()?)
}
