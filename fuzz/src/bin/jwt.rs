//! The fuzz target `jwt`.
#![no_main]

use libfuzzer_sys::fuzz_target;
use orrery_fuzz::targets::{self, jwt};

fuzz_target!(init: targets::start(jwt::seeds), |input: &[u8]| jwt::run(input));
