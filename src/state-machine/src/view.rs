//! Read access to the replicated state.

use bytes::Bytes;

use super::{Authorizer, Position, region_policy};
use orrery_proto::{
    authpb::{Role, User},
    connect::Standby,
};
use orrery_region_policy::RegionPolicy;
use orrery_storage::Snapshot;
use orrery_tables::{
    alarm::Alarms,
    auth::{self, AuthInfo, Rules},
    lease::{self, Lease},
    membership::Members,
    migration, mvcc,
};
use orrery_types::LeaseId;

/// A consistent point-in-time view of all replicated state.
pub struct View {
    keys: mvcc::View,
}

impl View {
    pub fn new(snapshot: Snapshot) -> Result<View, mvcc::Error> {
        Ok(View { keys: mvcc::View::new(snapshot)? })
    }

    pub fn keys(&self) -> &mvcc::View {
        &self.keys
    }

    /// Like [`View::keys`], for a caller that needs nothing else.
    pub fn into_keys(self) -> mvcc::View {
        self.keys
    }

    pub fn lease(&self, id: LeaseId) -> Result<Option<Lease>, orrery_storage::Error> {
        lease::table::get(self.keys.snapshot(), id)
    }

    /// Returns all leases, ordered by id.
    pub fn leases(&self) -> Result<Vec<Lease>, orrery_storage::Error> {
        lease::table::all(self.keys.snapshot())
    }

    /// Returns the sorted keys attached to a lease.
    pub fn lease_keys(&self, id: LeaseId) -> Result<Vec<Bytes>, orrery_storage::Error> {
        lease::table::keys(self.keys.snapshot(), id)
    }

    /// Returns the memory, in bytes, that apply needs in order to delete the keys of a lease.
    pub fn lease_deletion_bytes(&self, id: LeaseId) -> Result<usize, orrery_storage::Error> {
        lease::table::deletion_bytes(self.keys.snapshot(), id)
    }

    pub fn members(&self) -> Result<Members, orrery_storage::Error> {
        Members::read(self.keys.snapshot())
    }

    /// Returns the region policy, if one is set.
    pub fn region_policy(&self) -> Result<Option<RegionPolicy>, orrery_storage::Error> {
        region_policy::read(self.keys.snapshot())
    }

    /// Returns this cluster's migration state.
    pub fn standby(&self) -> Result<Standby, orrery_storage::Error> {
        migration::standby(self.keys.snapshot())
    }

    pub fn alarms(&self) -> Result<Alarms, orrery_storage::Error> {
        Alarms::read(self.keys.snapshot())
    }

    /// Returns the auth enabled flag and the auth revision.
    pub fn auth(&self) -> Result<auth::table::State, orrery_storage::Error> {
        auth::table::State::read(self.keys.snapshot())
    }

    pub fn user(&self, name: &str) -> Result<Option<User>, orrery_storage::Error> {
        auth::table::user(self.keys.snapshot(), name)
    }

    pub fn role(&self, name: &str) -> Result<Option<Role>, orrery_storage::Error> {
        auth::table::role(self.keys.snapshot(), name)
    }

    /// Returns all users, sorted by name.
    pub fn users(&self) -> Result<Vec<User>, orrery_storage::Error> {
        auth::table::users(self.keys.snapshot())
    }

    /// Returns all roles, sorted by name.
    pub fn roles(&self) -> Result<Vec<Role>, orrery_storage::Error> {
        auth::table::roles(self.keys.snapshot())
    }

    /// Returns an authorizer for reads from this view. `rules` must belong to this view.
    pub fn authorizer<'a>(&'a self, rules: &'a Rules, caller: AuthInfo<'a>) -> Authorizer<'a> {
        Authorizer::new(rules, caller, self.keys.snapshot())
    }

    /// Returns the CRC32C of all rows that this member stores.
    pub fn checksum(&self) -> Result<u32, orrery_storage::Error> {
        self.keys.snapshot().checksum()
    }

    pub fn position(&self) -> Result<Position, orrery_storage::Error> {
        self.keys.snapshot().position()
    }
}
