//! History of client operations, in the order clients observed them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::{Event, event::EventType},
};
use orrery_requests::Freshness;
use orrery_state_machine::Reply;

/// A point in a run: a global sequence number and the simulated time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Timestamp {
    pub seq: u64,
    pub ms: u64,
}

#[derive(Debug)]
pub(crate) struct Write {
    pub operation: Operation,
    pub invoked: Timestamp,
    pub completed: Timestamp,
    pub outcome: Outcome,
}

#[derive(Debug)]
pub(crate) enum Outcome {
    /// Acknowledged, with the resulting revision.
    Ok(Reply, i64),
    /// Definitely did not take effect.
    Fail,
    /// May or may not have taken effect.
    Unknown,
}

/// A successful read.
#[derive(Debug)]
pub(crate) struct Read {
    pub request: RangeRequest,
    pub freshness: Freshness,
    /// Index of the machine that served the read.
    pub member: usize,
    pub invoked: Timestamp,
    pub completed: Timestamp,
    pub response: RangeResponse,
    pub revision: i64,
}

/// State of one watcher across reconnects.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub name: &'static str,
    pub key: &'static str,
    pub range_end: &'static str,
    pub events: Vec<(Timestamp, Event)>,
    /// Half-open revision ranges skipped because of compaction.
    pub gaps: Vec<(i64, i64)>,
    /// Next expected revision.
    pub next: i64,
    pub resumed: u64,
}

impl Watcher {
    /// Returns the number of lease expiries observed.
    pub(crate) fn expiries(&self) -> usize {
        let is_expiry = |event: &Event| {
            let key = &event.kv.as_ref().expect("events have a key").key;
            event.r#type == EventType::Delete as i32 && key.starts_with(b"lease/")
        };
        self.events.iter().filter(|(_, event)| is_expiry(event)).count()
    }
}

/// A lease as observed by its owner.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lease {
    pub ttl_ms: u64,
    /// Send time of each acknowledged grant or renewal.
    pub renewed: Vec<u64>,
    /// Completion time of the last renewal attempt, successful or not.
    pub last_attempt: u64,
    /// Time at which the lease was first reported missing.
    pub expired_at: Option<u64>,
}

#[derive(Default)]
pub(crate) struct HistoryData {
    pub writes: Vec<Write>,
    pub reads: Vec<Read>,
    pub watchers: Vec<Watcher>,
    pub leases: BTreeMap<i64, Lease>,
    /// Number of calls cancelled in flight.
    pub cancelled: u64,
    /// Number of calls that a degraded member redirected.
    pub redirected: u64,
    /// Textual trace, for debugging and for comparing replays.
    pub trace: Vec<String>,
}

/// Shared handle to the history of a run. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct History {
    data: Arc<Mutex<HistoryData>>,
    seq: Arc<AtomicU64>,
    ms: Arc<AtomicU64>,
}

impl History {
    pub(crate) fn now(&self) -> Timestamp {
        Timestamp { seq: self.seq.fetch_add(1, Ordering::Relaxed), ms: self.ms() }
    }

    pub(crate) fn ms(&self) -> u64 {
        self.ms.load(Ordering::Relaxed)
    }

    pub(crate) fn set_ms(&self, ms: u64) {
        self.ms.store(ms, Ordering::Relaxed);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, HistoryData> {
        self.data.lock().unwrap()
    }

    pub(crate) fn trace(&self, message: impl FnOnce() -> String) {
        let line = format!("{:>6} {}", self.ms(), message());
        self.lock().trace.push(line);
    }
}
