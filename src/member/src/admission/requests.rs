//! Per-request inputs to the admission steps.

use orrery_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
    TxnRequest, compare::CompareTarget, request_op::Request,
};
use orrery_requests::{Freshness, RequestCost, quota::cost};
use orrery_state_machine::{Authorizer, AuthzError, prefix_quota::Write};
use orrery_tables::{auth::Access, mvcc::txn::is_serializable};
use orrery_types::KeyRange;

/// A key or lease request.
pub trait Admissible: RequestCost {
    /// # Errors
    /// Fails if the caller lacks a required permission.
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError>;

    /// Returns the freshness needed to deny the request, if its service checks permissions against
    /// a view before doing any work.
    fn checked_in_view(&self) -> Option<Freshness> {
        None
    }

    /// Returns the keys that the request addresses, or the first that a transaction does.
    fn range(&self) -> Option<KeyRange> {
        None
    }

    /// Returns the first keys for which the caller lacks a permission.
    fn denied_range(&self, authz: Authorizer<'_>) -> Option<KeyRange> {
        self.range().filter(|_| self.authorize(authz).is_err())
    }

    /// Calls `visit` with each range about which the request may return values.
    fn reads(&self, _visit: &mut dyn FnMut(KeyRange)) {}

    /// Returns whether the request adds a lease.
    fn grants_lease(&self) -> bool {
        false
    }

    /// Calls `visit` with each put of the request, in either branch.
    fn puts(&self, _visit: &mut dyn FnMut(&PutRequest)) {}

    /// Returns the bytes that count against the storage quota.
    fn quota_bytes(&self) -> u64 {
        0
    }

    /// Returns the write to check against prefix quotas, or `None` if they cannot reject it.
    fn write(&self) -> Option<Write<'_>> {
        None
    }
}

fn freshness(serializable: bool) -> Freshness {
    if serializable { Freshness::Any } else { Freshness::Linearizable }
}

impl Admissible for RangeRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.range(self)
    }

    fn range(&self) -> Option<KeyRange> {
        Some(KeyRange::from_wire(self.key.clone(), self.range_end.clone()))
    }

    fn reads(&self, visit: &mut dyn FnMut(KeyRange)) {
        self.range().into_iter().for_each(visit);
    }

    fn checked_in_view(&self) -> Option<Freshness> {
        Some(freshness(self.serializable))
    }
}

impl Admissible for PutRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.put(self)
    }

    fn range(&self) -> Option<KeyRange> {
        Some(KeyRange::One(self.key.clone()))
    }

    fn reads(&self, visit: &mut dyn FnMut(KeyRange)) {
        self.range().into_iter().filter(|_| self.prev_kv).for_each(visit);
    }

    fn puts(&self, visit: &mut dyn FnMut(&PutRequest)) {
        visit(self);
    }

    fn quota_bytes(&self) -> u64 {
        cost::put(self)
    }

    fn write(&self) -> Option<Write<'_>> {
        Some(Write::Put(self))
    }
}

impl Admissible for DeleteRangeRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.delete_range(self)
    }

    fn range(&self) -> Option<KeyRange> {
        Some(KeyRange::from_wire(self.key.clone(), self.range_end.clone()))
    }

    fn reads(&self, visit: &mut dyn FnMut(KeyRange)) {
        self.range().into_iter().filter(|_| self.prev_kv).for_each(visit);
    }
}

impl Admissible for TxnRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.txn(self)
    }

    fn range(&self) -> Option<KeyRange> {
        self.success.iter().chain(&self.failure).find_map(|op| match op.request.as_ref()? {
            Request::RequestRange(range) => range.range(),
            Request::RequestPut(put) => put.range(),
            Request::RequestDeleteRange(delete) => delete.range(),
            Request::RequestTxn(txn) => txn.range(),
        })
    }

    fn denied_range(&self, authz: Authorizer<'_>) -> Option<KeyRange> {
        let mut compares = self.compare.iter();
        if let Some(c) = compares.find(|c| authz.keys(Access::Read, &c.key, &c.range_end).is_err())
        {
            return Some(KeyRange::from_wire(c.key.clone(), c.range_end.clone()));
        }
        self.success.iter().chain(&self.failure).find_map(|op| match op.request.as_ref()? {
            Request::RequestRange(range) => range.denied_range(authz),
            Request::RequestPut(put) => put.denied_range(authz),
            Request::RequestDeleteRange(delete) => delete.denied_range(authz),
            Request::RequestTxn(txn) => txn.denied_range(authz),
        })
    }

    /// Covers both branches, and comparisons of values, which reveal them bit by bit.
    fn reads(&self, visit: &mut dyn FnMut(KeyRange)) {
        for compare in self.compare.iter().filter(|c| c.target() == CompareTarget::Value) {
            visit(KeyRange::from_wire(compare.key.clone(), compare.range_end.clone()));
        }
        for op in self.success.iter().chain(&self.failure).filter_map(|op| op.request.as_ref()) {
            match op {
                Request::RequestRange(range) => range.reads(visit),
                Request::RequestPut(put) => put.reads(visit),
                Request::RequestDeleteRange(delete) => delete.reads(visit),
                Request::RequestTxn(txn) => txn.reads(visit),
            }
        }
    }

    fn checked_in_view(&self) -> Option<Freshness> {
        is_serializable(self).map(freshness)
    }

    fn puts(&self, visit: &mut dyn FnMut(&PutRequest)) {
        for op in self.success.iter().chain(&self.failure).filter_map(|op| op.request.as_ref()) {
            match op {
                Request::RequestPut(put) => put.puts(visit),
                Request::RequestTxn(txn) => txn.puts(visit),
                Request::RequestRange(_) | Request::RequestDeleteRange(_) => {}
            }
        }
    }

    fn quota_bytes(&self) -> u64 {
        cost::txn(self)
    }

    fn write(&self) -> Option<Write<'_>> {
        (self.quota_bytes() > 0).then_some(Write::Txn(self))
    }
}

impl Admissible for CompactionRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.root()
    }
}

impl Admissible for LeaseGrantRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.user()
    }

    fn grants_lease(&self) -> bool {
        true
    }

    fn quota_bytes(&self) -> u64 {
        cost::LEASE
    }
}

impl Admissible for LeaseRevokeRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.user()?;
        authz.lease_keys(self.id, Access::Write)
    }
}

/// A renewal keeps the lease's keys alive, so it requires write permission on them.
impl Admissible for LeaseKeepAliveRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.user()?;
        authz.lease_keys(self.id, Access::Write)
    }

    fn checked_in_view(&self) -> Option<Freshness> {
        Some(Freshness::Linearizable)
    }
}

impl Admissible for LeaseTimeToLiveRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.user()?;
        if self.keys { authz.lease_keys(self.id, Access::Read) } else { Ok(()) }
    }
}

/// Requires read permission on all leased keys. The full check costs as much as the listing, so the
/// service runs it after admission.
impl Admissible for LeaseLeasesRequest {
    fn authorize(&self, authz: Authorizer<'_>) -> Result<(), AuthzError> {
        authz.user()?;
        authz.first_leased_keys()
    }
}
