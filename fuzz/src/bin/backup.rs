//! The fuzz target `backup`.
#![no_main]

use libfuzzer_sys::fuzz_target;
use orrery_fuzz::targets::{self, backup};

fuzz_target!(init: targets::start(backup::seeds), |input: &[u8]| backup::run(input));
