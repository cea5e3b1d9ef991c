//! Tests the result and the read cost of the permission check on a lease's keys.

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::*;
use crate::{
    auth::{Access, Asker, Rules},
    state_machine::permission::Judge,
    storage::tests::bytes_scanned,
};
use base::types::KeyRange;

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
    let asker = Asker { user: "u", auth_revision: machine.revision() };
    Judge::new(&rules, asker, &rows).lease_keys(lease, access).is_ok()
}

#[test]
fn a_lease_is_permitted_exactly_if_each_of_its_keys_is() {
    for seed in 0..100 {
        let (mut machine, mut random) = (guarded(), StdRng::seed_from_u64(seed));
        for _ in 0..random.random_range(0..24) {
            let kind = *[Type::Read, Type::Write, Type::Readwrite].choose(&mut random).unwrap();
            let at = random.random_range(0..KEYS.len());
            let next = KEYS.get(at + random.random_range(1..3)).unwrap_or(&"\0");
            let end = if random.random_bool(0.7) { "" } else { next };
            machine.all([permit("r", kind, KEYS[at], end)]);
        }
        machine.all((1..=6).map(grant));
        machine.all(KEYS.map(|key| Operation::Put(put(key, "", random.random_range(0..=6)))));

        let rules = Rules::read(&machine.storage.snapshot()).unwrap();
        let asker = Asker { user: "u", auth_revision: machine.revision() };
        for (lease, access) in (1..=6).flat_map(|id| [(id, Access::Read), (id, Access::Write)]) {
            let range = |key| KeyRange::from_wire(key, Bytes::new());
            let mut keys = machine.lease_keys(lease).into_iter();
            let expected = keys.all(|key| rules.check(asker, access, &range(key)).is_ok());
            assert_eq!(is_permitted(&machine, lease, access), expected, "seed {seed}, {lease}");
        }
    }
}

#[test]
fn the_check_reads_no_more_for_a_lease_with_many_permitted_keys() {
    let scanned = |count: usize| {
        let mut machine = guarded();
        let attach = |at| PutRequest { key: format!("b{at:04}").into(), ..put("", "", 1) };
        machine.all([grant(1)]);
        machine.all((0..count).map(attach).map(Operation::Put));
        [Access::Read, Access::Write]
            .map(|access| bytes_scanned(|| assert!(is_permitted(&machine, 1, access))))
    };
    assert_eq!(scanned(1000), scanned(1));
}
