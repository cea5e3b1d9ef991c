//! A partition of the key space, with the key count between adjacent boundaries.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
};

use bytes::Bytes;

use base::types::KeyRange;

/// Maximum number of boundaries. Summing them takes 0.1 ms, and with 10 million keys a few thousand
/// remain to scan at each end of a range.
const FENCES_MAX: usize = 16 << 10;

/// Maximum length of a boundary key, which limits their total memory to 16 MiB.
const KEY_BYTES_MAX: usize = 1 << 10;

/// Minimum number of keys between boundaries. Small enough that tests with 12 keys use them.
const SPACING_MIN: i64 = 2;

/// Boundary keys and their counts. The spacing grows with the number of keys.
#[derive(Default)]
pub struct Fences {
    /// Key count from each boundary to the next, or to the end of the key space; `None` if unknown.
    /// The count before the first boundary is always unknown.
    keys: BTreeMap<Bytes, Option<i64>>,
    spacing: i64,
}

/// A subrange with no cached count, which must be scanned.
pub struct Part {
    pub range: KeyRange,
    /// True if both ends are boundaries already, so caching the count adds none.
    pub is_fenced: bool,
}

impl Fences {
    /// Creates an empty set for a scan that places a boundary every `spacing` keys.
    pub fn spaced(spacing: i64) -> Fences {
        Fences { keys: BTreeMap::new(), spacing }
    }

    /// Returns the target number of keys between boundaries.
    pub fn spacing(&self) -> i64 {
        self.spacing.max(SPACING_MIN)
    }

    /// Returns true if `key` is short enough to be a boundary.
    pub fn takes(key: &[u8]) -> bool {
        key.len() <= KEY_BYTES_MAX
    }

    /// Appends a boundary with the number of keys from it to the next.
    pub fn push(&mut self, fence: Bytes, keys: i64) {
        self.keys.insert(fence, Some(keys));
        self.thin_out();
    }

    pub(super) fn add(&mut self, key: &[u8], by: i64) {
        if let Some((_, Some(keys))) = self.at_or_before(key) {
            *keys += by;
        }
    }

    /// Returns the cached key count within `range`, and the gaps that it does not cover.
    pub(super) fn count(&self, range: &KeyRange) -> (i64, Vec<Part>) {
        let Some((start, end)) = ends(range) else {
            return (0, vec![Part { range: range.clone(), is_fenced: false }]);
        };
        let (mut known, mut unknown) = (0, Vec::new());
        let (mut from, mut keys, mut is_fenced) = (start, None, false);
        let inside = (Included(start), end.map_or(Unbounded, Included));
        for (fence, behind) in self.keys.range::<Bytes, _>(inside) {
            match keys {
                Some(keys) => known += keys,
                None if fence == start => {}
                None => {
                    let range = KeyRange::Between(from.clone(), fence.clone());
                    unknown.push(Part { range, is_fenced });
                }
            }
            (from, keys, is_fenced) = (fence, *behind, true);
        }
        match (end, keys) {
            (Some(end), _) if end == from => {}
            (Some(end), _) => {
                let range = KeyRange::Between(from.clone(), end.clone());
                unknown.push(Part { range, is_fenced: false });
            }
            (None, Some(keys)) => known += keys,
            (None, None) => unknown.push(Part { range: KeyRange::From(from.clone()), is_fenced }),
        }
        (known, unknown)
    }

    /// Replaces the boundaries in `range` with those from a scan, the first of which must be at the
    /// start of the range.
    pub(super) fn replace(&mut self, range: &KeyRange, found: Fences) {
        let Some((start, end)) = ends(range) else { return };
        if !Fences::takes(start) || end.is_some_and(|end| !Fences::takes(end)) {
            return;
        }
        self.cut(start);
        end.into_iter().for_each(|end| self.cut(end));
        let inside = (Included(start.clone()), end.cloned().map_or(Unbounded, Excluded));
        self.keys.extract_if(inside, |_, _| true).for_each(drop);
        self.keys.extend(found.keys);
        self.spacing = self.spacing.max(found.spacing);
        self.thin_out();
    }

