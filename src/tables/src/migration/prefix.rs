//! Determines which cluster owns the keys of a request when only a prefix is migrated.

use bytes::Bytes;

use super::Rejection;
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
        WatchCreateRequest, request_op::Request,
    },
};
use orrery_types::KeyRange;

/// The cluster that owns a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// This cluster: the key has the migrated prefix, or no prefix is set.
    Local,
    /// Only the source cluster.
    Source,
}

/// A request that may access keys.
pub trait KeyedRequest {
    /// Calls `visit` with each `key` and `range_end`, in wire form.
    fn visit_ranges(&self, visit: &mut dyn FnMut(&Bytes, &Bytes));

    /// Returns the owner of the request's keys, or [`Side::Local`] if it has none.
    ///
    /// # Errors
    /// Fails if the request has keys on both sides.
    fn side(&self, prefix: &str) -> Result<Side, Rejection> {
        if prefix.is_empty() {
            return Ok(Side::Local);
        }
        let (start, end) = bounds(prefix);
        let mut has_local = false;
        let mut has_source = false;
        self.visit_ranges(&mut |key, range_end| {
            let is_inside = key.starts_with(&start);
            let (enters, exits) = match KeyRange::from_wire(key.clone(), range_end.clone()) {
                KeyRange::One(_) => (false, false),
                KeyRange::Between(_, until) => (until > start, until > end),
                KeyRange::From(_) => (true, true),
            };
            has_local |= is_inside || *key < start && enters;
            has_source |= !is_inside || exits;
        });
        match (has_local, has_source) {
            (true, true) => Err(Rejection::CrossesPrefix(prefix.to_owned())),
            (false, true) => Ok(Side::Source),
            (_, false) => Ok(Side::Local),
        }
    }

    /// # Errors
    /// Fails if the request has a key that this cluster does not own.
    fn check_local(&self, prefix: &str) -> Result<(), Rejection> {
        match self.side(prefix)? {
            Side::Local => Ok(()),
            Side::Source => Err(Rejection::OutsidePrefix(prefix.to_owned())),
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

macro_rules! impl_single_range {
    ($($request:ty),*) => {$(
        impl KeyedRequest for $request {
            fn visit_ranges(&self, visit: &mut dyn FnMut(&Bytes, &Bytes)) {
                visit(&self.key, &self.range_end);
            }
        }
    )*};
}

impl_single_range!(RangeRequest, DeleteRangeRequest, WatchCreateRequest);

impl KeyedRequest for PutRequest {
    fn visit_ranges(&self, visit: &mut dyn FnMut(&Bytes, &Bytes)) {
        visit(&self.key, &Bytes::new());
    }
}

impl KeyedRequest for CompactionRequest {
    fn visit_ranges(&self, _: &mut dyn FnMut(&Bytes, &Bytes)) {}
}

impl KeyedRequest for TxnRequest {
    fn visit_ranges(&self, visit: &mut dyn FnMut(&Bytes, &Bytes)) {
        for compare in self.compare.iter() {
            visit(&compare.key, &compare.range_end);
        }
        for operation in self.success.iter().chain(&self.failure) {
            match &operation.request {
                Some(Request::RequestRange(range)) => range.visit_ranges(visit),
                Some(Request::RequestPut(put)) => put.visit_ranges(visit),
                Some(Request::RequestDeleteRange(delete)) => delete.visit_ranges(visit),
                Some(Request::RequestTxn(nested)) => nested.visit_ranges(visit),
                None => {}
            }
        }
    }
}

impl KeyedRequest for Operation {
    fn visit_ranges(&self, visit: &mut dyn FnMut(&Bytes, &Bytes)) {
        match self {
            Operation::Put(put) => put.visit_ranges(visit),
            Operation::DeleteRange(delete) => delete.visit_ranges(visit),
            Operation::Txn(txn) => txn.visit_ranges(visit),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::etcdserverpb::{Compare, RequestOp};

    #[track_caller]
    fn check(key: &'static str, range_end: &'static str, expected: Option<Side>) {
        let range =
            RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
        assert_eq!(range.side("/m").ok(), expected);
        assert_eq!(range.side(""), Ok(Side::Local));
    }

    #[test]
    fn rejects_range_crossing_prefix() {
        check("/m", "", Some(Side::Local));
        check("/m", "/n", Some(Side::Local));
        check("/m/a", "/m/b", Some(Side::Local));
        check("/", "", Some(Side::Source));
        check("/a", "/m", Some(Side::Source));
        check("/n", "\0", Some(Side::Source));
        check("/a", "/m\0", None);
        check("/m", "/n\0", None);
        check("/m/a", "\0", None);
        check("\0", "\0", None);
    }

    #[test]
    fn txn_side_includes_compares_and_nested_ops() {
        let ops = |request| vec![RequestOp { request: Some(request) }];
        let put = Request::RequestPut(PutRequest { key: "/m/a".into(), ..PutRequest::default() });
        let nested = TxnRequest { success: ops(put), ..TxnRequest::default() };
        let mut txn =
            TxnRequest { failure: ops(Request::RequestTxn(nested)), ..Default::default() };
        assert_eq!(txn.side("/m"), Ok(Side::Local));
        assert_eq!(txn.side("/a"), Ok(Side::Source));
        txn.compare.push(Compare { key: "/a".into(), ..Compare::default() });
        assert_eq!(txn.side("/m"), Err(Rejection::CrossesPrefix("/m".to_owned())));
    }
}
