//! Checks paginated Ranges against a naive in-memory implementation.

use bytes::Bytes;
use proptest::prelude::*;

use super::{Store, range_all};
use crate::mvcc::View;
use orrery_proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::KeyValue,
};

/// A page targets 256 KiB, and one batched read may add as much again.
const PAGE_BYTES_MAX: usize = 512 << 10;

const KEYS: i64 = 80;

/// Returns a store with overwritten and deleted keys, and enough data for several pages.
fn populated_store() -> Store {
    let value = |number: i64| format!("{}{}", number * 7 % 10, "x".repeat(10_000));
    let mut store = Store::new();
    for number in 0..KEYS {
        store.write(&format!("key{:02}={}", number * 37 % KEYS, value(number)));
    }
    for number in (0..KEYS).step_by(3) {
        store.write(&format!("key{number:02}={}", value(number + 5)));
    }
    for number in (0..KEYS).step_by(11) {
        store.write(&format!("-key{number:02}"));
    }
    store
}

/// Reads all live keys with point lookups.
fn get_each(view: &View) -> Vec<KeyValue> {
    let get = |number: i64| {
        let request = RangeRequest { key: format!("key{number:02}").into(), ..Default::default() };
        view.range(&request).unwrap().kvs.pop()
    };
    (0..KEYS).filter_map(get).collect()
}

fn expected(all: &[KeyValue], newest: i64, request: &RangeRequest) -> RangeResponse {
    let within = |number: i64, min: i64, max: i64| {
        (min == 0 || number >= min) && (max == 0 || number <= max)
    };
    let mut kvs = all.to_vec();
    kvs.retain(|kv| kv.key >= request.key && kv.key < request.range_end);
    let count = kvs.len() as i64;
    let filtered = request.min_mod_revision != 0 || request.max_create_revision != 0;
    let limit = if request.limit == 0 { usize::MAX - 1 } else { request.limit as usize };
    if request.sort_order() == SortOrder::None && !filtered {
        kvs.truncate(limit + 1);
    }
    kvs.retain(|kv| within(kv.mod_revision, request.min_mod_revision, 0));
    kvs.retain(|kv| within(kv.create_revision, 0, request.max_create_revision));
    if request.sort_order() == SortOrder::Descend {
        kvs.reverse();
    }
    // Ties stay in key order, even in a descending sort.
    let sort_key = |kv: &KeyValue| match request.sort_target() {
        SortTarget::Key => (0, Bytes::new()),
        SortTarget::Version => (kv.version, Bytes::new()),
        SortTarget::Create => (kv.create_revision, Bytes::new()),
        SortTarget::Mod => (kv.mod_revision, Bytes::new()),
        SortTarget::Value => (0, kv.value.clone()),
    };
    if request.sort_target() != SortTarget::Key {
        kvs.sort_by(|a, b| a.key.cmp(&b.key));
        kvs.sort_by(|a, b| match request.sort_order() {
            SortOrder::Descend => sort_key(b).cmp(&sort_key(a)),
            SortOrder::None | SortOrder::Ascend => sort_key(a).cmp(&sort_key(b)),
        });
    }
    if request.count_only {
        kvs.clear();
    }
    let more = kvs.len() > limit;
    kvs.truncate(limit);
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    let header = Some(ResponseHeader { revision: newest, ..Default::default() });
    RangeResponse { header, kvs, more, count }
}

fn request() -> impl Strategy<Value = RangeRequest> {
    let revision = || prop_oneof![2 => Just(0i64), 1 => 1..KEYS * 3 / 2];
    let key = || (0..KEYS + 5).prop_map(|number| Bytes::from(format!("key{number:02}")));
    let ends = prop_oneof![Just((Bytes::from("a"), Bytes::from("z"))), (key(), key())];
    let limit = prop_oneof![Just(0i64), 1..KEYS + 2];
    let order = (0..3i32, 0..5i32);
    let flags = (any::<bool>(), prop::bool::weighted(0.1));
    (ends, limit, order, flags, revision(), revision()).prop_map(
        |((key, range_end), limit, (order, target), (keys_only, count_only), min, max)| {
            RangeRequest {
                key,
                range_end,
                limit,
                sort_order: order,
                sort_target: target,
                keys_only,
                count_only,
                min_mod_revision: min,
                max_create_revision: max,
                ..Default::default()
            }
        },
    )
}

#[test]
fn paged_range_matches_model() {
    let store = populated_store();
    let view = store.view();
    let (all, newest) = (get_each(&view), view.revision().get());
    proptest!(ProptestConfig::with_cases(300), |(request in request())| {
        let expected = expected(&all, newest, &request);
        prop_assert_eq!(view.range(&request).unwrap(), expected);
    });
}

#[test]
fn large_range_is_split_into_pages() {
    let store = populated_store();
    let view = store.view();
    for order in [SortOrder::None, SortOrder::Descend] {
        let mut request = range_all();
        request.set_sort_order(order);
        let mut pages = view.pages(&request).unwrap();
        let mut read = 0;
        while !pages.is_done() {
            let page = view.next_page(&mut pages).unwrap();
            let bytes: usize = page.iter().map(|kv| kv.value.len()).sum();
            assert!((1..=PAGE_BYTES_MAX).contains(&bytes), "{bytes} in a page");
            read += 1;
        }
        assert!(read > 2, "{read} pages");
    }
}

const LARGE_BYTES: usize = 600 << 10;

/// Lists values of the given sizes in both directions, with and without a limit, and checks that no
/// page has more than one large value.
#[track_caller]
fn check_page_bound(sizes: &[usize]) {
    let mut store = Store::new();
    for (number, size) in sizes.iter().enumerate() {
        store.write(&format!("key{number:02}={}", "x".repeat(*size)));
    }
    let view = store.view();
    let (all, newest) = (get_each(&view), view.revision().get());
    let max = sizes.len() as i64 - 2;
    for (order, limit) in [(SortOrder::None, 0), (SortOrder::None, max), (SortOrder::Descend, 0)] {
        let (key, range_end, sort_order) = ("a".into(), "z".into(), order.into());
        let request = RangeRequest { key, range_end, limit, sort_order, ..Default::default() };
        let (mut pages, mut kvs) = (view.pages(&request).unwrap(), Vec::new());
        while !pages.is_done() {
            let page = view.next_page(&mut pages).unwrap();
            let large = page.iter().filter(|kv| kv.value.len() == LARGE_BYTES).count();
            assert!(large <= 1, "{large} large values on a page of {request:?}");
            kvs.extend(page);
        }
        let is_equal = RangeResponse { kvs, ..pages.summary() } == expected(&all, newest, &request);
        assert!(is_equal, "{request:?}");
    }
}

#[test]
fn page_size_is_bounded_with_large_values() {
    check_page_bound(&[LARGE_BYTES; 5]);
    check_page_bound(&[&[1; 40][..], &[LARGE_BYTES; 5], &[1; 30]].concat());
    check_page_bound(&[1, LARGE_BYTES].repeat(5));
}
