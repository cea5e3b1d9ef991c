//! The machine that tests and benchmarks run on: one heavy thing at a time, and what processes use.

use std::{
    fs::{self, File},
    io::{self, Write as _},
};

/// Waits until nothing else on this machine loads or measures, and keeps it so until dropped.
///
/// The lock is the file's, so a process that dies gives it back.
pub fn exclusive() -> File {
    let path = std::env::temp_dir().join("orrery-heavy.lock");
    let file = File::create(&path).expect("the temporary directory takes files");
    file.lock().expect("a lock file can be locked");
    file
}

/// "2 cores of an AMD EPYC, 24 GiB, Linux 6.18".
pub fn description() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    // Its family: the first words, up to one with a number.
    let model = field(&read("/proc/cpuinfo"), "model name").unwrap_or_default();
    let words =
        model.split_whitespace().take_while(|it| !it.contains(|c: char| c.is_ascii_digit()));
    let model = words.collect::<Vec<_>>().join(" ");
    let memory = field(&read("/proc/meminfo"), "MemTotal").unwrap_or_default();
    let kib: f64 = memory.trim_end_matches(" kB").parse().unwrap_or_default();
    let gib = (kib / 1024.0 / 1024.0).ceil();
    let release = read("/proc/sys/kernel/osrelease");
    let release = release.split('.').take(2).collect::<Vec<_>>().join(".");
    let load = read("/proc/loadavg");
    let load = load.split(' ').next().and_then(|it| it.parse::<f64>().ok()).unwrap_or_default();
    // What the row before has left of itself is less.
    let busy = if load > cores as f64 + 1.0 { ", **busy with other work**" } else { "" };
    format!("{cores} cores of an {model}, {gib} GiB, Linux {release}{busy}")
}

/// How often a fault is repeated: few in CI, more by command.
pub fn fault_rounds() -> u32 {
    let rounds = std::env::var("ORRERY_FAULT_ROUNDS").ok();
    rounds.map_or(3, |text| text.parse().expect("ORRERY_FAULT_ROUNDS is a number"))
}

/// Says something that must be seen, although a passing test's output is captured.
pub fn announce(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// The most memory in bytes that a running process has ever held.
pub fn peak_resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmHWM:")
}

/// The memory in bytes that a running process holds now.
pub fn resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:")
}

fn status_bytes(pid: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|rest| rest.split_whitespace().next()).expect("status has the field");
    kib.parse::<u64>().expect("it is a number") * 1024
}
