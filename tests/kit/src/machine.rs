//! Host utilities for tests and benchmarks: a lock that serializes heavy tests, and process memory
//! usage.

use std::{
    fs::{self, File},
    io::{self, Write as _},
};

/// Takes the host-wide lock for heavy tests and benchmarks, held until the result is dropped.
///
/// It is a file lock, so it is released if the process dies.
pub fn exclusive() -> File {
    let path = std::env::temp_dir().join("orrery-heavy.lock");
    let file = File::create(&path).expect("failed to create lock file");
    file.lock().expect("failed to take file lock");
    file
}

/// Describes the host, for example "2 cores of an AMD EPYC, 24 GiB, Linux 6.18".
pub fn description() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    // Keep only the CPU family: the words before the first one with a digit.
    let model = field(&read("/proc/cpuinfo"), "model name").unwrap_or_default();
    let words = model.split_whitespace().take_while(|s| !s.contains(|c: char| c.is_ascii_digit()));
    let model = words.collect::<Vec<_>>().join(" ");
    let memory = field(&read("/proc/meminfo"), "MemTotal").unwrap_or_default();
    let kib: f64 = memory.trim_end_matches(" kB").parse().unwrap_or_default();
    let gib = (kib / 1024.0 / 1024.0).ceil();
    let release = read("/proc/sys/kernel/osrelease");
    let release = release.split('.').take(2).collect::<Vec<_>>().join(".");
    let load = read("/proc/loadavg");
    let load = load.split(' ').next().and_then(|s| s.parse::<f64>().ok()).unwrap_or_default();
    // Residual load from the previous benchmark stays below this threshold.
    let busy = if load > cores as f64 + 1.0 { ", **busy with other work**" } else { "" };
    format!("{cores} cores of an {model}, {gib} GiB, Linux {release}{busy}")
}

/// Returns how often to repeat each fault: 3, unless `ORRERY_FAULT_ROUNDS` is set.
pub fn fault_rounds() -> u32 {
    let rounds = std::env::var("ORRERY_FAULT_ROUNDS").ok();
    rounds.map_or(3, |text| text.parse().expect("ORRERY_FAULT_ROUNDS is a number"))
}

/// Prints to stderr, bypassing the test harness's output capture.
pub fn announce(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Reports that the current test, or a part of it, cannot run here. `make test` lists these.
///
/// # Panics
/// Panics if the file in `ORRERY_SKIP_LOG` cannot be written, since the test would pass unnoticed.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let line =
        format!("SKIPPED {}: {}", thread.name().unwrap_or("a test"), reason.replace('\n', " "));
    announce(&line);
    if let Some(path) = std::env::var_os("ORRERY_SKIP_LOG") {
        let mut log = File::options().append(true).open(path).expect("skip log exists");
        // One write, so that concurrent tests do not interleave.
        log.write_all(format!("{line}\n").as_bytes()).expect("skip log is writable");
    }
}

/// Returns the peak RSS of a running process, in bytes.
pub fn peak_resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmHWM:")
}

/// Returns the current RSS of a running process, in bytes.
pub fn resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:")
}

fn status_bytes(pid: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("process is running");
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|rest| rest.split_whitespace().next()).expect("status has the field");
    kib.parse::<u64>().expect("field is a number") * 1024
}
