//! Tests of request validation and error precedence.

use super::*;
use orrery_proto::{
    command::{Command, command::Operation},
    etcdserverpb::Compare,
};
use std::sync::LazyLock;

static LIMITS: LazyLock<Settings> =
    LazyLock::new(|| Settings { max_request_bytes: 1000, max_txn_ops: 3, ..Settings::default() });

#[track_caller]
fn check<T>(outcome: Result<T, Invalid>, expected: Option<Invalid>) {
    assert_eq!(outcome.err(), expected);
}

fn get(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..Default::default() }
}

fn set(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), ..Default::default() }
}

fn operations(requests: impl IntoIterator<Item = Request>) -> Vec<RequestOp> {
    requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

fn txn_with(request: Request) -> TxnRequest {
    TxnRequest { success: operations([request]), ..Default::default() }
}

fn gets(count: usize) -> Vec<RequestOp> {
    operations((0..count).map(|_| Request::RequestRange(get("k"))))
}

fn compares(count: usize) -> Vec<Compare> {
    vec![Compare { key: "k".into(), ..Default::default() }; count]
}

#[test]
fn range_requires_key_and_valid_sort() {
    check(range(&get("k")), None);
    check(range(&get("\0")), None);
    check(range(&get("")), Some(Invalid::EmptyKey));
    for sort_order in [-1, 3] {
        check(range(&RangeRequest { sort_order, ..get("k") }), Some(Invalid::SortOption));
    }
    for sort_target in [-1, 5] {
        check(range(&RangeRequest { sort_target, ..get("k") }), Some(Invalid::SortOption));
    }
    check(range(&RangeRequest { sort_order: 9, ..get("") }), Some(Invalid::EmptyKey));
    // The store treats these as "latest" and "no limit".
    check(range(&RangeRequest { revision: -7, limit: -7, ..get("k") }), None);
}

#[test]
fn range_stream_rejects_sorts_and_filters() {
    let sorted = |order: SortOrder, target: SortTarget| RangeRequest {
        sort_order: order.into(),
        sort_target: target.into(),
        ..get("k")
    };
    check(range_stream(&get("k")), None);
    check(range_stream(&sorted(SortOrder::Ascend, SortTarget::Key)), None);
    check(range_stream(&sorted(SortOrder::Descend, SortTarget::Key)), Some(Invalid::StreamSorted));
    check(range_stream(&sorted(SortOrder::Ascend, SortTarget::Mod)), Some(Invalid::StreamSorted));
    check(range_stream(&sorted(SortOrder::None, SortTarget::Value)), None);
    let filtered = RangeRequest { max_create_revision: 1, ..get("k") };
    check(range_stream(&filtered), Some(Invalid::StreamFiltered));
    check(range_stream(&get("")), Some(Invalid::EmptyKey));
}

#[test]
fn put_requires_key_and_rejects_ignored_fields() {
    let check = |request: PutRequest, expected| check(put(&request, &LIMITS), expected);
    check(set("k"), None);
    check(set(""), Some(Invalid::EmptyKey));
    let with_value = PutRequest { value: "v".into(), ignore_value: true, ..set("k") };
    check(with_value, Some(Invalid::ValueProvided));
    check(PutRequest { lease: 1, ignore_lease: true, ..set("k") }, Some(Invalid::LeaseProvided));
    check(PutRequest { lease: -1, ignore_value: true, ..set("k") }, None);
    check(PutRequest { value: "v".into(), lease: 1, ..set("k") }, None);
}

#[test]
fn accepts_binary_keys() {
    for key in [&b"\0"[..], b"\xff\xfe", b"a\0b"] {
        let request = PutRequest { key: key.into(), ..Default::default() };
        check(put(&request, &LIMITS), None);
    }
}

#[test]
fn size_limit_is_inclusive() {
    let sized = |value: usize| PutRequest { value: vec![7; value].into(), ..set("k") };
    let overhead = sized(900).encoded_len() - 900 + ENTRY_OVERHEAD_BYTES + 2;
    let at_limit = sized(LIMITS.max_request_bytes - overhead);
    check(put(&at_limit, &LIMITS), None);
    let over_limit = sized(LIMITS.max_request_bytes - overhead + 1);
    check(put(&over_limit, &LIMITS), Some(Invalid::RequestTooLarge));
    let txn_of = |value| txn_with(Request::RequestPut(sized(value)));
    check(size(&txn_of(900), &LIMITS), None);
    check(size(&txn_of(1000), &LIMITS), Some(Invalid::RequestTooLarge));
    let delete = DeleteRangeRequest { key: vec![7; 1000].into(), ..Default::default() };
    check(delete_range(&delete, &LIMITS), Some(Invalid::RequestTooLarge));
}

#[test]
fn txn_limit_applies_to_longest_list() {
    let check = |compare, success, failure, expected| {
        let request = TxnRequest {
            compare: compares(compare),
            success: gets(success),
            failure: gets(failure),
        };
        check(txn(&request, &LIMITS), expected);
    };
    check(3, 3, 3, None);
    check(4, 0, 0, Some(Invalid::TooManyOperations));
    check(0, 4, 0, Some(Invalid::TooManyOperations));
    check(0, 0, 4, Some(Invalid::TooManyOperations));
}

#[test]
fn nested_txn_gets_remaining_ops() {
    let check = |outer: usize, inner: usize, expected| {
        let nested = TxnRequest { failure: gets(inner), ..Default::default() };
        let mut success = gets(outer - 1);
        success.extend(operations([Request::RequestTxn(nested)]));
        check(txn(&TxnRequest { success, ..Default::default() }, &LIMITS), expected);
    };
    check(1, 2, None);
    check(2, 1, None);
    check(2, 2, Some(Invalid::TooManyOperations));
    check(3, 0, None);
    check(3, 1, Some(Invalid::TooManyOperations));
}

/// Builds a transaction nested `times` deep.
fn nested(times: usize) -> TxnRequest {
    let innermost = TxnRequest { compare: compares(1), success: gets(1), ..Default::default() };
    (0..times).fold(innermost, |inner, _| txn_with(Request::RequestTxn(inner)))
}

/// A transaction nested 49 times decodes as a request, but exceeds the decoder's depth limit inside
/// its command, and would stop every member that applies it. Nesting is therefore limited to 32.
#[test]
fn accepted_txn_decodes_from_log() {
    let limits = Settings { max_txn_ops: 1000, max_request_bytes: 1 << 20, ..*LIMITS };
    for times in 0..60 {
        let request = nested(times);
        if txn(&request, &limits).is_ok() {
            let operation = Some(Operation::Txn(request));
            let command = Command { operation, ..Default::default() };
            let decoded = Command::decode(command.encode_to_vec().as_slice());
            assert_eq!(decoded, Ok(command), "nested {times} times");
        }
    }
    check(txn(&nested(NESTED_MAX), &limits), None);
    check(txn(&nested(NESTED_MAX + 1), &limits), Some(Invalid::TooManyOperations));
}

#[test]
fn validates_both_branches() {
    let cases = [
        (Some(Request::RequestRange(get(""))), Invalid::EmptyKey),
        (Some(Request::RequestPut(set(""))), Invalid::EmptyKey),
        (Some(Request::RequestDeleteRange(DeleteRangeRequest::default())), Invalid::EmptyKey),
        (
            Some(Request::RequestRange(RangeRequest { sort_order: 3, ..get("k") })),
            Invalid::SortOption,
        ),
        (None, Invalid::EmptyOperation),
    ];
    for (request, expected) in cases {
        let faulty = vec![RequestOp { request }];
        let in_success = TxnRequest { success: faulty.clone(), ..Default::default() };
        let in_failure = TxnRequest { failure: faulty, ..Default::default() };
        let nested = txn_with(Request::RequestTxn(in_failure.clone()));
        for request in [in_success, in_failure, nested] {
            check(txn(&request, &LIMITS), Some(expected));
        }
    }
    let compare = vec![Compare::default()];
    check(txn(&TxnRequest { compare, ..Default::default() }, &LIMITS), Some(Invalid::EmptyKey));
}

#[test]
fn error_precedence_matches_etcd() {
    let twice = || operations([Request::RequestPut(set("k")), Request::RequestPut(set("k"))]);
    let check = |request: TxnRequest, expected| check(txn(&request, &LIMITS), Some(expected));
    let empty_key = operations([Request::RequestPut(set(""))]);
    check(
        TxnRequest { compare: compares(4), success: empty_key.clone(), ..Default::default() },
        Invalid::TooManyOperations,
    );
    check(
        TxnRequest { success: twice(), failure: empty_key, ..Default::default() },
        Invalid::EmptyKey,
    );
    let large = PutRequest { value: vec![7; 2000].into(), ..set("z") };
    let failure = operations([Request::RequestPut(large)]);
    check(TxnRequest { success: twice(), failure, ..Default::default() }, Invalid::DuplicateKey);
}

#[test]
fn lease_accepts_any_id_and_ttl_up_to_max() {
    let grant = |ttl, id| lease_grant(&LeaseGrantRequest { ttl, id });
    for ttl in [i64::MIN, -1, 0, 1, 9_000_000_000] {
        check(grant(ttl, -5), None);
    }
    check(grant(9_000_000_001, 0), Some(Invalid::LeaseTtlTooLarge));
    check(grant(i64::MAX, 0), Some(Invalid::LeaseTtlTooLarge));
    check(lease_revoke(&LeaseRevokeRequest { id: 0 }), Some(Invalid::NoLease));
    check(lease_revoke(&LeaseRevokeRequest { id: -5 }), None);
}

#[test]
fn member_urls_require_scheme_host_and_port() {
    for good in ["http://a:1", "https://10.0.0.1:2380", "http://[::1]:2380", "unix:///tmp/s"] {
        check(member_urls(&[good.to_owned()]), None);
    }
    let bad = [
        "",
        "a:1",
        "http://a",
        "http://a:",
        "http://:x",
        "http://a:1/",
        "http://a:1/p",
        "ftp://a:1",
        "http://a:99999",
        "http://u@a:1",
        "unix://",
    ];
    for bad in bad {
        check(member_urls(&[bad.to_owned()]), Some(Invalid::MemberUrls));
        let mixed = ["http://a:1".to_owned(), bad.to_owned()];
        check(member_urls(&mixed), Some(Invalid::MemberUrls));
    }
    check(member_urls(&[]), Some(Invalid::MemberUrls));
    let urls = member_urls(&["http://b:1 ".to_owned(), " http://a:1".to_owned()]).unwrap();
    assert_eq!(urls, ["http://a:1", "http://b:1"]);
}
