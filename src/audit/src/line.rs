//! The fields of a line of the audit log.
//!
//! Every member writes a line for every change. Most of it needs no escaping, which a serializer
//! would have to find out for each name.

use std::io::Write;

use serde::Serialize;

use orrery_proto::audit::Origin;
use orrery_types::MemberId;

/// Appends fields to an open JSON object that has at least one. Names must need no escaping.
pub struct Line<'a>(pub(super) &'a mut Vec<u8>);

impl Line<'_> {
    pub fn number(&mut self, name: &'static str, number: impl Into<i128> + Serialize) -> &mut Self {
        self.name(name).json(&number)
    }

    /// Adds a field, unless `text` is empty.
    pub fn text(&mut self, name: &'static str, text: &str) -> &mut Self {
        match text.as_bytes() {
            [] => self,
            bytes if is_plain(bytes) => self.name(name).quote(bytes),
            _ => self.name(name).json(text),
        }
    }

    /// Adds a key as the command line prints it.
    pub fn key(&mut self, name: &'static str, key: &[u8]) -> &mut Self {
        self.name(name).quote_key(key)
    }

    /// Adds an array of keys, unless it is empty.
    pub fn keys<'k>(
        &mut self,
        name: &'static str,
        mut keys: impl Iterator<Item = &'k [u8]>,
    ) -> &mut Self {
        let Some(first) = keys.next() else { return self };
        self.name(name).raw(b"[").quote_key(first);
        keys.fold(self, |line, key| line.raw(b",").quote_key(key)).raw(b"]")
    }

    /// Adds who made a request, and the member that received it.
    pub fn origin(&mut self, Origin { user, certificate, address, member }: &Origin) -> &mut Self {
        self.text("user", user).text("certificate", certificate).text("address", address);
        write!(self.name("member").0, "\"{}\"", MemberId(*member))
            .expect("a vector takes all bytes");
        self
    }

    fn name(&mut self, name: &str) -> &mut Self {
        self.raw(b",").quote(name.as_bytes()).raw(b":")
    }

    fn quote_key(&mut self, key: &[u8]) -> &mut Self {
        if is_plain(key) { self.quote(key) } else { self.json(&orrery_values::key(key)) }
    }

    pub(super) fn quote(&mut self, plain: &[u8]) -> &mut Self {
        self.raw(b"\"").raw(plain).raw(b"\"")
    }

    fn json(&mut self, value: &(impl Serialize + ?Sized)) -> &mut Self {
        serde_json::to_writer(&mut *self.0, value).expect("numbers and strings are serializable");
        self
    }

    pub(super) fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }
}

/// Returns whether `text` is printable ASCII that JSON does not escape.
fn is_plain(text: &[u8]) -> bool {
    // Without an early exit, the compiler checks many bytes at once.
    let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) & (byte != b'"') & (byte != b'\\');
    text.iter().fold(true, |all, byte| all & is_plain(*byte))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(fill: impl FnOnce(&mut Line<'_>)) -> Value {
        let mut text = br#"{"n":1"#.to_vec();
        fill(&mut Line(&mut text));
        text.push(b'}');
        serde_json::from_slice(&text).unwrap()
    }

    #[test]
    fn escapes_every_byte() {
        for byte in 0..=u8::MAX {
            let (key, text) = ([b'a', byte], format!("a{}", char::from(byte)));
            let line = parse(|line| {
                line.text("text", &text).key("key", &key).keys("all", [&key[..], b"b"].into_iter());
            });
            let key = orrery_values::key(&key);
            assert_eq!(line, json!({ "n": 1, "text": text, "key": key, "all": [key, "b"] }));
        }
    }

    #[test]
    fn distinct_keys_have_distinct_encodings() {
        let keys: [&[u8]; 8] = [
            b"\n",
            br"\n",
            b"\xff",
            br"\xff",
            b"\\\xff",
            br"\\\xff",
            "\u{202e}".as_bytes(),
            br"\u{202e}",
        ];
        let texts = keys.map(|key| parse(|line| _ = line.key("key", key)).to_string());
        assert!(texts.iter().all(|text| text.is_ascii()), "{texts:?}");
        assert_eq!(std::collections::BTreeSet::from(texts).len(), keys.len());
    }

    #[test]
    fn omits_empty_fields() {
        let origin = Origin { user: "ann".into(), member: 255, ..Origin::default() };
        let line = parse(|line| {
            line.origin(&origin).keys("put", [].into_iter()).number("count", 0);
        });
        assert_eq!(line, json!({ "n": 1, "user": "ann", "member": "ff", "count": 0 }));
    }
}
