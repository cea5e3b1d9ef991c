//! The fuzz target `authority`.
#![no_main]

use libfuzzer_sys::fuzz_target;
use orrery_fuzz::targets::{self, authority};

fuzz_target!(init: targets::start(authority::seeds), |input: &[u8]| authority::run(input));
