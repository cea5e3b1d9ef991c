//! Cost estimates for requests, computed before execution.

use prost::Message;

use super::priority::{self, Lane};
use crate::{migration::NamesKeys, mvcc::txn::is_read_only};
use base::{
    proto::etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
        LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
        TxnRequest, WatchCreateRequest, request_op::Request,
    },
    rate_limit::cost::{self, Item, ONE, Units},
};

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
pub trait Priced: Message + Sized {
    const METHOD: Method;

    fn lane(&self) -> Lane;

    /// Returns every operation that the request may run, each at its minimum cost.
    fn estimate(&self) -> Vec<Item> {
        vec![Item::without_keys(ONE)]
    }

    /// Returns the cost that is charged even if the request fails or has no effect.
    fn floor(&self) -> Units {
        floor(self, false)
    }

    /// Returns whether the request touches only a few individual keys.
    fn is_short(&self) -> bool {
        true
    }
}

fn floor(request: &impl Message, is_command: bool) -> Units {
    let kib = request.encoded_len() as u64 / 1024;
    Units(if is_command { COMMAND + COMMAND_KIB * kib } else { ONE.0 + REQUEST_KIB * kib })
}

impl Priced for RangeRequest {
    const METHOD: Method = Method::Range;

    fn lane(&self) -> Lane {
        priority::of_range(self)
    }

    fn estimate(&self) -> Vec<Item> {
        vec![Item::of_range(self, None)]
    }

    fn is_short(&self) -> bool {
        self.range_end.is_empty()
    }
}

impl Priced for PutRequest {
    const METHOD: Method = Method::Put;

    fn lane(&self) -> Lane {
        priority::of_put(self)
    }

    fn estimate(&self) -> Vec<Item> {
        vec![Item::of_put(self, &[], None)]
    }

    fn floor(&self) -> Units {
        floor(self, true)
    }
}

impl Priced for DeleteRangeRequest {
    const METHOD: Method = Method::DeleteRange;

    fn lane(&self) -> Lane {
        Lane::Deletion
    }

    fn estimate(&self) -> Vec<Item> {
        vec![Item::of_delete(self, None)]
    }

    fn floor(&self) -> Units {
        floor(self, true)
    }

    fn is_short(&self) -> bool {
        self.range_end.is_empty()
    }
}

impl Priced for TxnRequest {
    const METHOD: Method = Method::Txn;

    fn lane(&self) -> Lane {
        priority::of_txn(self)
    }

    fn estimate(&self) -> Vec<Item> {
        cost::txn(self, None)
    }

    fn floor(&self) -> Units {
        floor(self, !is_read_only(self)) + Units(OPERATION * operations(self))
    }

    fn is_short(&self) -> bool {
        let (mut keys, mut has_range) = (0, false);
        self.each_range(&mut |_, end| (keys, has_range) = (keys + 1, has_range || !end.is_empty()));
        keys <= SHORT_KEYS && !has_range
    }
}

/// Counts the operations of both branches, plus the comparisons and operations of nested txns.
fn operations(txn: &TxnRequest) -> u64 {
    let each = txn.success.iter().chain(&txn.failure).map(|it| match &it.request {
        Some(Request::RequestTxn(nested)) => 1 + nested.compare.len() as u64 + operations(nested),
        Some(_) | None => 1,
    });
    each.sum()
}

impl Priced for WatchCreateRequest {
    const METHOD: Method = Method::Watch;

    fn lane(&self) -> Lane {
        Lane::Stream
    }

    fn estimate(&self) -> Vec<Item> {
        vec![Item::new(&self.key, &bytes::Bytes::new(), ONE)]
    }
}

macro_rules! without_keys {
    ($($request:ty: $method:ident, $lane:ident, is_command = $is_command:literal;)*) => {$(
        impl Priced for $request {
            const METHOD: Method = Method::$method;

            fn lane(&self) -> Lane {
                Lane::$lane
            }

            fn floor(&self) -> Units {
                floor(self, $is_command)
            }
        }
    )*};
}

without_keys! {
    CompactionRequest: Compact, Deletion, is_command = true;
    LeaseGrantRequest: Lease, Lease, is_command = true;
    LeaseRevokeRequest: Lease, Deletion, is_command = true;
    LeaseTimeToLiveRequest: Lease, Lease, is_command = false;
    LeaseLeasesRequest: Lease, Ordinary, is_command = false;
    LeaseKeepAliveRequest: Lease, Stream, is_command = false;
}
