//! The fuzz target `gateway_json`.
#![no_main]

use libfuzzer_sys::fuzz_target;
use orrery_fuzz::targets::{self, gateway_json};

fuzz_target!(init: targets::start(gateway_json::seeds), |input: &[u8]| gateway_json::run(input));
