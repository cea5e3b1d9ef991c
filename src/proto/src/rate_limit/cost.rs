//! The base cost of a request in request units (RU), computed from the request and response alone.
//! The server charges more if the storage work costs more. Both tables are in
//! docs/reference/request-units.md.

use std::{
    fmt,
    iter::Sum,
    ops::{Add, AddAssign},
};

use bytes::Bytes;
use prost::encoding::message;

use crate::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, TxnRequest, TxnResponse, compare::TargetUnion, request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use orrery_types::KeyRange;

/// A cost in hundredths of an RU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Units(pub u64);

/// 1 RU: a point read of up to 1 KiB. Also the cost of a keyless or failed request.
pub const ONE: Units = Units(100);

/// Cost of writing up to 1 KiB to a new key, and of updating or deleting a key known to exist.
const CREATE: u64 = 580;
pub const REPLACE: u64 = 870;

/// Cost per key that a range returns, and per key that it only counts.
const LISTED: u64 = 5;
const COUNTED: u64 = 1;

const KIB: u64 = 1024;

/// The base cost of one operation, and the keys it touches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpCost {
    /// `None` for keyless operations, such as those on leases.
    pub keys: Option<KeyRange>,
    pub units: Units,
    /// Number of keys deleted.
    pub deleted: u64,
}

impl OpCost {
    /// Creates a cost for a key or range in wire notation.
    pub fn new(key: &Bytes, range_end: &Bytes, units: Units) -> OpCost {
        let keys = Some(KeyRange::from_wire(key.clone(), range_end.clone()));
        OpCost { keys, units, deleted: 0 }
    }

    pub fn without_keys(units: Units) -> OpCost {
        OpCost { keys: None, units, deleted: 0 }
    }

    pub fn for_range(req: &RangeRequest, resp: Option<&RangeResponse>) -> OpCost {
        OpCost::new(&req.key, &req.range_end, resp.map_or(ONE, |r| range(req, r)))
    }

    /// See [`put`] for `compares`.
    pub fn for_put(req: &PutRequest, compares: &[Compare], resp: Option<&PutResponse>) -> OpCost {
        let returned = keys(true, resp.map_or(&[], |r| r.prev_kv.as_slice()));
        OpCost::new(&req.key, &Bytes::new(), put(req, compares) + returned)
    }

    pub fn for_delete(req: &DeleteRangeRequest, resp: Option<&DeleteRangeResponse>) -> OpCost {
        let deleted = resp.map_or(0, |r| r.deleted.unsigned_abs());
        let returned = keys(true, resp.map_or(&[], |r| &r.prev_kvs));
        let units = Units(REPLACE * deleted).max(ONE) + returned;
        OpCost { deleted, ..OpCost::new(&req.key, &req.range_end, units) }
    }

    /// Returns true if the operation can touch more than one key.
    pub fn is_scan(&self) -> bool {
        matches!(self.keys, Some(KeyRange::Between(..) | KeyRange::From(_)))
    }
}

/// Returns the cost of a read. Keys streamed after `resp` are charged separately by [`listed`].
pub fn range(req: &RangeRequest, resp: &RangeResponse) -> Units {
    let factor = read_factor(req.serializable);
    if req.range_end.is_empty() {
        let bytes = resp.kvs.first().map_or(0, |kv| kv.key.len() + kv.value.len());
        return Units(ONE.0 * size_factor(bytes) * factor);
    }
    let counted = if req.count_only { resp.count.unsigned_abs() } else { 0 };
    Units((ONE.0 + COUNTED * counted) * factor) + keys(req.serializable, &resp.kvs)
}

/// Returns the cost of returning `kvs` from a range.
pub fn keys(serializable: bool, kvs: &[KeyValue]) -> Units {
    listed(serializable, kvs.len(), message::encoded_len_repeated(1, kvs))
}

/// Like [`keys`], given the key count and the encoded size.
pub fn listed(serializable: bool, keys: usize, bytes: usize) -> Units {
    Units((LISTED * keys as u64 + ONE.0 * bytes as u64 / KIB) * read_factor(serializable))
}

/// Returns the cost of a put. The transaction's `compares` may show that the key already exists.
pub fn put(req: &PutRequest, compares: &[Compare]) -> Units {
    let exists = |compare: &Compare| {
        use TargetUnion::{CreateRevision, ModRevision, Version};
        compare.key == req.key
            && matches!(
                compare.target_union,
                Some(ModRevision(1..) | CreateRevision(1..) | Version(1..))
            )
    };
    let per_kib = if compares.iter().any(exists) { REPLACE } else { CREATE };
    Units(per_kib * size_factor(req.key.len() + req.value.len()))
}

