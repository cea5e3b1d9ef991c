//! Checks cached key counts against full listings.

use proptest::prelude::*;

use super::{Store, range_all};
use crate::mvcc::View;
use orrery_proto::etcdserverpb::RangeRequest;
use orrery_storage::Rows;
use orrery_types::{KeyRange, Revision};

const KEYS: usize = 60;

#[derive(Clone, Debug)]
enum Step {
    /// Deletes the keys that exist and creates the others.
    Toggle(Vec<usize>),
    Compact,
    /// Opens a view, which later counts may use.
    OpenView,
    /// Counts a range, `view` views and `revisions` revisions back from the latest. `end: None` is
    /// the end of the key space; `limit: 0` sets `count_only`.
    Count {
        start: usize,
        end: Option<usize>,
        limit: i64,
        view: usize,
        revisions: i64,
    },
}

fn key(number: usize) -> String {
    format!("key{number:05}")
}

fn step() -> impl Strategy<Value = Step> {
    let keys = prop::sample::subsequence(Vec::from_iter(0..KEYS), 1..20);
    let count = (0..KEYS, prop::option::weighted(0.8, 0..KEYS), 0..4i64, 0..3usize, 0..4i64);
    prop_oneof![
        6 => keys.prop_map(Step::Toggle),
        1 => Just(Step::Compact),
        2 => Just(Step::OpenView),
        12 => count.prop_map(|(start, end, limit, view, revisions)| {
            Step::Count { start, end, limit, view, revisions }
        }),
    ]
}

fn put_all(store: &mut Store, keys: impl Iterator<Item = String>) {
    store.write(&keys.map(|key| key + "=").collect::<Vec<_>>().join(","));
}

fn count_keys(view: &View, request: RangeRequest) -> i64 {
    view.range(&RangeRequest { count_only: true, ..request }).unwrap().count
}

/// Returns the number of keys a count would scan, or `None` if the cache cannot be used.
fn keys_to_scan(view: &View, from: &str, rev: Revision) -> Option<usize> {
    let range = KeyRange::From(from.to_owned().into());
    let plan = view.snapshot().key_counts().unwrap().plan(&range, rev, view.revision())?;
    let all = view.range(&RangeRequest { revision: rev.get(), ..range_all() }).unwrap().kvs;
    let is_unknown = |key: &[u8]| plan.gaps.iter().any(|part| part.range.contains(key));
    Some(all.iter().filter(|kv| is_unknown(&kv.key)).count())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn cached_count_matches_listing(
        steps in prop::collection::vec(step(), 80),
    ) {
        let (mut store, mut exists, mut views) = (Store::new(), [false; KEYS], Vec::new());
        for step in steps {
            match step {
                Step::Toggle(keys) => {
                    let toggle = |number: usize| {
                        exists[number] ^= true;
                        if exists[number] { key(number) + "=" } else { format!("-{}", key(number)) }
                    };
                    store.write(&keys.into_iter().map(toggle).collect::<Vec<_>>().join(","));
                }
                Step::Compact if store.head.compact_rev == Some(store.head.revision) => {}
                Step::Compact => {
                    store.compact(store.head.revision.get());
                    store.purge();
                }
                Step::OpenView => views.push(store.view()),
                Step::Count { start, end, limit, view, revisions } => {
                    let newest = store.view();
                    let view = [&newest].into_iter().chain(views.iter().rev()).nth(view);
                    let view = view.unwrap_or(&newest);
                    let oldest = view.compact_rev().map_or(1, Revision::get);
                    let all = RangeRequest {
                        key: key(start).into(),
                        range_end: end.map_or("\0".to_owned(), key).into(),
                        revision: oldest.max(view.revision().get() - revisions),
                        ..RangeRequest::default()
                    };
                    let listed = view.range(&all).unwrap().kvs.len() as i64;
                    let page = RangeRequest { limit, count_only: limit == 0, ..all };
                    let page = view.range(&page).unwrap();
                    prop_assert_eq!((page.count, page.more), (listed, limit > 0 && listed > limit));
                }
            }
        }
    }
}

#[test]
fn later_pages_reuse_cached_count() {
    let mut store = Store::new();
    put_all(&mut store, (0..1000).map(key));
    let first = store.view();
    assert_eq!(keys_to_scan(&first, "\0", first.revision()), Some(1000));
    assert_eq!(first.range(&RangeRequest { limit: 10, ..range_all() }).unwrap().count, 1000);
    store.write("key00500x=,-key00600,-key00601");
    let view = store.view();
    for rev in [first.revision(), view.revision()] {
        assert!(keys_to_scan(&view, "key00123", rev).unwrap() <= 2);
    }
    assert_eq!(count_keys(&view, range_all()), 999);
}

#[test]
fn scans_when_revision_predates_cached_changes() {
    let mut store = Store::new();
    put_all(&mut store, (0..100).map(key));
    let before = store.head.revision;
    assert_eq!(count_keys(&store.view(), range_all()), 100);
    put_all(&mut store, (0..500).map(|number| key(number) + &"x".repeat(10_000)));
    let view = store.view();
    assert_eq!(keys_to_scan(&view, "\0", before), None);
    assert_eq!(count_keys(&view, RangeRequest { revision: before.get(), ..range_all() }), 100);
    assert_eq!(keys_to_scan(&view, "\0", view.revision()), Some(0));
    assert_eq!(count_keys(&view, range_all()), 600);
}

#[test]
fn change_log_is_short_until_first_count() {
    let mut store = Store::new();
    put_all(&mut store, (0..10).map(key));
    for (suffix, is_covered) in [("x", false), ("y", true)] {
        let before = store.head.revision;
        put_all(&mut store, (0..50).map(|number| key(number) + &suffix.repeat(10_000)));
        assert_eq!(keys_to_scan(&store.view(), "\0", before).is_some(), is_covered);
    }
    assert_eq!(count_keys(&store.view(), range_all()), 110);
}
