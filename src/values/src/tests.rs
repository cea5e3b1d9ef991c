//! Value rendering tests. Real Kubernetes objects are covered by `tests/interop/past_test.go`.

use proptest::prelude::*;

use super::*;
use orrery_proto::mvccpb::KeyValue;

fn field(number: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    prost::encoding::bytes::encode(number.into(), &bytes.as_ref().to_vec(), &mut out);
    out
}

fn stored(version: &str, kind: &str, body: &[u8]) -> Vec<u8> {
    let type_meta = [field(1, version), field(2, kind)].concat();
    [protobuf::MAGIC, &field(1, type_meta), &field(2, body)].concat()
}

/// A NetworkPolicy with these ingress rules.
fn policy(rules: &[Vec<u8>]) -> Vec<u8> {
    let rules = Vec::from_iter(rules.iter().flat_map(|rule| field(2, rule)));
    stored("networking.k8s.io/v1", "NetworkPolicy", &field(2, [field(1, ""), rules].concat()))
}

fn kv(value: impl AsRef<[u8]>) -> KeyValue {
    KeyValue { value: value.as_ref().to_vec().into(), ..KeyValue::default() }
}

fn lines(blocks: &[Block]) -> Vec<String> {
    blocks.iter().flat_map(Block::lines).collect()
}

fn changes(old: impl AsRef<[u8]>, new: impl AsRef<[u8]>) -> Vec<String> {
    lines(&diff(Some(&kv(old)), Some(&kv(new))))
}