/// Returns the costs of a transaction's comparisons and operations. Without a response, includes
/// both branches at their minimum cost.
pub fn txn(req: &TxnRequest, resp: Option<&TxnResponse>) -> Vec<OpCost> {
    let compares = &req.compare;
    let mut costs: Vec<_> =
        compares.iter().map(|c| OpCost::new(&c.key, &c.range_end, ONE)).collect();
    let branches = [(&req.success, true), (&req.failure, false)];
    let taken = branches.iter().filter(|(_, success)| resp.is_none_or(|r| r.succeeded == *success));
    for (i, operation) in taken.flat_map(|(operations, _)| operations.iter().enumerate()) {
        macro_rules! result {
            ($kind:ident) => {
                match resp.and_then(|resp| resp.responses.get(i)?.response.as_ref()) {
                    Some(Response::$kind(result)) => Some(result),
                    _ => None,
                }
            };
        }
        match &operation.request {
            Some(Request::RequestRange(req)) => {
                costs.push(OpCost::for_range(req, result!(ResponseRange)))
            }
            Some(Request::RequestPut(req)) => {
                costs.push(OpCost::for_put(req, compares, result!(ResponsePut)))
            }
            Some(Request::RequestDeleteRange(req)) => {
                costs.push(OpCost::for_delete(req, result!(ResponseDeleteRange)));
            }
            Some(Request::RequestTxn(req)) => costs.extend(txn(req, result!(ResponseTxn))),
            None => {}
        }
    }
    costs
}

/// Returns the cost of a watch response with `bytes` of events.
pub fn events(bytes: usize) -> Units {
    Units(ONE.0 * (bytes as u64).div_ceil(KIB))
}

/// Returns the size in KiB, rounded up to a power of two.
fn size_factor(bytes: usize) -> u64 {
    (bytes as u64).div_ceil(KIB).next_power_of_two()
}

fn read_factor(serializable: bool) -> u64 {
    if serializable { 1 } else { 2 }
}

impl Units {
    pub fn get(self) -> f64 {
        self.0 as f64 / 100.0
    }
}

impl Add for Units {
    type Output = Units;

    fn add(self, other: Units) -> Units {
        Units(self.0 + other.0)
    }
}

impl AddAssign for Units {
    fn add_assign(&mut self, other: Units) {
        self.0 += other.0;
    }
}

impl Sum for Units {
    fn sum<I: Iterator<Item = Units>>(iter: I) -> Units {
        iter.fold(Units::default(), Add::add)
    }
}

impl fmt::Display for Units {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:02}", self.0 / 100, self.0 % 100)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdserverpb::RequestOp;

    fn put_req(bytes: usize) -> PutRequest {
        PutRequest { key: "k".into(), value: vec![0; bytes - 1].into(), ..PutRequest::default() }
    }

    #[test]
    fn put_cost_rounds_up_to_power_of_two() {
        let costs = [1, 1024, 1025, 3000, 5000].map(|bytes| put(&put_req(bytes), &[]).to_string());
        assert_eq!(costs, ["5.80", "5.80", "11.60", "23.20", "46.40"]);
    }

    #[test]
    fn kubernetes_update_costs_more_than_create() {
        let cost = |revision| {
            let target_union = Some(TargetUnion::ModRevision(revision));
            let compare = vec![Compare { key: "k".into(), target_union, ..Compare::default() }];
            let success = vec![RequestOp { request: Some(Request::RequestPut(put_req(500))) }];
            let req = TxnRequest { compare, success, failure: Vec::new() };
            let total = |resp: Option<&TxnResponse>| {
                txn(&req, resp).iter().map(|op| op.units).sum::<Units>()
            };
            [None, Some(&TxnResponse::default())].map(|resp| total(resp).to_string())
        };
        assert_eq!([cost(0), cost(7)], [["6.80", "1.00"], ["9.70", "1.00"]]);
    }

    #[test]
    fn read_cost_scales_with_size_and_consistency() {
        let kv = KeyValue { key: "k".into(), value: vec![0; 2039].into(), ..KeyValue::default() };
        let cost = |range_end: &'static str, serializable, keys: usize| {
            let (range_end, count_only) = (range_end.into(), keys == 0);
            let req = RangeRequest { range_end, serializable, count_only, ..Default::default() };
            let resp =
                RangeResponse { kvs: vec![kv.clone(); keys], count: 300, ..Default::default() };
            range(&req, &resp).to_string()
        };
        let gets = [cost("", true, 0), cost("", true, 1), cost("", false, 1)];
        assert_eq!(gets, ["1.00", "2.00", "4.00"]);
        let lists = [cost("z", true, 0), cost("z", true, 100), cost("z", false, 100)];
        assert_eq!(lists, ["4.00", "206.00", "412.00"]);
    }
}
