//! Round-trip and ordering tests of the key and row encodings.

use super::*;
use proptest::prelude::*;

fn revision() -> impl Strategy<Value = Revision> {
    (1..=i64::MAX).prop_map(|raw| Revision::from_wire(raw).unwrap())
}

fn lease() -> impl Strategy<Value = LeaseId> {
    any::<i64>().prop_filter_map("lease id must be nonzero", LeaseId::from_wire)
}

fn user_key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop_oneof![Just(0), Just(1), Just(0xFF), any::<u8>()], 0..6)
}

#[test]
fn tables_are_sorted_by_id() {
    assert!(Table::ALL.is_sorted_by_key(|(table, _)| *table as u8));
    for (table, name) in Table::ALL {
        assert_eq!(table.name(), name);
    }
}

proptest! {
    #[test]
    fn rows_round_trip(
        (main, create_revision) in (revision(), revision()),
        sub in 0..i64::MAX,
        version in 1..i64::MAX,
        lease in prop::option::of(lease()),
        compact_rev in prop::option::of(revision()),
        remaining_secs in prop::option::of(1..i64::MAX),
    ) {
        let rev = SubRevision { main, sub };
        prop_assert_eq!(parse_revision_key(&revision_key(rev)), Some(rev));
        let head = HeadRow { revision: main, compact_rev };
        prop_assert_eq!(HeadRow::decode(&head.encode()), Some(head));
        let compaction = CompactionRow { done: main, target: create_revision, next: rev };
        prop_assert_eq!(CompactionRow::decode(&compaction.encode()), Some(compaction));
        let put = VersionRow::Put { sub, create_revision, version, lease };
        prop_assert_eq!(VersionRow::decode(&put.encode()), Some(put));
        let tombstone = VersionRow::Tombstone { sub };
        prop_assert_eq!(VersionRow::decode(&tombstone.encode()), Some(tombstone));
        let row = LeaseRow { ttl_secs: version, remaining_secs };
        prop_assert_eq!(LeaseRow::decode(&row.encode()), Some(row));
    }

    #[test]
    fn version_keys_round_trip_and_sort_newest_first(
        (a, b) in (user_key(), user_key()),
        (early, late) in (revision(), revision()),
    ) {
        let row = version_key(&escape(&a), early);
        let (key, rev) = parse_version_key(&row).unwrap();
        prop_assert_eq!((unescape(key), rev), (Some(a.clone()), early));
        let expected = a.cmp(&b).then(late.cmp(&early));
        prop_assert_eq!(row.cmp(&version_key(&escape(&b), late)), expected);
        prop_assert!(row < versions_end(&escape(&a)));
        prop_assert_eq!(versions_end(&escape(&a)) < escape(&b), a < b);
    }

    #[test]
    fn lease_keys_round_trip_and_sort_numerically(a in lease(), b in lease()) {
        let row = lease_key(a);
        prop_assert_eq!(parse_lease_key(&row), Some((a, &[][..])));
        prop_assert_eq!(lease_key(a).cmp(&lease_key(b)), a.cmp(&b));
    }

    #[test]
    fn log_ids_round_trip(term: u64, node: u64, index: u64) {
        let id = LogId { term, node, index };
        let row = encode_log_id(id);
        prop_assert_eq!(decode_log_id(&row), Some((id, &[][..])));
    }

    #[test]
    fn decoding_never_panics(row in prop::collection::vec(any::<u8>(), 0..40)) {
        let _ = (HeadRow::decode(&row), CompactionRow::decode(&row), LeaseRow::decode(&row));
        let _ = (VersionRow::decode(&row), parse_revision_key(&row), decode_log_id(&row));
        let _ = (parse_version_key(&row), unescape(&row), parse_lease_key(&row));
        let _ = (parse_member_key(&row), parse_alarm_key(&row));
    }
}
