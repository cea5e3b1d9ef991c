//! Reserves memory for the response of a write, which the applier builds as a whole.

use bytes::Bytes;
use tonic::Status;

use super::Kv;
use crate::grpc::offload::offload;
use orrery_memory::Reservation;
use orrery_proto::etcdserverpb::{
    DeleteRangeRequest, RangeRequest, TxnRequest, request_op::Request,
};
use orrery_requests::Freshness;
use orrery_tables::mvcc;
use orrery_types::KeyRange;

/// A response of at most this many keys, as for a compare-and-swap or a lock, needs no reservation.
const SMALL_KEYS: usize = 3;

/// Nor does one of at most 1/N of the largest.
const SMALL_DIVISOR: usize = 64;

/// What a write may return, in either branch.
#[derive(Default)]
pub(super) struct Reads {
    ranges: Vec<RangeRequest>,
    /// The keys and value sizes of its own puts.
    puts: Vec<(Bytes, usize)>,
}

impl Reads {
    pub(super) fn of_delete(delete: &DeleteRangeRequest) -> Reads {
        let mut reads = Reads::default();
        reads.add_previous(delete.prev_kv, &delete.key, &delete.range_end);
        reads
    }

    pub(super) fn of_txn(txn: &TxnRequest) -> Reads {
        let mut reads = Reads::default();
        reads.add_txn(txn);
        reads
    }

    fn add_txn(&mut self, txn: &TxnRequest) {
        for request in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
            match request {
                Request::RequestRange(range) if range.count_only => {}
                Request::RequestRange(range) => self.ranges.push(range.clone()),
                Request::RequestPut(put) => {
                    self.puts.push((put.key.clone(), put.value.len()));
                    self.add_previous(put.prev_kv, &put.key, &Bytes::new());
                }
                Request::RequestDeleteRange(d) => {
                    self.add_previous(d.prev_kv, &d.key, &d.range_end)
                }
                Request::RequestTxn(txn) => self.add_txn(txn),
            }
        }
    }

    fn add_previous(&mut self, is_read: bool, key: &Bytes, end: &Bytes) {
        let range =
            || RangeRequest { key: key.clone(), range_end: end.clone(), ..Default::default() };
        self.ranges.extend(is_read.then(range));
    }

    fn keys_max(&self) -> usize {
        let keys = |read: &RangeRequest| match usize::try_from(read.limit) {
            _ if read.range_end.is_empty() => 1,
            Ok(limit @ 1..) => limit,
            _ => usize::MAX,
        };
        self.ranges.iter().map(keys).fold(0, usize::saturating_add)
    }

    /// Returns the size in memory. Stops counting beyond `limit`.
    fn measure(&self, view: &mvcc::View, limit: usize) -> Result<usize, mvcc::Error> {
        let mut bytes = 0;
        for read in &self.ranges {
            let range = KeyRange::from_wire(read.key.clone(), read.range_end.clone());
            bytes += self
                .puts
                .iter()
                .filter(|put| range.contains(&put.0))
                .map(|put| put.1)
                .sum::<usize>();
            // An invalid read is rejected when it is applied, if its branch is taken.
            let Ok(mut pages) = view.pages(read) else { continue };
            while bytes <= limit && !pages.is_done() {
                for kv in view.next_page(&mut pages)? {
                    bytes += mvcc::size_in_memory(&kv);
                }
            }
        }
        Ok(bytes)
    }
}

impl Kv {
    /// Reserves memory for the results of `reads` and their encoding, unless they are small.
    pub(super) async fn reserve(&self, reads: Reads) -> Result<Option<Reservation>, Status> {
        let keys = reads.keys_max();
        let limit = orrery_memory::response_bytes_max();
        let small = limit / SMALL_DIVISOR;
        if keys <= SMALL_KEYS || keys.saturating_mul(self.settings.max_request_bytes) <= small {
            return Ok(None);
        }
        let view = Box::pin(self.reader.view(Freshness::Any)).await?;
        let stored = view.keys().snapshot().store_bytes() as usize;
        let stored = stored + reads.puts.iter().map(|put| put.1).sum::<usize>();
        if stored.saturating_mul(reads.ranges.len()) <= small {
            return Ok(None);
        }
        let _guard = view.keys().snapshot().cancel_on_drop();
        let reserve = move || match reads.measure(view.keys(), limit)? {
            bytes if bytes <= small => Ok(None),
            bytes => {
                orrery_memory::RESPONSES.reserve(2 * bytes).map(Some).ok_or(mvcc::Error::TOO_LARGE)
            }
        };
        // Metered like any read, so that a rejected request is charged for its scan.
        Box::pin(offload(reserve)).await
    }
}
