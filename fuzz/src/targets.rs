//! One module for each target: what it does with an input, and what must hold then.
//!
//! A broken expectation is a panic, which the engine takes for a finding.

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

/// What a target does before its first input.
pub fn start(seeds: fn() -> Vec<Vec<u8>>) {
    memory::lift_on_panic();
    seeds::provide(seeds);
}

/// Takes settings off the front of an input; zeros when there are no more.
pub(crate) struct Script<'a>(pub(crate) &'a [u8]);

impl<'a> Script<'a> {
    pub(crate) fn is_over(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    /// This many bytes, or all that are left.
    pub(crate) fn bytes(&mut self, count: usize) -> &'a [u8] {
        let (first, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        first
    }

    pub(crate) fn number(&mut self) -> usize {
        usize::from(u16::from_le_bytes([self.byte(), self.byte()]))
    }
}
