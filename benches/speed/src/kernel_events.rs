//! Counts context switches and system calls with `perf`. Unlike times, they are steady on a noisy
//! host.

use std::time::Duration;

use anyhow::Context;
use tokio::process::Command;

const SWITCHES: &str = "context-switches";
const CALLS: &str = "raw_syscalls:sys_enter";

/// Totals over all threads of some processes.
pub(crate) struct KernelEvents {
    pub(crate) context_switches: f64,
    pub(crate) system_calls: f64,
}

impl KernelEvents {
    /// Counts for `time`. Counting slows system calls down, so do not measure time meanwhile.
    ///
    /// # Errors
    /// Fails if `perf` is not installed or may not read tracepoints.
    pub(crate) async fn count(
        pids: impl Iterator<Item = u32>,
        time: Duration,
    ) -> anyhow::Result<Self> {
        let pids = pids.map(|pid| pid.to_string()).collect::<Vec<_>>().join(",");
        let output = Command::new("perf")
            .args(["stat", "-x,", "-e", SWITCHES, "-e", CALLS, "-p", &pids])
            .args(["--", "sleep", &time.as_secs_f64().to_string()])
            .kill_on_drop(true)
            .output();
        let output = output.await.context("cannot run perf; install linux-perf")?;
        let report = String::from_utf8_lossy(&output.stderr);
        let count = |event| {
            let line = report.lines().find(|line| line.split(',').nth(2) == Some(event));
            let count = line.and_then(|line| line.split(',').next()?.parse::<f64>().ok());
            count.with_context(|| format!("perf did not count {event}, which needs root: {report}"))
        };
        Ok(KernelEvents { context_switches: count(SWITCHES)?, system_calls: count(CALLS)? })
    }
}
