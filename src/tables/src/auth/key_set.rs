//! The key ranges that a role allows its users to read or write, and the union of several roles.

use std::sync::Arc;

use bytes::Bytes;

use orrery_types::KeyRange;

/// Sorted, disjoint, non-adjacent key intervals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeySet(Vec<Interval>);

/// The half-open interval `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Interval {
    start: Bytes,
    /// `None` if unbounded.
    end: Option<Bytes>,
}

impl FromIterator<KeyRange> for KeySet {
    fn from_iter<T: IntoIterator<Item = KeyRange>>(ranges: T) -> KeySet {
        let mut intervals: Vec<Interval> = ranges.into_iter().map(Interval::from).collect();
        intervals.sort_by(|a, b| a.start.cmp(&b.start));
        let mut merged: Vec<Interval> = Vec::with_capacity(intervals.len());
        for interval in intervals {
            match merged.last_mut() {
                Some(last) if last.reaches(&interval.start) => last.extend(interval.end),
                Some(_) | None => merged.push(interval),
            }
        }
        KeySet(merged)
    }
}

/// An interval outside a set: inclusive start, and exclusive end if bounded.
pub(super) type Gap = (Bytes, Option<Bytes>);

impl KeySet {
    /// Returns the first gap at or after `from`, if any.
    fn gap_from(&self, from: Bytes) -> Option<Gap> {
        let pos = self.0.partition_point(|interval| interval.start <= from);
        let start = match pos.checked_sub(1) {
            Some(i) => self.0[i].end.clone()?.max(from),
            None => from,
        };
        Some((start, self.0.get(pos).map(|next| next.start.clone())))
    }

    /// Returns whether the set contains every key of `range`.
    ///
    /// An inverted range is empty, but as in etcd its start key must be in the set.
    fn covers(&self, range: &KeyRange) -> bool {
        let start = range.start();
        let pos = self.0.partition_point(|interval| interval.start <= *start);
        let Some(interval) = pos.checked_sub(1).map(|i| &self.0[i]) else { return false };
        let Some(end) = &interval.end else { return true };
        start < end
            && match range {
                KeyRange::One(_) => true,
                KeyRange::Between(_, range_end) => range_end <= end,
                KeyRange::From(_) => false,
            }
    }
}

/// The union of several sets. They are not merged, so that all users of a role share its set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyUnion(pub(super) Box<[Arc<KeySet>]>);

impl KeyUnion {
    /// Returns the first interval at or after `from` that is in none of the sets, if any.
    pub(super) fn gap_from(&self, from: Bytes) -> Option<Gap> {
        let mut start = from;
        loop {
            let before = start.clone();
            let mut end = None;
            for set in &self.0 {
                let next;
                (start, next) = set.gap_from(start)?;
                end = end.into_iter().chain(next).min();
            }
            if start == before {
                return Some((start, end));
            }
        }
    }

    /// Like [`KeySet::covers`].
    pub(super) fn covers(&self, range: &KeyRange) -> bool {
        if self.0.iter().any(|set| set.covers(range)) {
            return true;
        }
        match (self.gap_from(range.start().clone()), range) {
            (None, _) => true,
            (Some((gap, _)), KeyRange::Between(start, end)) => *start < gap && *end <= gap,
            (Some(_), KeyRange::One(_) | KeyRange::From(_)) => false,
        }
    }
}

impl From<KeyRange> for Interval {
    fn from(range: KeyRange) -> Interval {
        match range {
            KeyRange::One(key) => {
                let end = [&key, &[0][..]].concat().into();
                Interval { start: key, end: Some(end) }
            }
            KeyRange::Between(start, end) => Interval { start, end: Some(end) },
            KeyRange::From(start) => Interval { start, end: None },
        }
    }
}

impl Interval {
    /// Returns whether this interval overlaps or adjoins one that begins at `start`.
    fn reaches(&self, start: &Bytes) -> bool {
        self.end.as_ref().is_none_or(|end| start <= end)
    }

    fn extend(&mut self, end: Option<Bytes>) {
        self.end = self.end.take().zip(end).map(|(a, b)| a.max(b));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses `a` as a single key, `a-c` as `[a, c)`, and `a-` as all keys from `a`.
    fn range(text: &str) -> KeyRange {
        let key = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        match text.split_once('-') {
            None => KeyRange::One(key(text)),
            Some((start, "")) => KeyRange::From(key(start)),
            Some((start, end)) => KeyRange::Between(key(start), key(end)),
        }
    }

    fn set(ranges: &str) -> KeySet {
        ranges.split_whitespace().map(range).collect()
    }

    proptest! {
        #[test]
        fn union_equals_merged_set(
            roles in prop::collection::vec("(([a-c]-[d-h]|[d-f]-[gh]|[a-h]|[e-h]-) ){0,3}", 0..4),
            asked in "[a-i](-[a-i]?)?",
        ) {
            let union = KeyUnion(roles.iter().map(|ranges| Arc::new(set(ranges))).collect());
            let merged = set(&roles.concat());
            let asked = range(&asked);
            prop_assert_eq!(union.covers(&asked), merged.covers(&asked));
            let from = || asked.start().clone();
            prop_assert_eq!(union.gap_from(from()), merged.gap_from(from()));
        }
    }

    #[track_caller]
    fn check(ranges: &str, inside: &str, outside: &str) {
        let set = set(ranges);
        for text in inside.split_whitespace() {
            assert!(set.covers(&range(text)), "{ranges} covers {text}");
        }
        for text in outside.split_whitespace() {
            assert!(!set.covers(&range(text)), "{ranges} does not cover {text}");
        }
    }

    #[test]
    fn covers_range_only_if_all_keys_are_covered() {
        check("", "", "a a-b a-");
        check("b", "b b-b\0", "a c ba b-c b-");
        check("b-d", "b c czz b-d c-d b-c", "a d a-c b-dd c- d-");
        check("b-", "b zz b-c b- c-", "a a-c a-");
    }

    #[test]
    fn merges_adjacent_ranges() {
        check("a-c c-e", "a-e b-d", "a-f");
        check("c-e a-d e", "a-e a-e\0", "a-f");
        check("a-b b- d-e", "a- d-z", "");
        check("a-b c-d", "a-b c-d", "a-d b");
        check("a-z b-c", "a-z y", "");
    }

    /// Matches etcd's handling of empty ranges.
    #[test]
    fn inverted_range_checks_start_key() {
        check("b-d", "c-b c-c c-a", "d-b a-a e-c");
    }

    fn any_range() -> impl Strategy<Value = KeyRange> {
        let key = || (0u8..6).prop_map(|key| Bytes::copy_from_slice(&[key]));
        prop_oneof![
            key().prop_map(KeyRange::One),
            (key(), 1u8..3).prop_map(|(start, len)| {
                let end = Bytes::copy_from_slice(&[start[0] + len]);
                KeyRange::Between(start, end)
            }),
            key().prop_map(KeyRange::From),
        ]
    }

    proptest! {
        #[test]
        fn covers_matches_model(
            ranges in prop::collection::vec(any_range(), 0..5),
            query in any_range(),
        ) {
            // Also probe keys between the one-byte keys and after the last one.
            let keys = (0..=9u8).flat_map(|key| [vec![key], vec![key, 0], vec![key, 7]]);
            let mut inside = keys.filter(|key| query.contains(key));
            let expected = inside.all(|key| ranges.iter().any(|range| range.contains(&key)));
            prop_assert_eq!(ranges.into_iter().collect::<KeySet>().covers(&query), expected);
        }
    }
}