#[test]
fn finds_latest_field_manager() {
    let entry = |name: &str, seconds| field(17, [field(1, name), field(4, [8, seconds])].concat());
    let metadata = [entry("old", 1), entry("new", 9), entry("other", 2)].concat();
    assert_eq!(manager(&stored("v1", "Pod", &field(1, metadata))).as_deref(), Some("new"));
    assert_eq!(manager(br#"{"metadata":{}}"#), None);
}

#[test]
fn shows_text_as_stored_and_decodes_binary() {
    let json = r#"{"z":[{}],"a":1.10,"b":"1e3","metadata":{"managedFields":[]}}"#;
    assert_eq!(value(b"k", json.as_bytes()), json);
    assert_eq!(value(b"k", b"a\xff\n\\"), "(binary, with backslash escapes)\na\\xff\\n\n\\\\");
    assert!(value(b"k", &[0; BINARY_BYTES_MAX + 1]).starts_with("(65537 bytes, CRC32C "));
    assert_eq!(value(b"k", b"k8s:enc:x"), "(9 bytes, encrypted by the API server)");
    let allow_all = value(b"k", &policy(&[Vec::new()]));
    assert!(allow_all.ends_with("\nspec.podSelector: {}\nspec.ingress[0]: {}"), "{allow_all}");
}

#[test]
fn redacts_secret_data_but_shows_that_it_changed() {
    let json = r#"{"apiVersion":"v1","kind":"Secret","data":{"p":"sesame"},"typeface":"sesame",
        "metadata":{"name":"n","annotations":{"last-applied":"sesame"}}}"#;
    let binary = stored("v1", "Secret", &field(2, [field(1, "p"), field(2, "sesame")].concat()));
    for output in [
        value(b"/other/prefix", json.as_bytes()),
        value(b"/other/prefix", &binary),
        value(b"/other/prefix", &[&binary[..], b"\xff"].concat()),
        value(b"/registry/secrets/a/b", b"sesame"),
        changes(json, "text").concat(),
        changes(json, &binary).concat(),
    ] {
        assert!(output.contains("(hidden") || output.contains("CRC32C"), "{output}");
        assert!(!output.contains("sesame"), "{output}");
    }
    let changed = json.replacen("sesame", "other", 1);
    assert_eq!(changes(json, changed), ["- data.p: (hidden)", "+ data.p: (hidden, changed)"]);
}

#[test]
fn decoded_size_is_linear() {
    // A ResourceSlice's device with one attribute, which has a long name and many fields.
    let attribute = [field(1, "n".repeat(30_000)), field(2, [0x78, 1].repeat(30_000))].concat();
    let slice =
        stored("resource.k8s.io/v1", "ResourceSlice", &field(2, field(6, field(2, attribute))));
    assert!(value(b"k", &slice).contains("CRC32C"));
}

#[test]
fn shows_each_change_of_a_text() {
    assert_eq!(changes(r#"{"a":[]}"#, r#"{"a":[{}]}"#), [r#"- {"a":[]}"#, r#"+ {"a":[{}]}"#]);
    assert_eq!(changes("a", "a "), ["- a", "+ a⟨SP⟩"]);
    assert_eq!(changes("a", "a\n"), ["@ line 1", "  a", "+ "]);
    let text = |changed: &str| {
        let line = |n| if n % 90_000 == 5 { format!("{changed}\n") } else { format!("{n}\n") };
        String::from_iter((0..100_000).map(line))
    };
    let lines = changes(text("old"), text("new"));
    assert_eq!(lines.len(), 18);
    assert_eq!(lines[9..15], ["@ line 90003", "  90002", "  90003", "  90004", "- old", "+ new"]);
}

#[test]
fn shows_only_the_changed_parts_of_a_long_line() {
    let items = Vec::from_iter((100..200).map(|n| n.to_string())).join(",");
    let lines = changes(format!("[{items}]"), format!("[7,{}]", items.replace("150", "\"150\"")));
    let expected = [
        "- [100,101,102,103,104,105,…",
        "+ [7,100,101,102,103,104,105,…",
        "- …144,145,146,147,148,149,150,151,152,153,154,155,156,…",
        "+ …144,145,146,147,148,149,\"150\",151,152,153,154,155,156,…",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn shows_each_change_of_an_object() {
    assert_eq!(changes(policy(&[]), policy(&[Vec::new()])), ["+ spec.ingress[0]: {}"]);

    let port = |value: &[u8]| field(1, field(2, value));
    let rules = Vec::from_iter((1..=13).map(|number| port(&[0x10, number])));
    assert_eq!(
        changes(policy(&rules[1..]), policy(&rules)),
        ["+ spec.ingress[0].ports[0].port: 1"]
    );
    assert_eq!(
        changes(policy(&rules[..1]), policy(&[port(&field(3, "1"))])),
        ["- spec.ingress[0].ports[0].port: 1", "+ spec.ingress[0].ports[0].port: \"1\""]
    );

    // One peer with both selectors is their intersection, and two peers are their union.
    let both = field(2, [field(1, ""), field(2, "")].concat());
    let either = [field(2, field(1, "")), field(2, field(2, ""))].concat();
    assert_eq!(
        changes(policy(&[both]), policy(&[either])),
        [
            "- spec.ingress[0].from[0].namespaceSelector: {}",
            "+ spec.ingress[0].from[1].namespaceSelector: {}"
        ]
    );

    let config = |last: &str| {
        let entry = [field(1, "file"), field(2, "same\n".repeat(60) + last)].concat();
        stored("v1", "ConfigMap", &field(2, entry))
    };
    let expected = ["@ data.file, line 58", "  same", "  same", "  same", "- a", "+ b"];
    assert_eq!(changes(config("a"), config("b")), expected);
}

#[test]
fn a_version_without_its_predecessor_is_no_change() {
    let version = |version, value| KeyValue { version, ..kv(value) };
    let shown = |older: Option<KeyValue>, kv| lines(&version_diff(older.as_ref(), &kv));
    assert_eq!(shown(None, version(1, "a")), ["+ a"]);
    assert_eq!(shown(Some(version(1, "a")), version(2, "b")), ["- a", "+ b"]);
    assert_eq!(shown(Some(version(1, "a")), version(2, "a")).len(), 1);
    assert_eq!(shown(Some(version(1, "a")), version(3, "b"))[1..], ["  b"]);
    assert_eq!(shown(None, version(2, "b"))[1..], ["  b"]);
}

/// Texts whose differences are easily lost.
fn text() -> impl Strategy<Value = String> {
    let pieces = r#"([ \t\r\n,\\"t1{}\[\]\u{a0}\u{200b}]|⟨TAB⟩|⟨SP⟩|\.0|(word, ){40}){0,6}"#;
    prop::string::string_regex(pieces).unwrap()
}

fn any_value() -> impl Strategy<Value = Vec<u8>> {
    let body = || prop::collection::vec(0..40_u8, 0..12);
    prop_oneof![
        text().prop_map(String::into_bytes),
        prop::collection::vec(any::<u8>(), 0..8),
        body().prop_map(|body| stored("v1", "Pod", &body)),
        body().prop_map(|body| stored("v1", "Secret", &field(2, field(2, body)))),
        body().prop_map(|body| [ENCRYPTED_PREFIX, &body].concat()),
    ]
}

proptest! {
    #[test]
    fn only_equal_values_have_an_empty_diff(
        old in any_value(),
        other in any_value(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut similar = old.clone();
        if !old.is_empty() {
            *at.get_mut(&mut similar) = byte;
        }
        for new in [other, similar, old.clone()] {
            prop_assert_eq!(changes(&old, &new).is_empty(), old == new);
        }
    }

    #[test]
    fn different_texts_look_different(
        (start, old, new, end) in (text(), text(), text(), text()),
    ) {
        let lines = changes([&*start, &old, &end].concat(), [&*start, &new, &end].concat());
        let side = |other: char| {
            let own = lines.iter().filter(|line| !line.starts_with([other, '@']));
            Vec::from_iter(own.map(|line| line[2..].trim_end()))
        };
        prop_assert_eq!(side('+') == side('-'), old == new, "{:?}", lines);
    }
}

#[test]
fn a_secret_with_very_many_fields_is_hidden_as_a_whole() {
    let data = Vec::from_iter((0..20_000).map(|i| format!(r#""k{i}":"sesame""#))).join(",");
    let shown = |json: String| super::value(b"k", json.as_bytes());
    let head = r#""apiVersion":"v1","kind":"Secret""#;
    let nested = shown(format!(r#"{{{head},"data":{{{data}}}}}"#));
    assert_eq!(nested, "apiVersion: v1\ndata: (hidden)\nkind: Secret");
    assert_eq!(shown(format!("{{{head},{data}}}")), "(all fields): (hidden)");
}
