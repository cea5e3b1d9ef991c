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

/// CPU ticks since boot, summed over all cores.
#[derive(Clone, Copy)]
pub(crate) struct CpuTicks {
    busy: f64,
    /// Time this VM was runnable while the hypervisor ran something else.
    steal: f64,
}

impl CpuTicks {
    /// # Errors
    /// Fails if `/proc/stat` cannot be read or parsed.
    pub(crate) fn now() -> anyhow::Result<CpuTicks> {
        CpuTicks::parse(&fs::read_to_string("/proc/stat")?).context("invalid /proc/stat")
    }

    fn parse(stat: &str) -> Option<CpuTicks> {
        let fields = stat.split_whitespace().skip(1).take(8).map(|field| field.parse().ok());
        let fields: [f64; 8] = fields.collect::<Option<Vec<_>>>()?.try_into().ok()?;
        let [user, nice, system, _idle, _iowait, irq, softirq, steal] = fields;
        Some(CpuTicks { busy: user + nice + system + irq + softirq, steal })
    }

    /// Returns steal time since `before` as a fraction of runnable time.
    pub(crate) fn steal_since(self, before: CpuTicks) -> f64 {
        let (busy, steal) = (self.busy - before.busy, self.steal - before.steal);
        steal / (busy + steal).max(1.0)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_is_fraction_of_runnable_time() {
        let before = CpuTicks::parse("cpu  10 0 10 500 5 0 0 7 0 0\ncpu0 1").unwrap();
        let after = CpuTicks::parse("cpu  50 5 20 900 9 1 4 27 0 0\ncpu0 1").unwrap();
        assert_eq!([after.steal_since(before), before.steal_since(before)], [0.25, 0.0]);
        assert!(CpuTicks::parse("cpu 1 2 3").is_none());
    }
}
