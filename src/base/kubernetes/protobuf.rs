//! Kubernetes' built-in kinds, which it stores as protocol buffers.
//!
//! `fields.txt` has a line for each message: its name, then `number:name:type` for each field. A
//! type is a message, or `s`tring, bytes (`x`), `i`nteger, `b`oolean, `t`ime, `q`uantity, or
//! integer or string (`n`); a capital means that zero is worth showing. `[]` before it makes a
//! list, `{}` a map. `make kubernetes-fields` writes it. Fields that it lacks go by their numbers.

use std::{collections::HashMap, sync::LazyLock};

use chrono::{DateTime, SecondsFormat};
use prost::encoding::decode_varint;

use super::{Fields, below, is_bookkeeping, text};

const MAGIC: &[u8] = b"k8s\0";

/// Deeper than any kind goes.
const DEPTH_MAX: usize = 32;

/// Name and type, by message and number.
type Table = HashMap<(&'static str, u64), (&'static str, &'static str)>;

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let line = |line: &'static str| {
        let (message, fields) = line.split_once(' ').unwrap_or_default();
        fields.split(' ').filter_map(move |field| {
            let (number, rest) = field.split_once(':')?;
            Some(((message, number.parse().ok()?), rest.split_once(':')?))
        })
    };
    include_str!("fields.txt").lines().flat_map(line).collect()
});

#[derive(Clone, Copy)]
enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// `None` if it is no such object.
pub(super) fn fields(value: &[u8]) -> Option<Fields> {
    let envelope = parse(value.strip_prefix(MAGIC)?)?;
    let about = parse(bytes(&envelope, 1))?;
    let (version, kind) = (text(bytes(&about, 1)), text(bytes(&about, 2)));
    let (object, message) = (parse(bytes(&envelope, 2))?, format!("{version}/{kind}"));
    let mut fields = vec![("apiVersion".to_owned(), version), ("kind".to_owned(), kind)];
    // All kinds begin with their metadata.
    let message = if TABLE.contains_key(&(&*message, 1)) { &message } else { "Object" };
    walk(("", 0), message, &object, &mut fields);
    Some(fields)
}

fn parse(mut rest: &[u8]) -> Option<Vec<(u64, Wire<'_>)>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let (tag, number) = (decode_varint(&mut rest).ok()?, decode_varint(&mut rest).ok()?);
        let value = match tag & 7 {
            0 => Wire::Number(number),
            2 => Wire::Bytes(rest.split_off(..usize::try_from(number).ok()?)?),
            _ => return None,
        };
        fields.push((tag >> 3, value));
    }
    Some(fields)
}

fn find<'a>(fields: &[(u64, Wire<'a>)], number: u64) -> Option<Wire<'a>> {
    fields.iter().find(|(found, _)| *found == number).map(|(_, value)| *value)
}

fn bytes<'a>(fields: &[(u64, Wire<'a>)], number: u64) -> &'a [u8] {
    if let Some(Wire::Bytes(bytes)) = find(fields, number) { bytes } else { &[] }
}

fn walk((path, depth): (&str, usize), message: &str, all: &[(u64, Wire<'_>)], out: &mut Fields) {
    let mut seen: HashMap<u64, usize> = HashMap::new();
    for (number, value) in all {
        let unknown = format!("#{number}");
        let (name, kind) = TABLE.get(&(message, *number)).copied().unwrap_or((&unknown, ""));
        let (path, count) = (below(path, name), seen.entry(*number).or_default());
        let at = std::mem::replace(count, *count + 1);
        match (kind.split_at_checked(2), value) {
            _ if is_bookkeeping(&path) => {}
            (Some(("[]", kind)), _) => show((format!("{path}[{at}]"), depth), kind, *value, out),
            (Some(("{}", kind)), Wire::Bytes(entry)) => {
                let entry = parse(entry).unwrap_or_default();
                let (path, value) = (below(&path, &text(bytes(&entry, 1))), bytes(&entry, 2));
                match value {
                    [] => out.push((path, String::new())),
                    _ => show((path, depth), kind, Wire::Bytes(value), out),
                }
            }
            _ => show((path, depth), kind, *value, out),
        }
    }
}

fn show((path, depth): (String, usize), kind: &str, value: Wire<'_>, out: &mut Fields) {
    let shown = match (kind, value) {
        ("i" | "b" | "", Wire::Number(0)) | (_, Wire::Bytes([])) => return,
        ("b" | "B", Wire::Number(number)) => (number != 0).to_string(),
        (_, Wire::Number(number)) => number.cast_signed().to_string(),
        ("s" | "x", Wire::Bytes(value)) => text(value),
        ("", Wire::Bytes(value)) if !value.iter().any(u8::is_ascii_control) => text(value),
        (_, Wire::Bytes(value)) => match (kind, parse(value).filter(|_| depth < DEPTH_MAX)) {
            (_, None) => text(value),
            ("q", Some(parts)) => text(bytes(&parts, 1)),
            ("n", Some(parts)) => match (bytes(&parts, 3), find(&parts, 2)) {
                ([], Some(Wire::Number(number))) => number.cast_signed().to_string(),
                (name, _) => text(name),
            },
            ("t", Some(parts)) => {
                let Some(Wire::Number(secs)) = find(&parts, 1) else { return };
                let time = DateTime::from_timestamp(secs.cast_signed(), 0).unwrap_or_default();
                time.to_rfc3339_opts(SecondsFormat::Secs, true)
            }
            (message, Some(parts)) => return walk((&path, depth + 1), message, &parts, out),
        },
    };
    out.push((path, shown));
}
