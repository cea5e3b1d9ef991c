//! Fuzz targets, one module each, with their input format and invariants.
//!
//! A violated invariant panics, which the fuzzer reports as a crash.

pub mod authority;
pub mod backup;
pub mod bbolt;
pub mod certificate;
pub mod etcd_wal;
pub mod frame;
pub mod gateway_json;
pub mod jwt;
pub mod log_damage;
pub mod log_files;
pub mod request;

use crate::{memory, seeds};

/// Initializes a target before its first input.
pub fn start(seeds: fn() -> Vec<Vec<u8>>) {
    memory::lift_on_panic();
    seeds::write_corpus(seeds);
}

/// Cursor over a fuzz input. Yields zeros once the input is exhausted.
pub(crate) struct Script<'a>(pub(crate) &'a [u8]);

impl<'a> Script<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    /// Takes up to `count` bytes.
    pub(crate) fn bytes(&mut self, count: usize) -> &'a [u8] {
        let (first, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        first
    }

    pub(crate) fn number(&mut self) -> usize {
        usize::from(u16::from_le_bytes([self.byte(), self.byte()]))
    }
}
