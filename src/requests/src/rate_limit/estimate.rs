//! Cost estimates for requests, computed before execution.

use prost::Message;

use super::priority::{self, Priority};
use orrery_proto::{
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
        LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
        TxnRequest, WatchCreateRequest, request_op::Request,
    },
    rate_limit::cost::{self, ONE, OpCost, Units},
};
use orrery_tables::{migration::KeyedRequest, mvcc::txn::is_read_only};

/// Cost of replicating a command, in hundredths of an RU: a fixed part and a part per KiB.
const COMMAND: u64 = 290;
const COMMAND_KIB: u64 = 200;

/// Cost per KiB of an unreplicated request, in hundredths of an RU.
const REQUEST_KIB: u64 = 20;

/// Cost of decoding and validating one operation in either txn branch, in hundredths of an RU.
const OPERATION: u64 = 20;

/// Maximum keys in a short transaction. Kubernetes transactions name 3 keys, lock transactions 5.
const SHORT_KEYS: usize = 6;

/// The metric label under which a request is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Range,
    RangeStream,
    Put,
    DeleteRange,
    Txn,
    Compact,
    Watch,
    Lease,
}

/// The label values of [`Method`], in declaration order.
pub(super) const METHODS: [&str; 8] =
    ["Range", "RangeStream", "Put", "DeleteRange", "Txn", "Compact", "Watch", "Lease"];

/// A request that is subject to rate limiting.
pub trait RequestCost: Message + Sized {
    const METHOD: Method;

    fn priority(&self) -> Priority;

    /// Returns every operation that the request may run, each at its minimum cost.
    fn estimate(&self) -> Vec<OpCost> {
        vec![OpCost::without_keys(ONE)]
    }

    /// Returns the cost that is charged even if the request fails or has no effect.
    fn min_cost(&self) -> Units {
        min_cost(self, false)
    }

    /// Returns whether the request touches only a few individual keys.
    fn is_short(&self) -> bool {
        true
    }
}

fn min_cost(request: &impl Message, is_command: bool) -> Units {
    let kib = request.encoded_len() as u64 / 1024;
    Units(if is_command { COMMAND + COMMAND_KIB * kib } else { ONE.0 + REQUEST_KIB * kib })
}

impl RequestCost for RangeRequest {
    const METHOD: Method = Method::Range;

    fn priority(&self) -> Priority {
        priority::for_range(self)
    }

    fn estimate(&self) -> Vec<OpCost> {
        vec![OpCost::for_range(self, None)]
    }

    fn is_short(&self) -> bool {
        self.range_end.is_empty()
    }
}

impl RequestCost for PutRequest {
    const METHOD: Method = Method::Put;

    fn priority(&self) -> Priority {
        priority::for_put(self)
    }

    fn estimate(&self) -> Vec<OpCost> {
        vec![OpCost::for_put(self, &[], None)]
    }

    fn min_cost(&self) -> Units {
        min_cost(self, true)
    }
}

impl RequestCost for DeleteRangeRequest {
    const METHOD: Method = Method::DeleteRange;

    fn priority(&self) -> Priority {
        Priority::Deletion
    }

    fn estimate(&self) -> Vec<OpCost> {
        vec![OpCost::for_delete(self, None)]
    }

    fn min_cost(&self) -> Units {
        min_cost(self, true)
    }

    fn is_short(&self) -> bool {
        self.range_end.is_empty()
    }
}

impl RequestCost for TxnRequest {
    const METHOD: Method = Method::Txn;

    fn priority(&self) -> Priority {
        priority::for_txn(self)
    }

    fn estimate(&self) -> Vec<OpCost> {
        cost::txn(self, None)
    }

    fn min_cost(&self) -> Units {
        min_cost(self, !is_read_only(self)) + Units(OPERATION * count_ops(self))
    }

    fn is_short(&self) -> bool {
        let mut keys = 0;
        let mut has_range = false;
        self.visit_ranges(&mut |_, end| {
            (keys, has_range) = (keys + 1, has_range || !end.is_empty())
        });
        keys <= SHORT_KEYS && !has_range
    }
}

/// Counts the operations of both branches, plus the comparisons and operations of nested txns.
fn count_ops(txn: &TxnRequest) -> u64 {
    let counts = txn.success.iter().chain(&txn.failure).map(|op| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + nested.compare.len() as u64 + count_ops(nested),
        Some(_) | None => 1,
    });
    counts.sum()
}

impl RequestCost for WatchCreateRequest {
    const METHOD: Method = Method::Watch;

    fn priority(&self) -> Priority {
        Priority::Stream
    }

    fn estimate(&self) -> Vec<OpCost> {
        vec![OpCost::new(&self.key, &bytes::Bytes::new(), ONE)]
    }
}

macro_rules! keyless_requests {
    ($($request:ty: $method:ident, $priority:ident, is_command = $is_command:literal;)*) => {$(
        impl RequestCost for $request {
            const METHOD: Method = Method::$method;

            fn priority(&self) -> Priority {
                Priority::$priority
            }

            fn min_cost(&self) -> Units {
                min_cost(self, $is_command)
            }
        }
    )*};
}

keyless_requests! {
    CompactionRequest: Compact, Deletion, is_command = true;
    LeaseGrantRequest: Lease, Lease, is_command = true;
    LeaseRevokeRequest: Lease, Deletion, is_command = true;
    LeaseTimeToLiveRequest: Lease, Lease, is_command = false;
    LeaseLeasesRequest: Lease, Normal, is_command = false;
    LeaseKeepAliveRequest: Lease, Stream, is_command = false;
}
