//! The fuzz target `etcd_wal`.
#![no_main]

use libfuzzer_sys::fuzz_target;
use orrery_fuzz::targets::{self, etcd_wal};

fuzz_target!(init: targets::start(etcd_wal::seeds), |input: &[u8]| etcd_wal::run(input));
