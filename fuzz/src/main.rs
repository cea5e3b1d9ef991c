//! Runs the fuzz target that `ORRERY_FUZZ_TARGET` names. All share one binary, to link only once.
#![no_main]

mod memory;
mod seeds;
mod targets;

use std::{env, sync::LazyLock};

/// A target's name, its initial inputs, and the function that checks one input.
type Target = (&'static str, fn() -> Vec<Vec<u8>>, fn(&[u8]));

const TARGETS: &[Target] = &[
    ("authority", targets::authority::seeds, targets::authority::run),
    ("backup", targets::backup::seeds, targets::backup::run),
    ("bbolt", targets::bbolt::seeds, targets::bbolt::run),
    ("certificate", seeds::certificate, targets::certificate::run),
    ("etcd_wal", targets::etcd_wal::seeds, targets::etcd_wal::run),
    ("frame", seeds::frame, targets::frame::run),
    ("gateway_json", targets::gateway_json::seeds, targets::gateway_json::run),
    ("jwt", targets::jwt::seeds, targets::jwt::run),
    ("log_damage", seeds::log_damage, targets::log_damage::run),
    ("log_files", seeds::log_files, targets::log_files::run),
    ("request", seeds::request, targets::request::run),
];

static SELECTED: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("ORRERY_FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.0 == name).expect("ORRERY_FUZZ_TARGET names a target")
});

libfuzzer_sys::fuzz_target!(init: targets::start(SELECTED.1), |input: &[u8]| SELECTED.2(input));

// Without valid checksums, most mutations of these inputs would be rejected at once.
libfuzzer_sys::fuzz_mutator!(|input: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let size = libfuzzer_sys::fuzzer_mutate(input, size, max_size);
    match SELECTED.0 {
        "frame" => targets::frame::fix_up(&mut input[..size], seed),
        "log_files" => targets::log_files::fix_up(&mut input[..size], seed),
        _ => {}
    }
    size
});
