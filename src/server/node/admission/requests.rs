//! What each step of admission needs to know about a request.

use crate::{
    auth::Access,
    mvcc::txn::is_serializable,
    node::{Freshness, Priced, quota::cost},
    state_machine::{Denied, Judge, prefix_quota::Write},
};
use base::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
    TxnRequest,
};

/// A request about keys or leases.
pub trait Admissible: Priced {
    /// # Errors
    /// The caller lacks a permission that the request needs.
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied>;

    /// For a request whose service checks permissions in a view before it does any work: how fresh
    /// the permissions must be to deny it.
    fn checked_in_view(&self) -> Option<Freshness> {
        None
    }

    /// Bytes that it takes of the store's quota.
    fn space(&self) -> u64 {
        0
    }

    /// `None` if no storage limit can refuse it.
    fn write(&self) -> Option<Write<'_>> {
        None
    }
}

fn freshness(serializable: bool) -> Freshness {
    if serializable { Freshness::Any } else { Freshness::Linearizable }
}

impl Admissible for RangeRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.range(self)
    }

    fn checked_in_view(&self) -> Option<Freshness> {
        Some(freshness(self.serializable))
    }
}

impl Admissible for PutRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.put(self)
    }

    fn space(&self) -> u64 {
        cost::put(self)
    }

    fn write(&self) -> Option<Write<'_>> {
        Some(Write::Put(self))
    }
}

impl Admissible for DeleteRangeRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.delete_range(self)
    }
}

impl Admissible for TxnRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.txn(self)
    }

    fn checked_in_view(&self) -> Option<Freshness> {
        is_serializable(self).map(freshness)
    }

    fn space(&self) -> u64 {
        cost::txn(self)
    }

    fn write(&self) -> Option<Write<'_>> {
        (self.space() > 0).then_some(Write::Txn(self))
    }
}

impl Admissible for CompactionRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.root()
    }
}

impl Admissible for LeaseGrantRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.user()
    }

    fn space(&self) -> u64 {
        cost::LEASE
    }
}

impl Admissible for LeaseRevokeRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.user()?;
        judge.lease_keys(self.id, Access::Write)
    }
}

/// Renewing a lease keeps its keys, so the caller must be allowed to write them.
impl Admissible for LeaseKeepAliveRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.user()?;
        judge.lease_keys(self.id, Access::Write)
    }

    fn checked_in_view(&self) -> Option<Freshness> {
        Some(Freshness::Linearizable)
    }
}

impl Admissible for LeaseTimeToLiveRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.user()?;
        if self.keys { judge.lease_keys(self.id, Access::Read) } else { Ok(()) }
    }
}

/// The caller must be allowed to read all keys that have leases. Checking all of them is as much
/// work as the list, so the service does that once the request has been admitted.
impl Admissible for LeaseLeasesRequest {
    fn authorise(&self, judge: Judge<'_>) -> Result<(), Denied> {
        judge.user()?;
        judge.first_leased_keys()
    }
}
