//! Tests that compare the YAML reader with etcd's.

use super::*;

/// Inputs as JSON strings, each with etcd's result: JSON or an error. A test in `tests/interop`
/// checks this file against etcd's reader.
const RECORDED: &str = include_str!("../../../../tests/golden/yaml.txt");

/// Intentional differences from etcd.
const OURS: &[(&str, &str)] = &[
    ("%YAML 1.2\n---\na: 1", r#"{"a":1}"#),
    ("a: [http://x/?b=1]", r#"{"a":["http://x/?b=1"]}"#),
    ("a: [b:, c]", "yaml: found unexpected ':'"),
    ("~: a", "unsupported map key of type: null"),
];

fn made(bytes: &[u8]) -> String {
    match read(bytes) {
        Ok(document) => json(document.value()),
        Err(error) => {
            let words = error.to_string();
            words.trim_start_matches("error converting YAML to JSON: ").to_owned()
        }
    }
}

fn json(value: Value<'_>) -> String {
    let quoted = |text: &str| serde_json::to_string(text).unwrap().replace('<', r"\u003c");
    let joined = |parts: Vec<String>| parts.join(",");
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(choice) => choice.to_string(),
        Value::Number { json, .. } => json.to_owned(),
        Value::Text(text) => quoted(text),
        Value::List(list) => format!("[{}]", joined(list.items().map(json).collect())),
        Value::Map(map) => {
            let pair = |(key, value): (String, _)| format!("{}:{}", quoted(&key), json(value));
            format!("{{{}}}", joined(map.settings().into_iter().map(pair).collect()))
        }
    }
}

#[test]
fn every_form_means_what_it_means_to_etcd() {
    for line in RECORDED.lines() {
        let (form, recorded) = line.split_once('\t').unwrap();
        let form: String = serde_json::from_str(form).unwrap();
        let made = made(form.as_bytes());
        match OURS.iter().find(|(other, _)| *other == form) {
            Some((_, ours)) => assert_eq!(made, *ours, "{form}"),
            // etcd appends Go's rendering of the key.
            None if made.starts_with("yaml: invalid map key") => {
                assert!(recorded.starts_with(&made), "{form}: {made}");
            }
            None => assert_eq!(made, recorded, "{form}"),
        }
    }
}

#[test]
fn a_file_may_be_in_utf_16_and_have_a_byte_order_mark() {
    #[track_caller]
    fn check(bytes: &[u8], expected: &str) {
        assert_eq!(made(bytes), expected, "{bytes:x?}");
    }
    let both = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
        "\u{feff}a: [é, 😀]\r\n".encode_utf16().flat_map(unit).collect()
    };
    check(&both(u16::to_le_bytes), r#"{"a":["é","😀"]}"#);
    check(&both(u16::to_be_bytes), r#"{"a":["é","😀"]}"#);
    check("\u{feff}a: é".as_bytes(), r#"{"a":"é"}"#);
    // The messages are etcd's.
    check(b"\xff\xfea\0:", "yaml: incomplete UTF-16 character");
    check(b"\xff\xfe\x00\xde", "yaml: unexpected low surrogate area");
    check(b"\xff\xfe\x3d\xd8a\0", "yaml: expected low surrogate area");
    check(b"a\0:\0", "yaml: control characters are not allowed");
    check(b"a: \xe9t\xe9", "yaml: invalid trailing UTF-8 octet");
    check(b"a: \xe9", "yaml: incomplete UTF-8 octet sequence");
    check(b"a: \x80", "yaml: invalid leading UTF-8 octet");
}

#[test]
fn what_is_too_deep_is_refused_in_etcds_words() {
    #[track_caller]
    fn check(part: &str, times: usize, expected: &str) {
        assert_eq!(made(part.repeat(times).as_bytes()), expected, "{part:?}");
    }
    let words = "yaml: exceeded max depth of 10000";
    check("- ", 20_000, words);
    check("[", 20_000, words);
    // The maximum depth does not overflow the stack.
    let deep = read(format!("{}a", "- ".repeat(9_999)).as_bytes()).unwrap();
    assert!(matches!(deep.value(), Value::List(_)));
    let merges = format!("a: {}{{b: 1}}{}", "{<<: ".repeat(300), "}".repeat(300));
    assert_eq!(made(merges.as_bytes()), r#"{"a":{"b":1}}"#);
}

#[test]
fn aliases_that_multiply_are_refused_in_etcds_words() {
    let mut text = "a: &a [x, x, x, x, x, x, x, x, x]\n".to_owned();
    for (before, name) in ('a'..'h').zip('b'..='h') {
        text += &format!("{name}: &{name} [{}]\n", vec![format!("*{before}"); 9].join(", "));
    }
    assert_eq!(made(text.as_bytes()), "yaml: document contains excessive aliasing");
    let few = format!(
        "a: &a {{b: 1}}\n{}",
        (0..100).map(|at| format!("c{at}: *a\n")).collect::<String>()
    );
    assert!(made(few.as_bytes()).ends_with(r#""c99":{"b":1}}"#));
}

/// Each of these inputs would crash the unguarded parser.
#[test]
fn what_the_parser_cannot_take_is_kept_from_it() {
    #[track_caller]
    fn check(text: &str, expected: &str) {
        assert_eq!(made(text.as_bytes()), expected, "{text:?}");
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
