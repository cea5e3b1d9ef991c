//! Tests that compare the YAML reader with etcd's.

use super::*;

/// Inputs as JSON strings, each with etcd's result: JSON or an error. A test in `tests/interop`
/// checks this file against etcd's reader.
const GOLDEN: &str = include_str!("../../../../../tests/golden/yaml.txt");

/// Intentional differences from etcd.
const DEVIATIONS: &[(&str, &str)] = &[
    ("%YAML 1.2\n---\na: 1", r#"{"a":1}"#),
    ("a: [http://x/?b=1]", r#"{"a":["http://x/?b=1"]}"#),
    ("a: [b:, c]", "yaml: found unexpected ':'"),
    ("~: a", "unsupported map key of type: null"),
];

fn convert(bytes: &[u8]) -> String {
    match read(bytes) {
        Ok(document) => json(document.value()),
        Err(error) => {
            let message = error.to_string();
            message.trim_start_matches("error converting YAML to JSON: ").to_owned()
        }
    }
}

fn json(value: Value<'_>) -> String {
    let quoted = |text: &str| serde_json::to_string(text).unwrap().replace('<', r"\u003c");
    let joined = |parts: Vec<String>| parts.join(",");
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(flag) => flag.to_string(),
        Value::Number { json, .. } => json.to_owned(),
        Value::Text(text) => quoted(text),
        Value::List(list) => format!("[{}]", joined(list.items().map(json).collect())),
        Value::Map(map) => {
            let pair = |(key, value): (String, _)| format!("{}:{}", quoted(&key), json(value));
            format!("{{{}}}", joined(map.entries().into_iter().map(pair).collect()))
        }
    }
}

/// Any difference from etcd's reader can silently drop a setting. For example, ignoring a merge key
/// loses `client-cert-auth`, so the member accepts clients without certificates.
#[test]
fn matches_etcd_golden_file() {
    for line in GOLDEN.lines() {
        let (input, golden) = line.split_once('\t').unwrap();
        let input: String = serde_json::from_str(input).unwrap();
        let actual = convert(input.as_bytes());
        match DEVIATIONS.iter().find(|(other, _)| *other == input) {
            Some((_, expected)) => assert_eq!(actual, *expected, "{input}"),
            // etcd appends Go's rendering of the key.
            None if actual.starts_with("yaml: invalid map key") => {
                assert!(golden.starts_with(&actual), "{input}: {actual}");
            }
            None => assert_eq!(actual, golden, "{input}"),
        }
    }
}

#[test]
fn reads_utf16_and_bom() {
    #[track_caller]
    fn check(bytes: &[u8], expected: &str) {
        assert_eq!(convert(bytes), expected, "{bytes:x?}");
    }
    let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
        "\u{feff}a: [é, 😀]\r\n".encode_utf16().flat_map(unit).collect()
    };
    check(&utf16(u16::to_le_bytes), r#"{"a":["é","😀"]}"#);
    check(&utf16(u16::to_be_bytes), r#"{"a":["é","😀"]}"#);
    check("\u{feff}a: é".as_bytes(), r#"{"a":"é"}"#);
    check(b"\xff\xfea\0:", "yaml: the file is neither UTF-8 nor UTF-16 with a byte order mark");
    check(b"\xff\xfe\x00\xde", "yaml: the file is neither UTF-8 nor UTF-16 with a byte order mark");
    check(
        b"\xff\xfe\x3d\xd8a\0",
        "yaml: the file is neither UTF-8 nor UTF-16 with a byte order mark",
    );
    check(b"a\0:\0", "yaml: control characters are not allowed");
    check(b"a: \xe9t\xe9", "yaml: the file is neither UTF-8 nor UTF-16 with a byte order mark");
    check(b"a: \xe9", "yaml: the file is neither UTF-8 nor UTF-16 with a byte order mark");
    check(b"a: \x80", "yaml: the file is neither UTF-8 nor UTF-16 with a byte order mark");
}

#[test]
fn rejects_excessive_depth() {
    #[track_caller]
    fn check(part: &str, times: usize, expected: &str) {
        assert_eq!(convert(part.repeat(times).as_bytes()), expected, "{part:?}");
    }
    let message = "yaml: exceeded max depth of 10000";
    check("- ", 20_000, message);
    check("[", 20_000, message);
    // The maximum depth does not overflow the stack.
    let deep = read(format!("{}a", "- ".repeat(9_999)).as_bytes()).unwrap();
    assert!(matches!(deep.value(), Value::List(_)));
    let merges = format!("a: {}{{b: 1}}{}", "{<<: ".repeat(300), "}".repeat(300));
    assert_eq!(convert(merges.as_bytes()), r#"{"a":{"b":1}}"#);
}

#[test]
fn rejects_excessive_aliasing() {
    let mut text = "a: &a [x, x, x, x, x, x, x, x, x]\n".to_owned();
    for (prev, name) in ('a'..'h').zip('b'..='h') {
        text += &format!("{name}: &{name} [{}]\n", vec![format!("*{prev}"); 9].join(", "));
    }
    assert_eq!(convert(text.as_bytes()), "yaml: document contains excessive aliasing");
    let few =
        format!("a: &a {{b: 1}}\n{}", (0..100).map(|i| format!("c{i}: *a\n")).collect::<String>());
    assert!(convert(few.as_bytes()).ends_with(r#""c99":{"b":1}}"#));
}

/// Each of these inputs would crash the unguarded parser.
#[test]
fn avoids_parser_crashes() {
    #[track_caller]
    fn check(text: &str, expected: &str) {
        assert_eq!(convert(text.as_bytes()), expected, "{text:?}");
    }
    check("a: |\n  b", r#"{"a":"b"}"#);
    check("a: |\n  b  ", r#"{"a":"b  "}"#);
    check("a: |+\n  b", r#"{"a":"b"}"#);
    check("a: |\n  b\n    ", r#"{"a":"b\n"}"#);
    check("a: \"b\\", "yaml: line 2: found unexpected end of stream");
    check("a: [!!str, b]", r#"{"a":["","b"]}"#);
    check("a: [!<b>, 'c!', d!\t, \"e !,f\"]", r#"{"a":["","c!","d!","e !,f"]}"#);
    check("a: b!,\t\t\t\t\t\t\t\t,", "yaml: found too many tabs before a comma");
}
