//! Key ranges addressed by requests.

use bytes::Bytes;

/// A contiguous range of keys, decoded from etcd's `key` and `range_end`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyRange {
    /// A single key: `range_end` is empty.
    One(Bytes),
    /// Keys in `[start, end)`; empty when `end <= start`.
    Between(Bytes, Bytes),
    /// All keys from this one on: `range_end` is a single NUL byte.
    From(Bytes),
}

impl KeyRange {
    pub fn from_wire(key: Bytes, range_end: Bytes) -> KeyRange {
        if range_end.is_empty() {
            KeyRange::One(key)
        } else if range_end.as_ref() == [0] {
            KeyRange::From(key)
        } else {
            KeyRange::Between(key, range_end)
        }
    }

    /// Returns the inclusive lower bound.
    pub fn start(&self) -> &Bytes {
        match self {
            KeyRange::One(start) | KeyRange::Between(start, _) | KeyRange::From(start) => start,
        }
    }

    /// Returns whether some key with `prefix` is in the range.
    pub fn overlaps_prefix(&self, prefix: &[u8]) -> bool {
        let first = prefix.max(self.start());
        first.starts_with(prefix) && self.contains(first)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::One(single) => key == single,
            KeyRange::Between(start, end) => start.as_ref() <= key && key < end.as_ref(),
            KeyRange::From(start) => start.as_ref() <= key,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_overlap_with_prefix() {
        for (key, end, expected) in [
            ("b/1", "", true),
            ("b", "", false),
            ("a", "b/", false),
            ("a", "b/0", true),
            ("b/5", "b/1", false),
            ("b0", "\0", false),
            ("\0", "\0", true),
        ] {
            let range = KeyRange::from_wire(key.into(), end.into());
            assert_eq!(range.overlaps_prefix(b"b/"), expected, "{range:?}");
        }
    }

    #[track_caller]
    fn check(key: &'static str, range_end: &'static str, inside: &[&str], outside: &[&str]) {
        let range = KeyRange::from_wire(Bytes::from(key), Bytes::from(range_end));
        for key in inside {
            assert!(range.contains(key.as_bytes()), "{range:?} must contain {key:?}");
        }
        for key in outside {
            assert!(!range.contains(key.as_bytes()), "{range:?} must not contain {key:?}");
        }
    }

    #[test]
    fn range_semantics_match_etcd() {
        check("b", "", &["b"], &["a", "ba", "c"]);
        check("b", "d", &["b", "ba", "c", "czz"], &["a", "d"]);
        check("b", "\0", &["b", "c", "zz"], &["a", ""]);
        check("\0", "\0", &["\0", "a", "zz"], &[""]);
        check("d", "b", &[], &["b", "c", "d"]);
    }
}
