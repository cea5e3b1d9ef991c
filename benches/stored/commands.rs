//! Builds Raft log entries and preloaded stores for the microbenchmarks.

use bytes::Bytes;
use orrery_proto::{
    command::{Command, command::Operation},
    etcdserverpb::PutRequest,
};
use orrery_state_machine::{ApplyResult, Entry, Payload, StateMachine};
use orrery_storage::Storage;
use orrery_types::LogId;

pub(crate) const VALUE_BYTES: usize = 256;

/// A state machine and its next log index.
pub(crate) struct Store {
    pub(crate) state: StateMachine,
    next_index: u64,
}

impl Store {
    pub(crate) fn new(state: StateMachine) -> Store {
        Store { state, next_index: 1 }
    }

    /// Wraps each operation in the next log entry.
    pub(crate) fn entries(&mut self, operations: impl Iterator<Item = Operation>) -> Vec<Entry> {
        let entries = operations.map(|operation| {
            let id = LogId { term: 1, node: 1, index: self.next_index };
            self.next_index += 1;
            let command = Command { operation: Some(operation), ..Command::default() };
            Entry { id, payload: Payload::Command(command) }
        });
        entries.collect()
    }

    pub(crate) fn apply(&mut self, entries: Vec<Entry>) -> Vec<ApplyResult> {
        self.state.apply(entries).unwrap()
    }

    /// Puts the given keys in batches of 1,000.
    pub(crate) fn fill(&mut self, keys: impl Iterator<Item = u64>) {
        let keys: Vec<u64> = keys.collect();
        for keys in keys.chunks(1000) {
            let entries = self.entries(keys.iter().map(|key| put(*key)));
            self.apply(entries);
        }
    }

    /// Writes `0..keys` to one SST file, then overwrites every fifth key across two newer files and
    /// the memtable.
    pub(crate) fn fill_layers(&mut self, storage: &Storage, keys: u64) {
        self.fill(0..keys);
        storage.flush().unwrap();
        let every_fifteenth = |part| (0..keys).filter(move |key| scatter(*key) % 15 == part);
        self.fill(every_fifteenth(0));
        storage.flush().unwrap();
        self.fill(every_fifteenth(1));
        storage.flush().unwrap();
        self.fill(every_fifteenth(2));
    }
}

pub(crate) fn put(key: u64) -> Operation {
    Operation::Put(put_request(key))
}

pub(crate) fn put_request(key: u64) -> PutRequest {
    PutRequest { key: key_name(key), value: value(key), ..PutRequest::default() }
}

/// Returns a Kubernetes-style key with a long common prefix.
pub(crate) fn key_name(key: u64) -> Bytes {
    format!("/registry/pods/default/pod-{key:012}").into()
}

/// Returns an incompressible value.
fn value(key: u64) -> Bytes {
    let mut seed = key;
    let words = (0..VALUE_BYTES / 8).flat_map(|_| {
        seed = scatter(seed + 1);
        seed.to_le_bytes()
    });
    words.collect::<Vec<u8>>().into()
}

/// Deterministic pseudo-random permutation (splitmix64).
pub(crate) fn scatter(n: u64) -> u64 {
    let mixed = n.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}
