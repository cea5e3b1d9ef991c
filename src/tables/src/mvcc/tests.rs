//! Unit tests of the MVCC store, using histories written in a compact text notation.

mod compaction_rounds;
mod counts;
mod directory;
mod pages;

use bytes::Bytes;

pub(super) use super::test_store::Store;
use super::{Error, View, compaction};
use orrery_proto::{
    etcdserverpb::{
        RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::event::EventType,
};
use orrery_storage::perf_counters::count_skipped;
use orrery_types::{KeyRange, Revision};

impl Store {
    fn purge(&self) {
        compaction::finish(&self.storage).unwrap();
    }

    pub(super) fn view(&self) -> View {
        View::new(self.storage.snapshot()).unwrap()
    }

    /// Returns all keys at `revision`, formatted as `a=1 b=2`.
    fn dump(&self, revision: i64) -> Result<String, Error> {
        let request = RangeRequest { revision, ..range_all() };
        let response = self.view().range(&request)?;
        assert_eq!(response.count, response.kvs.len() as i64);
        Ok(format_kvs(&response.kvs))
    }
}

pub(super) fn range_all() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

fn format_kvs(kvs: &[orrery_proto::mvccpb::KeyValue]) -> String {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    let words: Vec<_> =
        kvs.iter().map(|kv| format!("{}={}", text(&kv.key), text(&kv.value))).collect();
    words.join(" ")
}

fn revision(raw: i64) -> Revision {
    Revision::from_wire(raw).unwrap()
}

#[test]
fn reads_at_past_revisions() {
    let store = Store::parse("a=1 b=2 a=3 -a,c=4 a=5 -c");
    let check = |rev, expected: &str| assert_eq!(store.dump(rev).unwrap(), expected, "at {rev}");
    check(1, "");
    check(2, "a=1");
    check(3, "a=1 b=2");
    check(4, "a=3 b=2");
    check(5, "b=2 c=4");
    check(6, "a=5 b=2 c=4");
    check(7, "a=5 b=2");
    check(0, "a=5 b=2");
    check(-3, "a=5 b=2");
    assert_eq!(store.dump(8), Err(Error::FutureRevision(revision(7))));
}

#[test]
fn tracks_create_revision_and_version() {
    let store = Store::parse("a=1 a=2 -a a=3 a=4");
    let check = |rev: i64, expected: (i64, i64, i64)| {
        let request = RangeRequest { key: "a".into(), revision: rev, ..Default::default() };
        let kv = store.view().range(&request).unwrap().kvs.remove(0);
        assert_eq!((kv.create_revision, kv.mod_revision, kv.version), expected, "at {rev}");
    };
    check(2, (2, 2, 1));
    check(3, (2, 3, 2));
    check(5, (5, 5, 1));
    check(6, (5, 6, 2));
}

#[test]
fn distinguishes_prefix_keys_with_many_versions() {
    let many = "a=x ".repeat(50) + "ab=1 " + &"aa=y ".repeat(50) + "b=2";
    let store = Store::parse(&many);
    assert_eq!(store.dump(2).unwrap(), "a=x");
    assert_eq!(store.dump(52).unwrap(), "a=x ab=1");
    assert_eq!(store.dump(60).unwrap(), "a=x aa=y ab=1");
    assert_eq!(store.dump(0).unwrap(), "a=x aa=y ab=1 b=2");
}

/// Ranges over `a=3 b=1 c=2`, where b was written last and c first; a was written twice.
#[test]
fn range_supports_all_etcd_options() {
    let store = Store::parse("c=2 a=0 a=3 b=1");
    let check = |change: &dyn Fn(&mut RangeRequest), expected: &str, count: i64, more: bool| {
        let mut request = range_all();
        change(&mut request);
        let response = store.view().range(&request).unwrap();
        assert_eq!(format_kvs(&response.kvs), expected, "{request:?}");
        assert_eq!((response.count, response.more), (count, more), "{request:?}");
        assert_eq!(response.header.unwrap().revision, 5);
    };
    let by = |target: SortTarget, order: SortOrder| {
        move |request: &mut RangeRequest| {
            request.set_sort_target(target);
            request.set_sort_order(order);
        }
    };
    check(&|_| {}, "a=3 b=1 c=2", 3, false);
    check(&|r| r.limit = 2, "a=3 b=1", 3, true);
    check(&|r| r.limit = 3, "a=3 b=1 c=2", 3, false);
    check(&|r| r.count_only = true, "", 3, false);
    check(&|r| r.keys_only = true, "a= b= c=", 3, false);
    check(&|r| r.min_mod_revision = 4, "a=3 b=1", 3, false);
    check(&|r| r.max_mod_revision = 4, "a=3 c=2", 3, false);
    check(&|r| r.min_create_revision = 3, "a=3 b=1", 3, false);
    check(&|r| r.max_create_revision = 2, "c=2", 3, false);
    check(&|r| (r.max_mod_revision, r.limit) = (4, 1), "a=3", 3, true);
    check(&by(SortTarget::Key, SortOrder::Descend), "c=2 b=1 a=3", 3, false);
    check(&by(SortTarget::Value, SortOrder::Ascend), "b=1 c=2 a=3", 3, false);
    check(&by(SortTarget::Mod, SortOrder::Descend), "b=1 a=3 c=2", 3, false);
    check(&by(SortTarget::Create, SortOrder::None), "c=2 a=3 b=1", 3, false);
    check(&by(SortTarget::Version, SortOrder::Descend), "a=3 b=1 c=2", 3, false);
    // Without a sort order, the limit is applied in key order before sorting.
    let unordered = |r: &mut RangeRequest| {
        by(SortTarget::Create, SortOrder::None)(r);
        r.limit = 1;
    };
    check(&unordered, "a=3", 3, true);
    let (b, c) = (Bytes::from("b"), Bytes::from("c"));
    check(&|r| (r.key, r.range_end) = (b.clone(), c.clone()), "b=1", 1, false);
    check(&|r| (r.key, r.range_end) = (c.clone(), b.clone()), "", 0, false);
    check(&|r| (r.key, r.range_end) = (b.clone(), Bytes::new()), "b=1", 1, false);
}

#[test]
fn compaction_keeps_live_versions_and_tombstone_at_target() {
    let check = |history: &str, targets: &[i64], expected: &[i64]| {
        let mut store = Store::parse(history);
        let before = store.dump(*targets.last().unwrap()).unwrap();
        for compact_rev in targets {
            store.compact(*compact_rev);
            store.purge();
        }
        assert_eq!(store.revisions(), expected, "{history} at {targets:?}");
        assert_eq!(store.dump(*targets.last().unwrap()).unwrap(), before);
        assert_eq!(compaction::finish(&store.storage), Ok(0));
    };
    //     2   3   4   5  6   7   8
    let history = "a=1 b=1 a=2 -b a=3 b=2 -b";
    check(history, &[2], &[2, 3, 4, 5, 6, 7, 8]);
    check(history, &[4], &[3, 4, 5, 6, 7, 8]);
    check(history, &[5], &[4, 5, 6, 7, 8]);
    check(history, &[6], &[6, 7, 8]);
    check(history, &[5, 6], &[6, 7, 8]);
    check(history, &[4, 7], &[6, 7, 8]);
    check(history, &[8], &[6, 8]);
    check(history, &[2, 3, 4, 5, 6, 7, 8], &[6, 8]);
    let extended = history.to_owned() + " c=1";
    check(&extended, &[8, 9], &[6, 9]);
    check("a=1,b=1,c=1 -a,b=2 c=2", &[4], &[3, 4]);
}

#[test]
fn range_skips_only_tombstones_within_bounds() {
    let all = |sign: &str, value: &str| {
        let changes: Vec<_> = (100..600).map(|number| format!("{sign}k{number}{value}")).collect();
        changes.join(",")
    };
    let mut store = Store::parse(&format!("{} {} z=1", all("", "=1"), all("-", "")));
    store.compact(4);
    store.purge();
    let check = |key: &'static str, range_end: &'static str, max: u64| {
        let request =
            RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
        let skipped = count_skipped(|| assert_eq!(store.view().range(&request).unwrap().count, 0));
        assert!(skipped <= max, "{key} to {range_end}: {skipped}");
    };
    // A compacted deleted key leaves two RocksDB tombstones: for its put and for its delete.
    check("k100", "", 2);
    check("k200", "k210", 20);
    check("k500", "k500\0", 2);
}

#[test]
fn rejects_compacted_revisions() {
    let mut store = Store::parse("a=1 a=2 a=3");
    store.compact(3);
    assert_eq!(store.dump(2), Err(Error::Compacted(revision(3))));
    assert_eq!(store.dump(3).unwrap(), "a=2");
    let history = |from| store.view().history(&[], revision(from), 0).map(|(_, next)| next);
    assert_eq!(history(2), Err(Error::Compacted(revision(3))));
    assert_eq!(history(3).unwrap(), revision(4));
    assert_eq!(store.head.check_compact(3), Err(Error::Compacted(revision(3))));
    assert_eq!(store.head.check_compact(5), Err(Error::FutureRevision(revision(4))));
}

#[test]
fn history_returns_whole_revisions() {
    let store = Store::parse("a=1 b=1,c=1 -a c=2");
    let all = [KeyRange::From(Bytes::new())];
    let events = |ranges: &[KeyRange], from: i64, max_bytes| {
        let (changes, next) = store.view().history(ranges, revision(from), max_bytes).unwrap();
        let mut words = Vec::new();
        for change in changes {
            for event in change.events {
                let kv = event.kv.unwrap();
                assert_eq!(kv.mod_revision, change.revision.get());
                let sign = if event.r#type == EventType::Delete as i32 { "-" } else { "" };
                words.push(format!("{}{sign}{}", change.revision, format_kvs(&[kv])));
            }
        }
        (words.join(" "), next.get())
    };
    let check = |ranges: &[KeyRange], from, bytes, expected: &str, next| {
        assert_eq!(events(ranges, from, bytes), (expected.to_owned(), next));
    };
    check(&all, 1, usize::MAX, "2a=1 3b=1 3c=1 4-a= 5c=2", 6);
    check(&all, 3, usize::MAX, "3b=1 3c=1 4-a= 5c=2", 6);
    check(&all, 3, 1, "3b=1 3c=1", 4);
    check(&all, 1, 20, "2a=1", 3);
    check(&all, 6, usize::MAX, "", 6);
    check(&all, 9, usize::MAX, "", 9);
    check(&[KeyRange::One("c".into())], 1, usize::MAX, "3c=1 5c=2", 6);
    check(&[KeyRange::One("c".into())], 1, 1, "", 3);
    let a_and_b = [KeyRange::One("a".into()), KeyRange::One("b".into())];
    check(&a_and_b, 1, usize::MAX, "2a=1 3b=1 4-a=", 6);
}

#[test]
fn returns_prev_kv_unless_compacted() {
    let mut store = Store::parse("a=1 a=2 -a a=3");
    let before = |store: &Store, rev| {
        let kv = store.view().prev_kv(b"a", revision(rev)).unwrap();
        kv.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
    };
    let seen = |store: &Store| (1..=6).map(|rev| before(store, rev)).collect::<Vec<_>>();
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(seen(&store), [None, None, some("1"), some("2"), None, some("3")]);
    store.compact(3);
    assert_eq!(seen(&store), [None, None, None, some("2"), None, some("3")]);
}

#[test]
fn replaced_revision_never_changes_prev_kv() {
    let mut store = Store::parse("a=1 b=1,a=2 -b a=3");
    let before = |store: &Store, main, sub| {
        let replaced = orrery_types::SubRevision { main: revision(main), sub };
        store.view().replaced_kv(b"a", revision(5), Some(replaced)).unwrap().map(|kv| kv.value)
    };
    // The right row, that of another key, a tombstone, and no row.
    for (main, sub) in [(3, 1), (3, 0), (4, 0), (3, 2)] {
        assert_eq!(before(&store, main, sub), Some("2".into()), "{main}.{sub}");
    }
    store.compact(5);
    assert_eq!(before(&store, 3, 1), None);
}

/// Hash, compact revision (-1 for none) and hash revision, hashed in the middle of each round.
const MID_ROUND_HASHES: [(u32, i64, i64); 19] = [
    (4082599214, -1, 35),
    (2279933401, 35, 106),
    (3284231217, 106, 177),
    (126286495, 177, 248),
    (900108730, 248, 319),
    (2475485232, 319, 390),
    (1226296507, 390, 461),
    (2503661030, 461, 532),
    (4155130747, 532, 603),
    (106915399, 603, 674),
    (406914006, 674, 745),
    (1882211381, 745, 816),
    (806177088, 816, 887),
    (664311366, 887, 958),
    (1496914449, 958, 1029),
    (2434525091, 1029, 1100),
    (3988652253, 1100, 1171),
    (1122462288, 1171, 1242),
    (724436716, 1242, 1883),
];

/// As above, but hashed at the end of each round.
const END_ROUND_HASHES: [(u32, i64, i64); 19] = [
    (1913897190, -1, 73),
    (224860069, 73, 145),
    (1565167519, 145, 217),
    (1566261620, 217, 289),
    (2037173024, 289, 361),
    (691659396, 361, 433),
    (2713730748, 433, 505),
    (3919322507, 505, 577),
    (769967540, 577, 649),
    (2909194793, 649, 721),
    (1576921157, 721, 793),
    (4067701532, 793, 865),
    (2226384237, 865, 937),
    (2923408134, 937, 1009),
    (2680329256, 1009, 1081),
    (1546717673, 1081, 1153),
    (2713657846, 1153, 1225),
    (1046575299, 1225, 1297),
    (2017735779, 1297, 2508),
];

/// Expected values are from etcd's TestHashByRevValue and TestHashByRevValueLastRevision.
#[test]
fn hash_kv_matches_etcd() {
    #[track_caller]
    fn check(rev: impl Fn(i64) -> i64, purge: bool, expected: [(u32, i64, i64); 19]) {
        const CYCLE: i64 = 71;
        const TOTAL: i64 = 1210;
        let mut store = Store::new();
        let mut got = Vec::new();
        let mut hash = |store: &mut Store, rev: i64| {
            let hash = store.view().hash_kv(rev).unwrap();
            let compacted = hash.compact_revision.map_or(-1, Revision::get);
            got.push((hash.hash, compacted, hash.hash_revision));
            store.compact(hash.hash_revision);
            if purge {
                store.purge();
            }
        };
        let mut start = 0;
        while start < TOTAL {
            (start..=start + CYCLE).for_each(|i| store.write(&format!("{}={i}", pick_key(i))));
            hash(&mut store, rev(start + CYCLE / 2));
            start += CYCLE;
        }
        (start..=start + TOTAL).for_each(|i| store.write(&format!("{}={i}", pick_key(i))));
        hash(&mut store, rev(start + TOTAL / 2));
        assert_eq!(got, expected);
    }

    /// Returns the key of the i-th put in etcd's tests.
    fn pick_key(i: i64) -> &'static str {
        match (i % 142, i % 71) {
            (30, _) => "zenek",
            (_, 30) => "xavery",
            _ => ["alice", "bob", "celine", "dominik", "eve", "frederica", "gorge"][i as usize % 7],
        }
    }

    for purge in [true, false] {
        check(|rev| rev, purge, MID_ROUND_HASHES);
        check(|_| 0, purge, END_ROUND_HASHES);
    }
}

#[test]
fn hash_kv_is_independent_of_compaction_progress() {
    let histories =
        ["a=1 b=1 a=2 -b a=3 c=1", "a=1 a=2 b=1 -b -a c=1 -c", "a=1 a=2 -a b=1,c=1 -b,-c"];
    for history in histories {
        let mut store = Store::parse(history);
        let newest = store.head.revision.get();
        for compact_rev in 2..=newest {
            store.compact(compact_rev);
            let hashes = |store: &Store| {
                let view = store.view();
                Vec::from_iter((compact_rev..=newest).map(|rev| view.hash_kv(rev).unwrap().hash))
            };
            let before = hashes(&store);
            store.purge();
            assert_eq!(hashes(&store), before, "{history} at {compact_rev}");
        }
    }
}
