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
pub(crate) struct Disk {
    pub(crate) written_bytes: f64,
    /// Number of flush requests.
    pub(crate) flushes: f64,
}

impl Disk {
    /// # Errors
    /// Fails if `path` is not on a block device, e.g. on tmpfs, where nothing is durable.
    pub(crate) fn of(path: &Path) -> anyhow::Result<Disk> {
        let device = path.metadata()?.dev();
        let counters = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
        let counters = fs::read_to_string(counters).with_context(|| {
            format!("{} is not on a block device; point TMPDIR to one", path.display())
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

/// CPU ticks since boot, summed over all cores.
#[derive(Clone, Copy)]
pub(crate) struct Ticks {
    worked: f64,
    /// Time this VM was runnable while the hypervisor ran something else.
    stolen: f64,
}

impl Ticks {
    /// # Errors
    /// Fails if `/proc/stat` cannot be read or parsed.
    pub(crate) fn now() -> anyhow::Result<Ticks> {
        Ticks::parse(&fs::read_to_string("/proc/stat")?).context("invalid /proc/stat")
    }

    fn parse(stat: &str) -> Option<Ticks> {
        let fields = stat.split_whitespace().skip(1).take(8).map(|field| field.parse().ok());
        let fields: [f64; 8] = fields.collect::<Option<Vec<_>>>()?.try_into().ok()?;
        let [user, nice, system, _idle, _waiting, hard, soft, stolen] = fields;
        Some(Ticks { worked: user + nice + system + hard + soft, stolen })
    }

    /// Returns steal time since `before` as a fraction of runnable time.
    pub(crate) fn stolen_since(self, before: Ticks) -> f64 {
        let (worked, stolen) = (self.worked - before.worked, self.stolen - before.stolen);
        stolen / (worked + stolen).max(1.0)
    }
}

/// Returns the user plus system CPU time of all threads of a running process.
pub(crate) fn processor_seconds(pid: u32) -> anyhow::Result<f64> {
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
    fn stolen_time_is_a_part_of_the_time_that_was_wanted() {
        let before = Ticks::parse("cpu  10 0 10 500 5 0 0 7 0 0\ncpu0 1").unwrap();
        let after = Ticks::parse("cpu  50 5 20 900 9 1 4 27 0 0\ncpu0 1").unwrap();
        assert_eq!([after.stolen_since(before), before.stolen_since(before)], [0.25, 0.0]);
        assert!(Ticks::parse("cpu 1 2 3").is_none());
    }
}
