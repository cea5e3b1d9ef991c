//! CPU and disk usage counters from Linux.

use std::{fs, ops::Sub, os::unix::fs::MetadataExt, path::Path, time::Duration};

use anyhow::Context;
use nix::{
    sys::stat::{major, minor},
    time::clock_getcpuclockid,
    unistd::Pid,
};

/// Unit of block device statistics, regardless of the real sector size.
const SECTOR_BYTES: f64 = 512.0;

/// Block device counters. They include I/O from other processes.
#[derive(Clone, Copy)]
pub(crate) struct DiskStats {
    pub(crate) written_bytes: f64,
    /// Number of flush requests.
    pub(crate) flushes: f64,
}

impl DiskStats {
    /// # Errors
    /// Fails if `path` is not on a block device, e.g. on tmpfs, where nothing is durable.
    pub(crate) fn read(path: &Path) -> anyhow::Result<DiskStats> {
        let device = path.metadata()?.dev();
        let counters = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
        let counters = fs::read_to_string(counters).with_context(|| {
            format!("{} is not on a block device; point TMPDIR to one", path.display())
        })?;
        let field = |i| counters.split_whitespace().nth(i)?.parse::<f64>().ok();
        let (sectors, flushes) = field(6).zip(field(15)).context("Linux 5.5 or later is needed")?;
        Ok(DiskStats { written_bytes: sectors * SECTOR_BYTES, flushes })
    }
}

impl Sub for DiskStats {
    type Output = DiskStats;

    fn sub(self, before: DiskStats) -> DiskStats {
        DiskStats {
            written_bytes: self.written_bytes - before.written_bytes,
            flushes: self.flushes - before.flushes,
        }
    }
}

/// Returns the user plus system CPU time of all threads of a running process.
pub(crate) fn cpu_seconds(pid: u32) -> anyhow::Result<f64> {
    let clock = clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?;
    Ok(Duration::from(clock.now()?).as_secs_f64())
}

/// Returns the page cache bytes dirtied by a process and its reaped children, as shown by `iotop`.
/// Accounting is per folio, so this may far exceed the bytes sent to disk.
pub(crate) fn dirtied_bytes(pid: u32) -> anyhow::Result<f64> {
    let counters = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let bytes = counters.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(bytes.context("kernel has no per-process I/O accounting")?.parse()?)
}
