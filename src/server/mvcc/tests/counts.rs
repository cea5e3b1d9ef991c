//! Checks cached key counts against full listings.

use proptest::prelude::*;

use super::{Store, everything};
use crate::{mvcc::View, storage::Rows};
use base::{
    proto::etcdserverpb::RangeRequest,
    types::{KeyRange, Revision},
};

const KEYS: usize = 60;

#[derive(Clone, Debug)]
enum Step {
    /// Deletes the keys that exist and creates the others.
    Toggle(Vec<usize>),
    Compact,
    /// Opens a view, which later counts may use.
    Look,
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
        2 => Just(Step::Look),
        12 => count.prop_map(|(start, end, limit, view, revisions)| {
            Step::Count { start, end, limit, view, revisions }
        }),
    ]
}

fn put_all(store: &mut Store, keys: impl Iterator<Item = String>) {
    store.write(&keys.map(|key| key + "=").collect::<Vec<_>>().join(","));
}

fn counted(view: &View, request: RangeRequest) -> i64 {
    view.range(&RangeRequest { count_only: true, ..request }).unwrap().count
}

/// Returns the number of keys a count would scan, or `None` if the cache cannot be used.
fn to_walk(view: &View, from: &str, at: Revision) -> Option<usize> {
    let range = KeyRange::From(from.to_owned().into());
    let plan = view.snapshot().census().unwrap().plan(&range, at, view.revision())?;
    let all = view.range(&RangeRequest { revision: at.get(), ..everything() }).unwrap().kvs;
    let is_unknown = |key: &[u8]| plan.unknown.iter().any(|part| part.range.contains(key));
    Some(all.iter().filter(|kv| is_unknown(&kv.key)).count())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn a_count_is_right_whatever_was_counted_and_changed_before(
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
                Step::Compact if store.head.floor == Some(store.head.revision) => {}
                Step::Compact => {
                    store.compact(store.head.revision.get());
                    store.clean();
                }
                Step::Look => views.push(store.view()),
                Step::Count { start, end, limit, view, revisions } => {
                    let newest = store.view();
                    let view = [&newest].into_iter().chain(views.iter().rev()).nth(view);
                    let view = view.unwrap_or(&newest);
                    let oldest = view.floor().map_or(1, Revision::get);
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
fn keys_that_were_counted_once_are_not_walked_for_later_pages() {
    let mut store = Store::new();
    put_all(&mut store, (0..1000).map(key));
    let begun = store.view();
    assert_eq!(to_walk(&begun, "\0", begun.revision()), Some(1000));
    assert_eq!(begun.range(&RangeRequest { limit: 10, ..everything() }).unwrap().count, 1000);
    store.write("key00500x=,-key00600,-key00601");
    let view = store.view();
    for at in [begun.revision(), view.revision()] {
        assert!(to_walk(&view, "key00123", at).unwrap() <= 2);
    }
    assert_eq!(counted(&view, everything()), 999);
}

#[test]
fn a_revision_from_before_more_changes_than_are_kept_is_walked() {
    let mut store = Store::new();
    put_all(&mut store, (0..100).map(key));
    let before = store.head.revision;
    assert_eq!(counted(&store.view(), everything()), 100);
    put_all(&mut store, (0..500).map(|number| key(number) + &"x".repeat(10_000)));
    let view = store.view();
    assert_eq!(to_walk(&view, "\0", before), None);
    assert_eq!(counted(&view, RangeRequest { revision: before.get(), ..everything() }), 100);
    assert_eq!(to_walk(&view, "\0", view.revision()), Some(0));
    assert_eq!(counted(&view, everything()), 600);
}
