//! Applies small batches on a runtime worker. Waking the apply thread, and the runtime again
//! afterwards, adds context switches to every write.
//!
//! The worker's other tasks, which may include heartbeats, wait meanwhile. A batch therefore
//! qualifies only if its work is bounded and RocksDB is not throttling writes. Delays that cannot
//! be predicted, such as a slow disk read or many watchers of one key, send the following batches
//! to the apply thread.

use std::{
    io,
    sync::{Mutex, Weak},
    time::Duration,
};

use tokio::time::Instant;

use super::Applier;
use orrery_proto::{
    command::{Command, command::Operation},
    etcdserverpb::{RequestOp, request_op::Request},
};
use orrery_state_machine::{Entry, Payload};

/// Maximum keys that a batch reads or writes.
const KEYS_MAX: usize = 24;

/// Maximum command bytes of a batch.
const BYTES_MAX: usize = 64 << 10;

/// A batch that takes longer suspends inline apply.
const SLOW: Duration = Duration::from_millis(5);

/// The suspension lasts this many times as long, so slow batches block a worker for at most 2% of
/// the time.
const SUSPENSION_FACTOR: u32 = 50;

/// Access to the applier from outside the apply thread, which owns it.
#[derive(Clone)]
pub(super) struct InlineApplier {
    applier: Weak<Mutex<Applier>>,
    suspended_until: Option<Instant>,
}

impl InlineApplier {
    pub(super) fn new(applier: Weak<Mutex<Applier>>) -> InlineApplier {
        InlineApplier { applier, suspended_until: None }
    }

    /// Applies and removes all `entries`, whose commands have `bytes`, or else leaves them all. The
    /// caller must have awaited its earlier batches.
    ///
    /// # Errors
    /// Fails if applying fails, which is fatal.
    pub(super) fn try_apply(&mut self, entries: &mut Vec<Entry>, bytes: usize) -> io::Result<()> {
        let start = Instant::now();
        if bytes <= BYTES_MAX
            && self.suspended_until.is_none_or(|until| until <= start)
            && is_small(entries)
            && let Some(applier) = self.applier.upgrade()
            && let Ok(mut applier) = applier.try_lock()
            && !applier.storage.may_stall_writes()
            && !super::simulates_stall(entries)
        {
            fail::fail_point!("inline-apply-reordered", |_| {
                if let [first, .., last] = entries.as_mut_slice() {
                    std::mem::swap(&mut first.payload, &mut last.payload);
                }
                applier.apply(std::mem::take(entries))
            });
            applier.apply(std::mem::take(entries))?;
            let took = start.elapsed();
            self.suspended_until = (took > SLOW).then(|| start + took * SUSPENSION_FACTOR);
        }
        Ok(())
    }
}

fn is_small(entries: &[Entry]) -> bool {
    entries.len() <= KEYS_MAX
        && entries.iter().map(key_count).sum::<Option<usize>>().is_some_and(|n| n <= KEYS_MAX)
}

/// Returns how many keys an entry accesses at most, or `None` if that depends on the store.
fn key_count(entry: &Entry) -> Option<usize> {
    let Payload::Command(Command { operation: Some(operation), .. }) = &entry.payload else {
        return None;
    };
    match operation {
        Operation::ClosedTimestamp(_) => Some(0),
        Operation::Put(_) | Operation::LeaseGrant(_) => Some(1),
        Operation::DeleteRange(delete) => delete.range_end.is_empty().then_some(1),
        Operation::Txn(txn) => {
            let is_bounded = txn.compare.iter().all(|compare| compare.range_end.is_empty())
                && txn.success.iter().chain(&txn.failure).all(has_one_key);
            is_bounded.then(|| txn.compare.len() + txn.success.len().max(txn.failure.len()))
        }
        _ => None,
    }
}

fn has_one_key(operation: &RequestOp) -> bool {
    match &operation.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestRange(range)) => range.range_end.is_empty(),
        Some(Request::RequestDeleteRange(delete)) => delete.range_end.is_empty(),
        Some(Request::RequestTxn(_)) | None => false,
    }
}
