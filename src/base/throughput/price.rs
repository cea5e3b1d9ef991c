//! What a request costs, from the request and its answer alone. docs/throughput.md has the table.

use std::{fmt, iter::Sum, ops::Add};

use prost::encoding::message;

use crate::proto::{
    etcdserverpb::{
        Compare, DeleteRangeResponse, PutRequest, RangeRequest, RangeResponse, TxnRequest,
        TxnResponse, compare::TargetUnion, request_op::Request, response_op::Response,
    },
    mvccpb::KeyValue,
};

/// Request units, in hundredths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Units(pub u64);

/// A read of one key of up to a KiB; also the price of what names no key, or has failed.
pub const ONE: Units = Units(100);

/// Writing a key of up to a KiB; and changing or deleting one that is known to exist.
const CREATE: u64 = 580;
const REPLACE: u64 = 870;

/// For each key that a list returns, and for each that is only counted.
const LISTED: u64 = 5;
const COUNTED: u64 = 1;

const KIB: u64 = 1024;

/// A read. Keys that the answer lacks so far cost [`listed`] on top.
pub fn range(request: &RangeRequest, answer: &RangeResponse) -> Units {
    let level = level(request.serializable);
    if request.range_end.is_empty() {
        let bytes = answer.kvs.first().map_or(0, |kv| kv.key.len() + kv.value.len());
        return Units(ONE.0 * size(bytes) * level);
    }
    let counted = if request.count_only { answer.count.unsigned_abs() } else { 0 };
    Units((ONE.0 + COUNTED * counted) * level) + keys(request.serializable, &answer.kvs)
}

/// Some keys of a list.
pub fn keys(serializable: bool, kvs: &[KeyValue]) -> Units {
    listed(serializable, kvs.len(), message::encoded_len_repeated(1, kvs))
}

/// The same by their number, and their bytes as they are sent.
pub fn listed(serializable: bool, keys: usize, bytes: usize) -> Units {
    Units((LISTED * keys as u64 + ONE.0 * bytes as u64 / KIB) * level(serializable))
}

/// `compared` are the comparisons of its transaction, which may say that the key exists.
pub fn put(request: &PutRequest, compared: &[Compare]) -> Units {
    let exists = |compare: &Compare| {
        use TargetUnion::{CreateRevision, ModRevision, Version};
        compare.key == request.key
            && matches!(
                compare.target_union,
                Some(ModRevision(1..) | CreateRevision(1..) | Version(1..))
            )
    };
    let each = if compared.iter().any(exists) { REPLACE } else { CREATE };
    Units(each * size(request.key.len() + request.value.len()))
}

pub fn delete(answer: &DeleteRangeResponse) -> Units {
    Units(REPLACE * answer.deleted.unsigned_abs()).max(ONE)
}

/// Without an answer, the least that it costs if its comparisons hold.
pub fn txn(request: &TxnRequest, answer: Option<&TxnResponse>) -> Units {
    let succeeded = answer.is_none_or(|answer| answer.succeeded);
    let operations = if succeeded { &request.success } else { &request.failure };
    let price = |(at, asked): (usize, &Option<Request>)| {
        let answered = answer.and_then(|it| it.responses.get(at)?.response.as_ref());
        match (asked, answered) {
            (Some(Request::RequestPut(asked)), _) => put(asked, &request.compare),
            (Some(Request::RequestRange(asked)), Some(Response::ResponseRange(it))) => {
                range(asked, it)
            }
            (Some(Request::RequestDeleteRange(_)), Some(Response::ResponseDeleteRange(it))) => {
                delete(it)
            }
            (Some(Request::RequestTxn(nested)), Some(Response::ResponseTxn(it))) => {
                txn(nested, Some(it))
            }
            (Some(Request::RequestTxn(nested)), _) => txn(nested, None),
            _ => ONE,
        }
    };
    let operations: Units = operations.iter().map(|it| &it.request).enumerate().map(price).sum();
    (Units(ONE.0 * request.compare.len() as u64) + operations).max(ONE)
}

/// A response of a watch, by the bytes of its events.
pub fn events(bytes: usize) -> Units {
    Units(ONE.0 * (bytes as u64).div_ceil(KIB))
}

/// KiB, rounded up to a power of two.
fn size(bytes: usize) -> u64 {
    (bytes as u64).div_ceil(KIB).next_power_of_two()
}

fn level(serializable: bool) -> u64 {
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

impl Sum for Units {
    fn sum<I: Iterator<Item = Units>>(all: I) -> Units {
        all.fold(Units::default(), Add::add)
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
    use crate::proto::etcdserverpb::RequestOp;

    fn written(bytes: usize) -> PutRequest {
        PutRequest { key: "k".into(), value: vec![0; bytes - 1].into(), ..PutRequest::default() }
    }

    #[test]
    fn a_write_costs_by_the_next_power_of_two() {
        let prices = [1, 1024, 1025, 3000, 5000].map(|bytes| put(&written(bytes), &[]).to_string());
        assert_eq!(prices, ["5.80", "5.80", "11.60", "23.20", "46.40"]);
    }

    #[test]
    fn an_update_of_an_api_server_costs_more_than_its_creation() {
        let price = |revision| {
            let target_union = Some(TargetUnion::ModRevision(revision));
            let compare = vec![Compare { key: "k".into(), target_union, ..Compare::default() }];
            let success = vec![RequestOp { request: Some(Request::RequestPut(written(500))) }];
            let request = TxnRequest { compare, success, failure: Vec::new() };
            [None, Some(&TxnResponse::default())].map(|answer| txn(&request, answer).to_string())
        };
        assert_eq!([price(0), price(7)], [["6.80", "1.00"], ["9.70", "1.00"]]);
    }

    #[test]
    fn a_read_costs_by_what_it_returns_and_twice_if_it_is_strong() {
        let kv = KeyValue { key: "k".into(), value: vec![0; 2039].into(), ..KeyValue::default() };
        let price = |range_end: &'static str, serializable, keys: usize| {
            let (range_end, count_only) = (range_end.into(), keys == 0);
            let request =
                RangeRequest { range_end, serializable, count_only, ..Default::default() };
            let answer =
                RangeResponse { kvs: vec![kv.clone(); keys], count: 300, ..Default::default() };
            range(&request, &answer).to_string()
        };
        assert_eq!(
            [price("", true, 0), price("", true, 1), price("", false, 1)],
            ["1.00", "2.00", "4.00"]
        );
        assert_eq!(
            [price("z", true, 0), price("z", true, 100), price("z", false, 100)],
            ["4.00", "206.00", "412.00"]
        );
    }
}