    /// Ensures that `key` is a boundary. The counts on both sides of a new boundary are unknown.
    fn cut(&mut self, key: &Bytes) {
        match self.at_or_before(key) {
            Some((fence, _)) if fence == key => return,
            Some((_, keys)) => *keys = None,
            None => {}
        }
        self.keys.insert(Bytes::copy_from_slice(key), None);
    }

    /// Merges intervals once the limit is exceeded, leaving at most half of it. Keeps boundaries
    /// that start an equal share of the counted keys, and those where counted ranges end.
    fn thin_out(&mut self) {
        if self.keys.len() <= FENCES_MAX {
            return;
        }
        let shares = i64::try_from(FENCES_MAX / 4).expect("constant fits in i64");
        self.spacing = self.keys.values().flatten().sum::<i64>() / shares + 1;
        let mut kept: Vec<(Bytes, Option<i64>)> = Vec::new();
        for (fence, keys) in std::mem::take(&mut self.keys) {
            match kept.last_mut() {
                Some((_, last)) if last.is_some_and(|last| last < self.spacing) => {
                    *last = last.zip(keys).map(|(last, keys)| last + keys);
                }
                Some(_) | None => kept.push((fence, keys)),
            }
        }
        kept.dedup_by(|(_, keys), (_, before)| keys.is_none() && before.is_none());
        self.keys = kept.into_iter().collect();
    }

    fn at_or_before(&mut self, key: &[u8]) -> Option<(&Bytes, &mut Option<i64>)> {
        self.keys.range_mut::<[u8], _>((Unbounded, Included(key))).next_back()
    }
}

/// Returns a range's start and optional end, or `None` for a single key or an empty range.
fn ends(range: &KeyRange) -> Option<(&Bytes, Option<&Bytes>)> {
    match range {
        KeyRange::Between(start, end) if start < end => Some((start, Some(end))),
        KeyRange::From(start) => Some((start, None)),
        KeyRange::Between(..) | KeyRange::One(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: i64) -> Bytes {
        format!("{number:08}").into()
    }

    fn range(from: i64, to: i64) -> KeyRange {
        KeyRange::Between(key(from), key(to))
    }

    /// Simulates a scan that finds one key per number in `from..to`.
    fn learn(fences: &mut Fences, from: i64, to: i64) {
        let mut found = Fences::default();
        (from..to).for_each(|number| found.push(key(number), 1));
        fences.replace(&range(from, to), found);
    }

    /// Checks that the counts add up, and returns the number of keys left to scan.
    #[track_caller]
    fn walked(fences: &Fences, from: i64, to: i64) -> i64 {
        let number = |key: &Bytes| str::from_utf8(key).unwrap().parse::<i64>().unwrap();
        let (known, unknown) = fences.count(&range(from, to));
        let keys = |part: &Part| {
            let (start, end) = ends(&part.range).unwrap();
            number(end.unwrap()) - number(start)
        };
        let walked: i64 = unknown.iter().map(keys).sum();
        assert_eq!(known + walked, to - from);
        assert!(fences.keys.len() <= FENCES_MAX);
        walked
    }

    #[test]
    fn many_keys_take_few_fences_and_leave_little_to_walk() {
        let mut fences = Fences::default();
        learn(&mut fences, 0, 60_000);
        assert_eq!(walked(&fences, 0, 60_000), 0);
        assert!(walked(&fences, 1234, 54_321) < 60);
        assert_eq!(walked(&fences, 0, 60_100), 100);
    }

    #[test]
    fn many_small_ranges_are_forgotten_before_a_large_one() {
        let mut fences = Fences::default();
        learn(&mut fences, 0, 14_000);
        for number in 2000..5000 {
            learn(&mut fences, number * 10, number * 10 + 2);
        }
        assert!(walked(&fences, 0, 14_000) < 10);
        assert!(walked(&fences, 0, 50_000) > 24_000);
    }

    #[test]
    fn a_long_key_is_no_fence() {
        let (mut fences, long) = (Fences::default(), Bytes::from(vec![b'a'; KEY_BYTES_MAX + 1]));
        for range in [KeyRange::From(long.clone()), KeyRange::Between(key(0), long)] {
            let mut found = Fences::default();
            found.push(range.start().clone(), 7);
            fences.replace(&range, found);
        }
        assert!(fences.keys.is_empty());
    }
}
