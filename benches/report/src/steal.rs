//! The CPU time that a hypervisor has withheld from this machine.

use std::fs;

use anyhow::Context;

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
