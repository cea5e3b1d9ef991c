//! Checks the memory that applying a write takes, before it is proposed. Apply cannot wait or
//! refuse: it builds the response as a whole, and on every member it lists the keys to delete.

use bytes::Bytes;
use tonic::Status;

use super::{
    Kv, large_response,
    read_memory::{ReadKind, ReadMemory},
};
use crate::{grpc::refused, memory::CallMemory};
use orrery_memory::{Refusal, limits};
use orrery_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, request_op::Request,
};
use orrery_requests::Freshness;
use orrery_state_machine::View;
use orrery_tables::mvcc;
use orrery_types::KeyRange;

/// Up to this many single keys, as for a compare-and-swap, are measured like a point read.
const POINT_READS_MAX: usize = 3;

/// The cost of deleting all keys of a store is at most this many times its size.
const DELETION_FACTOR: usize = 4;

/// What a write may return and delete, in either branch.
#[derive(Default)]
pub(super) struct WriteCost {
    reads: Vec<RangeRequest>,
    /// The keys and value sizes of its own puts.
    puts: Vec<(Bytes, usize)>,
    /// Deletions of more than one key.
    deletions: Vec<KeyRange>,
}

/// The bytes that a write takes in the current state.
struct Measured {
    response: usize,
    deletion: usize,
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

    /// Returns the number of keys that the reads hold at most. A sort holds the whole range unless
    /// it has a limit, and then little more than that.
    fn keys_max(&self) -> usize {
        let keys = |read: &RangeRequest| match usize::try_from(read.limit) {
            _ if read.range_end.is_empty() => 1,
            Ok(limit @ 1..) => limit,
            _ => usize::MAX,
        };
        self.reads.iter().map(keys).fold(0, usize::saturating_add)
    }

    fn read_kind(&self) -> ReadKind {
        if self.reads.iter().any(|read| read.limit > 0 && large_response::sorts_by_value(read)) {
            ReadKind::SortByValue
        } else if self.deletions.is_empty()
            && self.reads.len() <= POINT_READS_MAX
            && self.reads.iter().all(|read| read.range_end.is_empty())
        {
            ReadKind::SingleKeys
        } else {
            ReadKind::Scan
        }
    }

    /// Stops counting beyond what any call may hold.
    fn measure(&self, state: &View, memory: &mut ReadMemory) -> Result<Measured, mvcc::Error> {
        let view = state.keys();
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
        Ok(Measured { response, deletion })
    }
}

impl Kv {
    /// Reserves memory for the results of a write and their encoding, and for its deletions.
    pub(super) async fn reserve(&self, memory: &CallMemory, cost: WriteCost) -> Result<(), Status> {
        // Assuming the largest values costs less than reading them.
        let largest = cost.keys_max().saturating_mul(2 * self.settings.max_request_bytes);
        if cost.deletions.is_empty() && reserve_if_plenty(memory, largest) {
            return Ok(());
        }
        Box::pin(self.reserve_measured(memory, cost)).await
    }

    async fn reserve_measured(&self, memory: &CallMemory, cost: WriteCost) -> Result<(), Status> {
        let view = self.reader.view(Freshness::Any).await?;
        let kind = cost.read_kind();
        if kind != ReadKind::SingleKeys {
            let stored = view.keys().snapshot().store_bytes() as usize;
            let stored = stored + cost.puts.iter().map(|put| put.1).sum::<usize>();
            let copies = 2 * cost.reads.len() + DELETION_FACTOR * cost.deletions.len().min(1);
            if reserve_if_plenty(memory, stored.saturating_mul(copies)) {
                return Ok(());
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
        memory.reserve(2 * measured.response + measured.deletion).await.map_err(refused)
    }
}

/// Reserves an estimate that is far too high, if no other call can miss that memory.
fn reserve_if_plenty(memory: &CallMemory, bytes: usize) -> bool {
    bytes == 0
        || memory.share().account().has_plenty_for(bytes) && memory.try_reserve(bytes).is_ok()
}
