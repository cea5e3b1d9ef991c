//! A digest that identifies a restored state.

use prost::Message;
use sha2::{Digest, Sha256};

use super::Error;
use orrery_storage::Snapshot;
use orrery_tables::{
    auth, lease,
    mvcc::{
        Head,
        transfer::{VersionIter, etcd_key},
    },
};
use orrery_types::Revision;

/// Returns a digest of the store's keys, leases, users and roles.
pub fn state_digest(snapshot: &Snapshot) -> Result<u64, Error> {
    digest(snapshot, Head::read(snapshot)?.revision)
}

/// Returns a non-zero digest that is equal for all copies of a state that continue at `revision`.
/// It excludes data that differs between members of one etcd cluster: compaction progress,
/// remaining lease TTLs and salted password hashes. A password change is covered by the auth
/// revision.
///
/// The algorithm must never change, because members restored by different releases compare their
/// digests.
pub(super) fn digest(snapshot: &Snapshot, revision: Revision) -> Result<u64, Error> {
    let mut digest = Sha256::new();
    let mut add = |kind: u8, bytes: &[u8]| {
        digest.update([kind]);
        digest.update((bytes.len() as u64).to_be_bytes());
        digest.update(bytes);
    };
    let compact_rev = Head::read(snapshot)?.compact_rev.map_or(0, Revision::get);
    add(b'h', &[revision.get(), compact_rev].map(i64::to_be_bytes).concat());
    let mut rows = VersionIter::new(snapshot)?;
    while let Some(row) = rows.step()? {
        add(b'k', &etcd_key(row.rev, row.tombstone));
        add(b'v', row.message);
    }
    for lease in lease::table::all(snapshot)? {
        add(b'l', &[lease.id.get(), lease.ttl_secs].map(i64::to_be_bytes).concat());
    }
    let state = auth::table::State::read(snapshot)?;
    add(b'a', &[u64::from(state.enabled), state.revision].map(u64::to_be_bytes).concat());
    for mut user in auth::table::users(snapshot)? {
        user.password.clear();
        add(b'u', &user.encode_to_vec());
    }
    for role in auth::table::roles(snapshot)? {
        add(b'r', &role.encode_to_vec());
    }
    let first = *digest.finalize().first_chunk().expect("a SHA-256 digest has 32 bytes");
    Ok(u64::from_be_bytes(first).max(1))
}
