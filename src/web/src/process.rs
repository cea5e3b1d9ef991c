//! The standard Prometheus `process_*` metrics, read from `/proc`.

use std::sync::LazyLock;

use MetricType::{Counter, Gauge};
use procfs::process::{LimitValue, Limits, Process, Stat};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};

type Reader = fn() -> Option<f64>;

/// The name, type, reader and help of each metric.
#[rustfmt::skip] // table layout
pub(super) const METRICS: [(&str, MetricType, Reader, &str); 11] = [
    ("process_cpu_seconds", Counter, cpu_secs, "Total user and system CPU time"),
    ("process_network_receive_bytes", Counter, || network_bytes("InOctets"),
        "Total bytes received in the process's network namespace"),
    ("process_network_transmit_bytes", Counter, || network_bytes("OutOctets"),
        "Total bytes sent in the process's network namespace"),
    ("process_resident_memory_bytes", Gauge, resident_bytes, "Resident memory size"),
    ("process_virtual_memory_bytes", Gauge, virtual_bytes, "Virtual memory size"),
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

fn stat() -> Option<Stat> {
    Process::myself().and_then(|process| process.stat()).ok()
}

fn seconds(ticks: u64) -> f64 {
    ticks as f64 / procfs::ticks_per_second() as f64
}

fn cpu_secs() -> Option<f64> {
    stat().map(|stat| seconds(stat.utime + stat.stime))
}

fn start_secs() -> Option<f64> {
    // Read once: the boot time follows steps of the clock, and a change would look like a restart.
    static BOOT: LazyLock<Option<u64>> = LazyLock::new(|| procfs::boot_time_secs().ok());
    Some((*BOOT)? as f64 + seconds(stat()?.starttime))
}

fn resident_bytes() -> Option<f64> {
    Some((stat()?.rss * procfs::page_size()) as f64)
}

fn virtual_bytes() -> Option<f64> {
    Some(stat()?.vsize as f64)
}

fn open_files() -> Option<f64> {
    Some(Process::myself().ok()?.fd_count().ok()? as f64)
}

pub(super) fn open_files_max() -> Option<f64> {
    limit(|limits| limits.max_open_files.soft_limit)
}

fn memory_max() -> Option<f64> {
    limit(|limits| limits.max_address_space.soft_limit)
}

fn limit(select: fn(Limits) -> LimitValue) -> Option<f64> {
    match select(Process::myself().ok()?.limits().ok()?) {
        LimitValue::Unlimited => Some(2f64.powi(64)),
        LimitValue::Value(limit) => Some(limit as f64),
    }
}

/// Returns the traffic of the whole network namespace, as other exporters do. `procfs` does not
/// parse this file.
fn network_bytes(field: &str) -> Option<f64> {
    let text = std::fs::read_to_string("/proc/self/net/netstat").ok()?;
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
        assert!(resident_bytes().unwrap() > 1e5);
        assert!(virtual_bytes().unwrap() >= resident_bytes().unwrap());
        assert!(open_files().unwrap() >= 3.0);
        assert!(open_files_max().unwrap() >= open_files().unwrap());
        assert!(memory_max().unwrap() >= virtual_bytes().unwrap());
        assert!(network_bytes("InOctets").is_some_and(|bytes| bytes >= 0.0));
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        assert!((0.0..86_400.0).contains(&(now.as_secs_f64() - start_secs().unwrap())));
    }
}
