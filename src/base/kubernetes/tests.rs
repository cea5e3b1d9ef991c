//! Value rendering tests. Real Kubernetes objects are covered by `tests/interop/past_test.go`.

use proptest::prelude::*;

use super::*;

fn lines(key: &str, value: &[u8]) -> Vec<String> {
    fields(key.as_bytes(), value).iter().map(format_field).collect()
}

#[test]
fn finds_latest_field_manager() {
    let field = |number: u8, bytes: &[u8]| {
        let mut out = Vec::new();
        prost::encoding::bytes::encode(number.into(), &bytes.to_vec(), &mut out);
        out
    };
    let entry = |name: &str, seconds| {
        field(17, &[field(1, name.as_bytes()), field(4, &[8, seconds])].concat())
    };
    let metadata = [entry("old", 1), entry("new", 9), entry("other", 2)].concat();
    let object = [b"k8s\0".to_vec(), field(2, &field(1, &metadata))].concat();
    assert_eq!(manager(&object).as_deref(), Some("new"));
    assert_eq!(manager(br#"{"metadata":{}}"#), None);
}

#[test]
fn renders_json_text_and_binary() {
    let object = br#"{"a":[1,{"b":"c"}],"metadata":{"managedFields":[2]}}"#;
    assert_eq!(lines("k", object), ["a[0]: 1", "a[1].b: c"]);
    assert_eq!(lines("k", b"two\nlines\x1b"), ["two\\nlines\\u{1b}"]);
    assert_eq!(lines("k", b"\xff"), ["(1 bytes, CRC32C ff000000)"]);
    assert_eq!(lines("k", b"k8s:enc:x"), ["(9 bytes, encrypted by the API server)"]);
}

#[test]
fn redacts_secret_data() {
    let secret = br#"{"apiVersion":"v1","kind":"Secret","data":{"p":"sesame"},"typeface":"sesame",
        "metadata":{"name":"n","annotations":{"last-applied":"sesame"}}}"#;
    for output in [lines("/other/prefix", secret), lines("/registry/secrets/a/b", b"sesame")] {
        assert!(output.concat().contains("(hidden)"), "{output:?}");
        assert!(!output.concat().contains("sesame"), "{output:?}");
    }
}

#[test]
fn diff_lists_only_changed_fields() {
    let (before, after) = (br#"{"a":1,"b":2,"c":3}"#, br#"{"a":1,"b":5,"d":4}"#);
    let lines = diff(&fields(b"k", before), &fields(b"k", after));
    assert_eq!(lines, ["- b: 2", "+ b: 5", "- c: 3", "+ d: 4"]);
}

proptest! {
    #[test]
    fn renders_malformed_pod(body in prop::collection::vec(0..40_u8, 0..120)) {
        let envelope = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12";
        let value = [envelope, &[body.len() as u8][..], &body].concat();
        prop_assert!(!fields(b"k", &value).is_empty());
    }
}
