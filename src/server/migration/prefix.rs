//! Determines which cluster owns the keys of a request when only a prefix is migrated.

use bytes::Bytes;

use super::Rejection;
use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::{
            CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
            WatchCreateRequest, request_op::Request,
        },
    },
    types::KeyRange,
};

/// The cluster that owns a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// This cluster: the key has the migrated prefix, or no prefix is set.
    Here,
    /// Only the source cluster.
    There,
}

/// A request that may access keys.
pub trait NamesKeys {
    /// Calls `visit` with each `key` and `range_end`, in wire form.
    fn each_range(&self, visit: &mut dyn FnMut(&Bytes, &Bytes));

    /// Returns the owner of the request's keys, or [`Side::Local`] if it has none.
    ///
    /// # Errors
    /// Fails if the request has keys on both sides.
    fn side(&self, prefix: &str) -> Result<Side, Rejection> {
        if prefix.is_empty() {
            return Ok(Side::Here);
        }
        let (start, end) = bounds(prefix);
        let (mut is_here, mut is_there) = (false, false);
        self.each_range(&mut |key, range_end| {
            let is_inside = key.starts_with(&start);
            let (goes_in, goes_out) = match KeyRange::from_wire(key.clone(), range_end.clone()) {
                KeyRange::One(_) => (false, false),
                KeyRange::Between(_, until) => (until > start, until > end),
                KeyRange::From(_) => (true, true),
            };
            is_here |= is_inside || *key < start && goes_in;
            is_there |= !is_inside || goes_out;
        });
        match (is_here, is_there) {
            (true, true) => Err(Rejection::BothSides(prefix.to_owned())),
            (false, true) => Ok(Side::There),
            (_, false) => Ok(Side::Here),
        }
    }

    /// # Errors
    /// Fails if the request has a key that this cluster does not own.
    fn check_here(&self, prefix: &str) -> Result<(), Rejection> {
        match self.side(prefix)? {
            Side::Here => Ok(()),
            Side::There => Err(Rejection::Outside(prefix.to_owned())),
        }
    }
}

/// Returns the half-open key range of a non-empty prefix.
pub fn bounds(prefix: &str) -> (Bytes, Bytes) {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        // Cannot overflow: UTF-8 never contains 0xFF.
        *last += 1;
    }
    (Bytes::copy_from_slice(prefix.as_bytes()), end.into())
}

macro_rules! name_one_range {
    ($($request:ty),*) => {$(
        impl NamesKeys for $request {
            fn each_range(&self, visit: &mut dyn FnMut(&Bytes, &Bytes)) {
                visit(&self.key, &self.range_end);
            }
        }
    )*};
}

name_one_range!(RangeRequest, DeleteRangeRequest, WatchCreateRequest);

impl NamesKeys for PutRequest {
    fn each_range(&self, visit: &mut dyn FnMut(&Bytes, &Bytes)) {
        visit(&self.key, &Bytes::new());
    }
}

impl NamesKeys for CompactionRequest {
    fn each_range(&self, _: &mut dyn FnMut(&Bytes, &Bytes)) {}
}

impl NamesKeys for TxnRequest {
    fn each_range(&self, visit: &mut dyn FnMut(&Bytes, &Bytes)) {
        self.compare.iter().for_each(|compare| visit(&compare.key, &compare.range_end));
        for operation in self.success.iter().chain(&self.failure) {
            match &operation.request {
                Some(Request::RequestRange(range)) => range.each_range(visit),
                Some(Request::RequestPut(put)) => put.each_range(visit),
                Some(Request::RequestDeleteRange(delete)) => delete.each_range(visit),
                Some(Request::RequestTxn(nested)) => nested.each_range(visit),
                None => {}
            }
        }
    }
}

impl NamesKeys for Operation {
    fn each_range(&self, visit: &mut dyn FnMut(&Bytes, &Bytes)) {
        match self {
            Operation::Put(put) => put.each_range(visit),
            Operation::DeleteRange(delete) => delete.each_range(visit),
            Operation::Txn(txn) => txn.each_range(visit),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::proto::etcdserverpb::{Compare, RequestOp};

    #[track_caller]
    fn check(key: &'static str, range_end: &'static str, expected: Option<Side>) {
        let range =
            RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
        assert_eq!(range.side("/m").ok(), expected);
        assert_eq!(range.side(""), Ok(Side::Here));
    }

    #[test]
    fn a_range_lies_on_one_side_or_is_refused() {
        check("/m", "", Some(Side::Here));
        check("/m", "/n", Some(Side::Here));
        check("/m/a", "/m/b", Some(Side::Here));
        check("/", "", Some(Side::There));
        check("/a", "/m", Some(Side::There));
        check("/n", "\0", Some(Side::There));
        check("/a", "/m\0", None);
        check("/m", "/n\0", None);
        check("/m/a", "\0", None);
        check("\0", "\0", None);
    }

    #[test]
    fn all_parts_of_a_transaction_count() {
        let within = |request| vec![RequestOp { request: Some(request) }];
        let put = Request::RequestPut(PutRequest { key: "/m/a".into(), ..PutRequest::default() });
        let nested = TxnRequest { success: within(put), ..TxnRequest::default() };
        let mut txn =
            TxnRequest { failure: within(Request::RequestTxn(nested)), ..Default::default() };
        assert_eq!(txn.side("/m"), Ok(Side::Here));
        assert_eq!(txn.side("/a"), Ok(Side::There));
        txn.compare.push(Compare { key: "/a".into(), ..Compare::default() });
        assert_eq!(txn.side("/m"), Err(Rejection::BothSides("/m".to_owned())));
    }
}
