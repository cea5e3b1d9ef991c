//! Checks the memory and time that applying a write takes, before it is proposed. Apply cannot wait
//! or refuse: it builds the response as a whole, and on every member it lists the keys to delete.

use std::time::Duration;

use bytes::Bytes;
use tonic::Status;

use super::{
    Kv, large_response,
    read_memory::{ReadKind, ReadMemory},
    scan_time::ScanTime,
};
use crate::{grpc::refused, memory::CallMemory};
use orrery_memory::{Refusal, limits};
use orrery_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest,
    request_op::Request,
};
use orrery_requests::{Error, Freshness, run_time};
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
    /// Comparisons of more than one key.
    compares: Vec<Compare>,
    /// Counts of more than one key.
    counts: Vec<RangeRequest>,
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
                Request::RequestRange(range) if range.count_only => {
                    self.counts.extend((!range.range_end.is_empty()).then(|| range.clone()));
                }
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

    /// Returns whether the write works through a range of keys. A limit does not shorten that,
    /// since the response counts them all.
    fn has_scans(&self) -> bool {
        !(self.deletions.is_empty() && self.compares.is_empty() && self.counts.is_empty())
            || self.reads.iter().any(|read| !read.range_end.is_empty())
    }

    fn read_kind(&self) -> ReadKind {
        let is_short = !self.has_scans() && self.reads.len() <= POINT_READS_MAX;
        // Only reads with a limit are measured in their order.
        ReadKind::of(is_short, self.reads.iter().filter(|read| read.limit > 0))
    }

    /// Stops counting beyond what any call may hold.
    fn measure(&self, state: &View, memory: &mut ReadMemory) -> Result<Measured, mvcc::Error> {
        let (view, start) = (state.keys(), run_time());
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
        for count in &self.counts {
            match view.range(count) {
                Ok(_) | Err(mvcc::Error::Compacted(_) | mvcc::Error::FutureRevision(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Measured { response, deletion, time: run_time().saturating_sub(start) })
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
        let largest = cost.reads.len().saturating_mul(2 * self.settings.max_request_bytes);
        if !cost.has_scans() && reserve_if_plenty(memory, largest) {
            return Ok(ScanTime::default());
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
                + cost.counts.len()
                + DELETION_FACTOR * cost.deletions.len().min(1);
            let bytes = stored.saturating_mul(copies);
            if let Some(time) = ScanTime::try_for_bytes(bytes)
                && reserve_if_plenty(memory, bytes)
            {
                return Ok(time);
            }
        }
        let view = View::new(view.keys().snapshot().share_uncached()).map_err(Error::from)?;
        // Metered like any read, so that a rejected request is charged for its scan.
        let measure = |view: &View, cost: &WriteCost, memory: &mut _| cost.measure(view, memory);
        let measured = self.run_read(memory, kind, (view, cost), measure).await?;
        if measured.deletion > limits::deletion_bytes() {
            let what = "keys in one deletion";
            return Err(refused(Refusal::TooMuch { what, bytes: limits::deletion_bytes() }));
        }
        memory.reserve_at_most(0);
        // The time of a point read is that of a cache miss, which it has just saved apply.
        let time = if kind == ReadKind::SingleKeys { Duration::ZERO } else { measured.time };
        let time = ScanTime::wait_for(time).await?;
        memory.reserve(2 * measured.response + measured.deletion).await.map_err(refused)?;
        Ok(time)
    }
}

/// Reserves an estimate that is far too high, if no other call can miss that memory.
fn reserve_if_plenty(memory: &CallMemory, bytes: usize) -> bool {
    bytes == 0
        || memory.share().account().has_plenty_for(bytes) && memory.try_reserve(bytes).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::etcdserverpb::RequestOp;

    #[test]
    fn counts_and_limited_reads_of_a_range_are_scans() {
        let has_scans = |(range_end, count_only): (&'static str, bool)| {
            let (key, range_end) = ("a".into(), range_end.into());
            let read = RangeRequest { key, range_end, count_only, limit: 1, ..Default::default() };
            let success = vec![RequestOp { request: Some(Request::RequestRange(read)) }];
            WriteCost::of_txn(&TxnRequest { success, ..Default::default() }).has_scans()
        };
        let reads = [("", false), ("", true), ("z", false), ("z", true)];
        assert_eq!(reads.map(has_scans), [false, false, true, true]);
    }
}
