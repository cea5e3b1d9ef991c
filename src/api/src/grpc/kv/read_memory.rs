//! The memory of a read. Its size is known only once it has run, so a read asks for memory as it
//! goes. One that gets none drops its results, waits for that much, and starts again.

use tonic::Status;

use super::{Kv, large_response};
use crate::{
    grpc::{offload, refused},
    memory::CallMemory,
};
use orrery_memory::Share;
use orrery_proto::etcdserverpb::RangeRequest;
use orrery_state_machine::View;
use orrery_tables::mvcc;

/// Memory of a scan in progress: a page, the batch that is being added to it, and its encoding.
pub(super) const SCAN_BYTES: usize = 1 << 20;

/// Memory of a sort by value: one run of values.
const VALUE_SORT_BYTES: usize = 20 << 20;

/// How a read accesses the store, which decides its thread and its working memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadKind {
    SingleKeys,
    Scan,
    SortByValue,
}

impl ReadKind {
    /// Returns the kind of a request with `ranges`. `is_short` says that they are a few single keys.
    pub(super) fn of<'a>(
        is_short: bool,
        ranges: impl IntoIterator<Item = &'a RangeRequest>,
    ) -> ReadKind {
        if is_short {
            ReadKind::SingleKeys
        } else if ranges.into_iter().any(large_response::sorts_by_value) {
            ReadKind::SortByValue
        } else {
            ReadKind::Scan
        }
    }
}

/// Executes a request of type `Q`. Fails with [`mvcc::Error::TOO_LARGE`] if it gets no memory.
pub(super) type Read<Q, T> = fn(&View, &Q, &mut ReadMemory) -> Result<T, mvcc::Error>;

/// The memory that a read has asked for.
pub(super) struct ReadMemory {
    call: CallMemory,
    /// Needed only while the read runs.
    working_bytes: usize,
    /// Needed until the response has been produced.
    held_bytes: usize,
    /// The total that was last refused.
    refused_bytes: Option<usize>,
}

impl ReadMemory {
    pub(super) fn new(call: CallMemory, kind: ReadKind) -> ReadMemory {
        let working_bytes = match kind {
            ReadKind::SingleKeys => 0,
            ReadKind::Scan => SCAN_BYTES,
            ReadKind::SortByValue => VALUE_SORT_BYTES,
        };
        ReadMemory { call, working_bytes, held_bytes: 0, refused_bytes: None }
    }

    /// Returns the memory of the whole call.
    pub(super) fn call(&self) -> &CallMemory {
        &self.call
    }

    /// Returns the share of the call's connection.
    pub(super) fn share(&self) -> &Share {
        self.call.share()
    }

    /// Returns the bytes that the response holds so far.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Asks for `bytes` more, for the response.
    pub(super) fn hold(&mut self, bytes: usize) -> Result<(), mvcc::Error> {
        self.held_bytes += bytes;
        self.borrow(0)
    }

    /// Asks to keep the memory while the response is sent in pages.
    pub(super) fn make_long(&mut self) -> Result<(), mvcc::Error> {
        self.call.make_long();
        self.reserve(self.call.reserved())
    }

    /// Asks for `bytes` more, for the next step of the read.
    pub(super) fn borrow(&mut self, bytes: usize) -> Result<(), mvcc::Error> {
        // The working memory also covers the first page of the response.
        let total = self.held_bytes.max(self.working_bytes) + bytes;
        if total > self.call.reserved() { self.reserve(total) } else { Ok(()) }
    }

    fn reserve(&mut self, total: usize) -> Result<(), mvcc::Error> {
        if self.call.try_reserve(total).is_err() {
            self.refused_bytes = Some(total);
            return Err(mvcc::Error::TOO_LARGE);
        }
        Ok(())
    }
}

impl Kv {
    /// Runs `read`, and leaves the memory of its response reserved in `call`.
    pub(super) async fn run_read<Q: Send + 'static, T: Send + 'static>(
        &self,
        call: &CallMemory,
        kind: ReadKind,
        mut input: (View, Q),
        read: Read<Q, T>,
    ) -> Result<T, Status> {
        let is_scan = kind != ReadKind::SingleKeys;
        let _guard = is_scan.then(|| input.0.keys().snapshot().cancel_on_drop());
        let mut wanted_bytes = 0;
        loop {
            let permit = large_response::sort_permit(kind == ReadKind::SortByValue).await;
            let mut memory = ReadMemory::new(call.clone(), kind);
            if is_scan || wanted_bytes > 0 {
                call.reserve(memory.working_bytes.max(wanted_bytes)).await.map_err(refused)?;
            }
            let attempt = move || match read(&input.0, &input.1, &mut memory) {
                Ok(result) => {
                    memory.call.reserve_at_most(memory.held_bytes);
                    Ok(Ok(result))
                }
                Err(error) => Ok(Err((memory.refused_bytes.ok_or(error)?, input))),
            };
            let outcome = if is_scan {
                offload::offload(move || {
                    let _permit = permit;
                    attempt()
                })
                .await?
            } else {
                self.point_reads.run(attempt).await?
            };
            let refused_bytes;
            (refused_bytes, input) = match outcome {
                Ok(result) => return Ok(result),
                Err(retry) => retry,
            };
            // Growing by half bounds the attempts of a transaction with many ranges.
            let max = call.share().account().call_bytes_max();
            wanted_bytes = refused_bytes.max(max.min(wanted_bytes + wanted_bytes / 2));
            call.reserve_at_most(0);
        }
    }
}
