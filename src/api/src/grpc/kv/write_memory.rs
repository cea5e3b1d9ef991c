//! Checks the memory and time that applying a write takes, before it is proposed. Apply cannot wait
//! or refuse: it builds the response as a whole, and on every member it lists the keys to delete.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};
use tonic::Status;

use super::{
    Kv, large_response,
    read_memory::{ReadKind, ReadMemory},
};
use crate::{grpc::refused, memory::CallMemory};
use orrery_memory::{Refusal, limits};
use orrery_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest,
    request_op::Request,
};
use orrery_requests::{Error, Freshness};
use orrery_state_machine::View;
use orrery_tables::mvcc;
use orrery_types::KeyRange;

/// Up to this many single keys, as for a compare-and-swap, are measured like a point read.
const POINT_READS_MAX: usize = 3;

/// The cost of deleting all keys of a store is at most this many times its size.
const DELETION_FACTOR: usize = 4;

/// The scans of all unapplied writes of this member may take this many milliseconds. Every later
/// write, of any client, waits for them.
const SCAN_MILLIS_MAX: u32 = 100;

/// Time for which a write waits for its part of that.
const SCAN_WAIT_MAX: Duration = Duration::from_secs(5);

static SCAN_MILLIS: Semaphore = Semaphore::const_new(SCAN_MILLIS_MAX as usize);

/// The time that a write's scans take. It must be kept until the write is applied.
pub(super) type ScanTime = Option<SemaphorePermit<'static>>;

/// What a write may return and delete, in either branch.
#[derive(Default)]
pub(super) struct WriteCost {
    reads: Vec<RangeRequest>,
    /// The keys and value sizes of its own puts.
    puts: Vec<(Bytes, usize)>,
    /// Deletions of more than one key.
    deletions: Vec<KeyRange>,
    /// Comparisons of more than one key.
    compares: Vec<Compare>,
}

/// The bytes and the time that a write takes in the current state.
struct Measured {
    response: usize,
    deletion: usize,
    time: Duration,
}

impl WriteCost {
    pub(super) fn of_put(put: &PutRequest) -> WriteCost {
        let mut cost = WriteCost::default();
        cost.add_previous(put.prev_kv, &put.key, &Bytes::new());
        cost
    }

    pub(super) fn of_delete(delete: &DeleteRangeRequest) -> WriteCost {
        let mut cost = WriteCost::default();
        cost.add_delete(delete);
        cost
    }

    pub(super) fn of_txn(txn: &TxnRequest) -> WriteCost {
        let mut cost = WriteCost::default();
        cost.add_txn(txn);
        cost
    }

    fn add_txn(&mut self, txn: &TxnRequest) {
        self.compares.extend(txn.compare.iter().filter(|it| !it.range_end.is_empty()).cloned());
        for request in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
            match request {
                Request::RequestRange(range) if range.count_only => {}
                Request::RequestRange(range) => self.reads.push(range.clone()),
                Request::RequestPut(put) => {
                    self.puts.push((put.key.clone(), put.value.len()));
                    self.add_previous(put.prev_kv, &put.key, &Bytes::new());
                }
                Request::RequestDeleteRange(delete) => self.add_delete(delete),
                Request::RequestTxn(txn) => self.add_txn(txn),
            }
        }
    }

    fn add_delete(&mut self, delete: &DeleteRangeRequest) {
        let DeleteRangeRequest { key, range_end, prev_kv } = delete;
        self.add_previous(*prev_kv, key, range_end);
        if !range_end.is_empty() {
            self.deletions.push(KeyRange::from_wire(key.clone(), range_end.clone()));
        }
    }

    fn add_previous(&mut self, is_read: bool, key: &Bytes, end: &Bytes) {
        let range =
            || RangeRequest { key: key.clone(), range_end: end.clone(), ..Default::default() };
        self.reads.extend(is_read.then(range));
    }

    /// Returns the number of keys that the reads return at most, or `usize::MAX` if one has no limit.
    fn keys_max(&self) -> usize {
        let keys = |read: &RangeRequest| match usize::try_from(read.limit) {
            _ if read.range_end.is_empty() => 1,
            Ok(limit @ 1..) => limit,
            _ => usize::MAX,
        };
        self.reads.iter().map(keys).fold(0, usize::saturating_add)
    }

    /// Returns whether the write works through ranges that it does not return.
    fn has_other_scans(&self) -> bool {
        !self.deletions.is_empty() || !self.compares.is_empty()
    }

    fn read_kind(&self) -> ReadKind {
        let is_short = !self.has_other_scans()
            && self.reads.len() <= POINT_READS_MAX
            && self.reads.iter().all(|read| read.range_end.is_empty());
        // Only reads with a limit are measured in their order.
        ReadKind::of(is_short, self.reads.iter().filter(|read| read.limit > 0))
    }

    /// Stops counting beyond what any call may hold.
    fn measure(&self, state: &View, memory: &mut ReadMemory) -> Result<Measured, mvcc::Error> {
        let (view, start) = (state.keys(), Instant::now());
        let limit = memory.share().account().call_bytes_max() / 2;
        let mut response = 0;
        for read in &self.reads {
            let range = KeyRange::from_wire(read.key.clone(), read.range_end.clone());
            let own = self.puts.iter().filter(|put| range.contains(&put.0));
            response += own.map(|put| put.1).sum::<usize>();
            // An invalid read is rejected when it is applied, if its branch is taken.
            response += view.sort_bytes(read).unwrap_or(0);
            if response > limit {
                break;
            }
            // Without a limit, the order does not change the size.
            let sort_order = if read.limit > 0 { read.sort_order } else { 0 };
            let sort_target = if read.limit > 0 { read.sort_target } else { 0 };
            let read = RangeRequest { sort_order, sort_target, ..read.clone() };
            let mut pages = match large_response::pages(state, &read, memory) {
                Ok(pages) => pages,
                Err(mvcc::Error::Compacted(_) | mvcc::Error::FutureRevision(_)) => continue,
                Err(error) => return Err(error),
            };
            while response <= limit && !pages.is_done() {
                response +=
                    view.next_page(&mut pages)?.iter().map(mvcc::size_in_memory).sum::<usize>();
            }
        }
        let mut deletion = 0;
        for range in &self.deletions {
            deletion +=
                view.deletion_bytes(range, limits::deletion_bytes().saturating_sub(deletion))?;
        }
        // One at a time: a failed comparison would skip those of nested transactions.
        for compare in &self.compares {
            let txn = TxnRequest { compare: vec![compare.clone()], ..TxnRequest::default() };
            view.txn_with(&txn, &mut |_| Ok(RangeResponse::default()))?;
        }
        Ok(Measured { response, deletion, time: start.elapsed() })
    }
}

