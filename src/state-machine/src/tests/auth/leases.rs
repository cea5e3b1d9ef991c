//! Tests the result and the read cost of the permission check on a lease's keys.

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::*;
use crate::permission::Authorizer;
use orrery_storage::perf_counters::bytes_scanned;
use orrery_tables::auth::{Access, AuthInfo, Rules};
use orrery_types::KeyRange;

/// Sorted. Includes keys that are adjacent or prefixes of each other.
const KEYS: [&str; 16] =
    ["a", "b", "c", "c\0", "ca", "d", "e", "f", "g", "h", "i", "j", "k", "w", "w\0", "z"];

fn grant(id: i64) -> Operation {
    Operation::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })
}

/// Returns whether user `u` has `access` to all keys of the lease.
fn is_permitted(machine: &Machine, lease: i64, access: Access) -> bool {
    let rows = machine.storage.snapshot();
    let rules = Rules::read(&rows).unwrap();
    let caller = AuthInfo { user: "u", auth_revision: machine.auth_revision() };
    Authorizer::new(&rules, caller, &rows).lease_keys(lease, access).is_ok()
}

#[test]
fn lease_check_matches_per_key_checks() {
    for seed in 0..100 {
        let (mut machine, mut rng) = (with_auth(), StdRng::seed_from_u64(seed));
        for _ in 0..rng.random_range(0..24) {
            let kind = *[Type::Read, Type::Write, Type::Readwrite].choose(&mut rng).unwrap();
            let i = rng.random_range(0..KEYS.len());
            let next = KEYS.get(i + rng.random_range(1..3)).unwrap_or(&"\0");
            let end = if rng.random_bool(0.7) { "" } else { next };
            machine.apply_all([permit("r", kind, KEYS[i], end)]);
        }
        machine.apply_all((1..=6).map(grant));
        machine.apply_all(KEYS.map(|key| Operation::Put(put(key, "", rng.random_range(0..=6)))));

        let rules = Rules::read(&machine.storage.snapshot()).unwrap();
        let caller = AuthInfo { user: "u", auth_revision: machine.auth_revision() };
        for (lease, access) in (1..=6).flat_map(|id| [(id, Access::Read), (id, Access::Write)]) {
            let range = |key| KeyRange::from_wire(key, Bytes::new());
            let mut keys = machine.lease_keys(lease).into_iter();
            let expected = keys.all(|key| rules.check(caller, access, &range(key)).is_ok());
            assert_eq!(is_permitted(&machine, lease, access), expected, "seed {seed}, {lease}");
        }
    }
}

#[test]
fn lease_check_does_not_scan_permitted_keys() {
    let scanned = |count: usize| {
        let mut machine = with_auth();
        let attach = |i| PutRequest { key: format!("b{i:04}").into(), ..put("", "", 1) };
        machine.apply_all([grant(1)]);
        machine.apply_all((0..count).map(attach).map(Operation::Put));
        [Access::Read, Access::Write]
            .map(|access| bytes_scanned(|| assert!(is_permitted(&machine, 1, access))))
    };
    assert_eq!(scanned(1000), scanned(1));
}
