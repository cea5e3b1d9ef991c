//! The fuzz target `bbolt`.
#![no_main]

use libfuzzer_sys::fuzz_target;
use orrery_fuzz::targets::{self, bbolt};

fuzz_target!(init: targets::start(bbolt::seeds), |input: &[u8]| bbolt::run(input));