impl Kv {
    /// Reserves memory for the results of a write and their encoding, and for its deletions.
    pub(super) async fn reserve(
        &self,
        memory: &CallMemory,
        cost: WriteCost,
    ) -> Result<ScanTime, Status> {
        // Assuming the largest values costs less than reading them.
        let largest = cost.keys_max().saturating_mul(2 * self.settings.max_request_bytes);
        if !cost.has_other_scans() && reserve_if_plenty(memory, largest) {
            return Ok(None);
        }
        Box::pin(self.reserve_measured(memory, cost)).await
    }

    async fn reserve_measured(
        &self,
        memory: &CallMemory,
        cost: WriteCost,
    ) -> Result<ScanTime, Status> {
        let view = self.reader.view(Freshness::Any).await?;
        let kind = cost.read_kind();
        if kind != ReadKind::SingleKeys {
            let stored = view.keys().snapshot().store_bytes() as usize;
            let stored = stored + cost.puts.iter().map(|put| put.1).sum::<usize>();
            let copies = 2 * cost.reads.len()
                + cost.compares.len()
                + DELETION_FACTOR * cost.deletions.len().min(1);
            if reserve_if_plenty(memory, stored.saturating_mul(copies)) {
                return Ok(None);
            }
        }
        // Metered like any read, so that a rejected request is charged for its scan.
        let measure = |view: &View, cost: &WriteCost, memory: &mut _| cost.measure(view, memory);
        let measured = self.run_read(memory, kind, (view, cost), measure).await?;
        if measured.deletion > limits::deletion_bytes() {
            let what = "keys in one deletion";
            return Err(refused(Refusal::TooMuch { what, bytes: limits::deletion_bytes() }));
        }
        memory.reserve_at_most(0);
        // The time of a point read is that of a cache miss, which it has just saved apply.
        let time =
            if kind == ReadKind::SingleKeys { None } else { wait_to_scan(measured.time).await? };
        memory.reserve(2 * measured.response + measured.deletion).await.map_err(refused)?;
        Ok(time)
    }
}

/// Waits until apply can take a write whose scans take `time`.
async fn wait_to_scan(time: Duration) -> Result<ScanTime, Error> {
    let millis = u32::try_from(time.as_millis()).unwrap_or(u32::MAX).min(SCAN_MILLIS_MAX);
    if millis == 0 {
        return Ok(None);
    }
    let permit = timeout(SCAN_WAIT_MAX, SCAN_MILLIS.acquire_many(millis)).await;
    permit.map(Result::ok).map_err(|_| Error::TooManyRequests)
}

/// Reserves an estimate that is far too high, if no other call can miss that memory.
fn reserve_if_plenty(memory: &CallMemory, bytes: usize) -> bool {
    bytes == 0
        || memory.share().account().has_plenty_for(bytes) && memory.try_reserve(bytes).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_scans_wait_for_each_other_and_short_ones_do_not() {
        let scan = |micros| wait_to_scan(Duration::from_micros(micros));
        let longest = scan(3_000_000).await.unwrap();
        assert!(scan(900).await.unwrap().is_none());
        assert!(matches!(scan(1000).await, Err(Error::TooManyRequests)));
        drop(longest);
        let _both = (scan(50_000).await.unwrap(), scan(50_000).await.unwrap());
    }
}
