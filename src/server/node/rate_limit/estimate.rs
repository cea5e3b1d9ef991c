//! What is known about the price of a request before it is carried out.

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

/// Hundredths of a unit for replicating a command, whatever it changes, and for each of its KiB.
const COMMAND: u64 = 290;
const COMMAND_KIB: u64 = 200;

/// The same for each KiB of another request.
const REQUEST_KIB: u64 = 20;

/// The same for decoding and checking an operation of a transaction, in either branch.
const OPERATION: u64 = 20;

/// Keys up to which a transaction is short. Kubernetes' name three, those of locks five.
const SHORT_KEYS: usize = 6;

/// The label under which a request is counted.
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

/// The names of [`Method`], in its order.
pub(super) const METHODS: [&str; 8] =
    ["Range", "RangeStream", "Put", "DeleteRange", "Txn", "Compact", "Watch", "Lease"];

/// A request that has a price.
pub trait Priced: Message + Sized {
    const METHOD: Method;

    fn lane(&self) -> Lane;

    /// All operations that it may run, each at the least that it costs.
    fn estimate(&self) -> Vec<Item> {
        vec![Item::without_keys(ONE)]
    }

    /// What it costs even if it fails, or finds nothing to do.
    fn floor(&self) -> Units {
        floor(self, false)
    }

    /// Whether it touches only a few single keys.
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

/// The operations of both branches, with the comparisons and operations of nested transactions.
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
