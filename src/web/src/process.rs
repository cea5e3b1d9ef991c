//! The standard Prometheus `process_*` metrics, read from `/proc`.

use std::{collections::HashMap, fs};

use MetricType::{Counter, Gauge};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};

/// `USER_HZ`, the unit of times in `/proc`. Fixed by the kernel ABI on all supported platforms.
const TICKS_PER_SEC: f64 = 100.0;

type Reader = fn() -> Option<f64>;

/// The name, type, reader and help of each metric.
#[rustfmt::skip] // table layout
pub(super) const METRICS: [(&str, MetricType, Reader, &str); 11] = [
    ("process_cpu_seconds", Counter, cpu_secs, "Total user and system CPU time"),
    ("process_network_receive_bytes", Counter, || network_bytes("InOctets"),
        "Total bytes received in the process's network namespace"),
    ("process_network_transmit_bytes", Counter, || network_bytes("OutOctets"),
        "Total bytes sent in the process's network namespace"),
    ("process_resident_memory_bytes", Gauge, || status_bytes("VmRSS"), "Resident memory size"),
    ("process_virtual_memory_bytes", Gauge, || status_bytes("VmSize"), "Virtual memory size"),
    ("process_open_fds", Gauge, open_files, "Number of open file descriptors"),
    ("process_max_fds", Gauge, open_files_max, "Limit on open file descriptors"),
    ("os_fd_used", Gauge, open_files, "Number of open file descriptors"),
    ("os_fd_limit", Gauge, open_files_max, "Limit on open file descriptors"),
    ("process_virtual_memory_max_bytes", Gauge, memory_max, "Limit on virtual memory"),
    ("process_start_time_seconds", Gauge, start_secs, "Unix time at which the process started"),
];

/// Reads `/proc/self` at each scrape. Values that cannot be read are omitted.
#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> std::fmt::Result {
        for (name, kind, read, help) in METRICS {
            let Some(value) = read() else { continue };
            let encoder = encoder.encode_descriptor(name, help, None, kind)?;
            if matches!(kind, Counter) {
                ConstCounter::new(value).encode(encoder)?;
            } else {
                ConstGauge::new(value).encode(encoder)?;
            }
        }
        Ok(())
    }
}

/// Returns a field of `/proc/self/stat` by its number in proc(5).
fn stat(number: usize) -> Option<f64> {
    let text = fs::read_to_string("/proc/self/stat").ok()?;
    // Field 2 is the executable name in parentheses, which may contain any character.
    let (_, after_name) = text.rsplit_once(')')?;
    after_name.split_whitespace().nth(number - 3)?.parse().ok()
}

fn cpu_secs() -> Option<f64> {
    Some((stat(14)? + stat(15)?) / TICKS_PER_SEC)
}

fn start_secs() -> Option<f64> {
    let system = fs::read_to_string("/proc/stat").ok()?;
    let boot = system.lines().find_map(|line| line.strip_prefix("btime "))?;
    Some(boot.trim().parse::<f64>().ok()? + stat(22)? / TICKS_PER_SEC)
}

fn status_bytes(name: &str) -> Option<f64> {
    let text = fs::read_to_string("/proc/self/status").ok()?;
    let lines: HashMap<&str, &str> = text.lines().filter_map(|l| l.split_once(':')).collect();
    let kibibytes: f64 = lines.get(name)?.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes * 1024.0)
}

#[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
fn open_files() -> Option<f64> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count() as f64)
}

pub(super) fn open_files_max() -> Option<f64> {
    limit("Max open files")
}

fn memory_max() -> Option<f64> {
    limit("Max address space")
}

fn limit(name: &str) -> Option<f64> {
    let text = fs::read_to_string("/proc/self/limits").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    match line.split_whitespace().next()? {
        "unlimited" => Some(2f64.powi(64)),
        number => number.parse().ok(),
    }
}

/// Returns the traffic of the whole network namespace, as other exporters do.
fn network_bytes(field: &str) -> Option<f64> {
    let text = fs::read_to_string("/proc/self/net/netstat").ok()?;
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let (names, values) = (lines.next()?, lines.next()?);
    let pos = names.split(' ').position(|name| name == field)?;
    values.split(' ').nth(pos)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_plausible_values() {
        assert!(cpu_secs().unwrap() < 1e6);
        assert!(status_bytes("VmRSS").unwrap() > 1e5);
        assert!(status_bytes("VmSize").unwrap() >= status_bytes("VmRSS").unwrap());
        assert!(open_files().unwrap() >= 3.0);
        assert!(open_files_max().unwrap() >= open_files().unwrap());
        assert!(memory_max().unwrap() >= status_bytes("VmSize").unwrap());
        assert!(network_bytes("InOctets").is_some_and(|bytes| bytes >= 0.0));
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        assert!((0.0..86_400.0).contains(&(now.as_secs_f64() - start_secs().unwrap())));
    }
}
