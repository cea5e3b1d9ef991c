//! Tests of the request log format.

use super::*;
use orrery_proto::etcdserverpb::{Compare, RequestOp, request_op::Request as Op};

#[test]
fn cuts_long_keys_and_transactions() {
    let put = PutRequest { key: vec![b'k'; 1 << 20].into(), ..Default::default() };
    assert_eq!(put_text(&put), format!("key:\"{}\"... ", "k".repeat(KEY_BYTES_MAX)));
    let success = vec![RequestOp { request: Some(Op::RequestPut(put)) }; 128];
    let text = txn_text(&TxnRequest { success, ..Default::default() });
    assert_eq!(text.len(), TXN_BYTES_MAX + "...".len());
}

#[test]
fn formats_requests_without_values() {
    let put =
        PutRequest { key: "k\"1".into(), value: "secret".into(), lease: 7, ..Default::default() };
    assert_eq!(put_text(&put), r#"key:"k\"1" value_size:6 lease:7 "#);
    let range = RangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        limit: 3,
        serializable: true,
        ..Default::default()
    };
    assert_eq!(range_text(&range), r#"key:"a" range_end:"b" limit:3 serializable:true "#);
    let txn = TxnRequest {
        compare: vec![Compare { key: "c".into(), ..Default::default() }],
        success: vec![RequestOp { request: Some(Op::RequestPut(put)) }],
        failure: vec![RequestOp { request: Some(Op::RequestRange(range)) }],
    };
    let text = txn_text(&txn);
    assert_eq!(
        text,
        "compare:<key:\"c\" > success:<request_put:<key:\"k\\\"1\" value_size:6 lease:7 >> \
         failure:<request_range:<key:\"a\" range_end:\"b\" limit:3 serializable:true >>"
    );
    assert!(!text.contains("secret"));
}
