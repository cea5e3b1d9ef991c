//! A partition of the key space, with the key count between adjacent boundaries.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
};

use bytes::Bytes;

use orrery_types::KeyRange;

/// Maximum number of boundaries. Summing them takes 0.1 ms, and with 10 million keys a few thousand
/// remain to scan at each end of a range.
const BOUNDARIES_MAX: usize = 16 << 10;

/// Maximum length of a boundary key, which limits their total memory to 16 MiB.
const KEY_BYTES_MAX: usize = 1 << 10;

/// Minimum number of keys between boundaries. Small enough that tests with 12 keys use them.
const SPACING_MIN: i64 = 2;

/// Boundary keys and their counts. The spacing grows with the number of keys.
#[derive(Default)]
pub struct RangeBoundaries {
    /// Key count from each boundary to the next, or to the end of the key space; `None` if unknown.
    /// The count before the first boundary is always unknown.
    counts: BTreeMap<Bytes, Option<i64>>,
    spacing: i64,
}

/// A subrange with no cached count, which must be scanned.
pub struct CountGap {
    pub range: KeyRange,
    /// True if both ends are boundaries already, so caching the count adds none.
    pub aligned: bool,
}

impl RangeBoundaries {
    /// Creates an empty set for a scan that places a boundary every `spacing` keys.
    pub fn with_spacing(spacing: i64) -> RangeBoundaries {
        RangeBoundaries { counts: BTreeMap::new(), spacing }
    }

    /// Returns the target number of keys between boundaries.
    pub fn spacing(&self) -> i64 {
        self.spacing.max(SPACING_MIN)
    }

    /// Returns true if `key` is short enough to be a boundary.
    pub fn fits(key: &[u8]) -> bool {
        key.len() <= KEY_BYTES_MAX
    }

    /// Appends a boundary with the number of keys from it to the next.
    pub fn push(&mut self, bound: Bytes, keys: i64) {
        self.counts.insert(bound, Some(keys));
        self.coalesce();
    }

    pub(super) fn add(&mut self, key: &[u8], delta: i64) {
        if let Some((_, Some(keys))) = self.at_or_before(key) {
            *keys += delta;
        }
    }

    /// Returns the cached key count within `range`, and the gaps that it does not cover.
    pub(super) fn count(&self, range: &KeyRange) -> (i64, Vec<CountGap>) {
        let Some((start, end)) = endpoints(range) else {
            return (0, vec![CountGap { range: range.clone(), aligned: false }]);
        };
        let mut cached = 0;
        let mut gaps = Vec::new();
        let mut from = start;
        let mut keys = None;
        let mut aligned = false;
        let inside = (Included(start), end.map_or(Unbounded, Included));
        for (bound, count) in self.counts.range::<Bytes, _>(inside) {
            match keys {
                Some(keys) => cached += keys,
                None if bound == start => {}
                None => {
                    let range = KeyRange::Between(from.clone(), bound.clone());
                    gaps.push(CountGap { range, aligned });
                }
            }
            from = bound;
            keys = *count;
            aligned = true;
        }
        match (end, keys) {
            (Some(end), _) if end == from => {}
            (Some(end), _) => {
                let range = KeyRange::Between(from.clone(), end.clone());
                gaps.push(CountGap { range, aligned: false });
            }
            (None, Some(keys)) => cached += keys,
            (None, None) => gaps.push(CountGap { range: KeyRange::From(from.clone()), aligned }),
        }
        (cached, gaps)
    }

    /// Replaces the boundaries in `range` with those from a scan, the first of which must be at the
    /// start of the range.
    pub(super) fn replace(&mut self, range: &KeyRange, scanned: RangeBoundaries) {
        let Some((start, end)) = endpoints(range) else { return };
        if !RangeBoundaries::fits(start) || end.is_some_and(|end| !RangeBoundaries::fits(end)) {
            return;
        }
        self.split_at(start);
        if let Some(end) = end {
            self.split_at(end);
        }
        let inside = (Included(start.clone()), end.cloned().map_or(Unbounded, Excluded));
        self.counts.extract_if(inside, |_, _| true).for_each(drop);
        self.counts.extend(scanned.counts);
        self.spacing = self.spacing.max(scanned.spacing);
        self.coalesce();
    }

    /// Ensures that `key` is a boundary. The counts on both sides of a new boundary are unknown.
    fn split_at(&mut self, key: &Bytes) {
        match self.at_or_before(key) {
            Some((bound, _)) if bound == key => return,
            Some((_, keys)) => *keys = None,
            None => {}
        }
        self.counts.insert(Bytes::copy_from_slice(key), None);
    }

    /// Merges intervals once the limit is exceeded, leaving at most half of it. Keeps boundaries
    /// that start an equal share of the counted keys, and those where counted ranges end.
    fn coalesce(&mut self) {
        if self.counts.len() <= BOUNDARIES_MAX {
            return;
        }
        let shares = i64::try_from(BOUNDARIES_MAX / 4).expect("constant fits in i64");
        self.spacing = self.counts.values().flatten().sum::<i64>() / shares + 1;
        let mut kept: Vec<(Bytes, Option<i64>)> = Vec::new();
        for (bound, keys) in std::mem::take(&mut self.counts) {
            match kept.last_mut() {
                Some((_, last)) if last.is_some_and(|last| last < self.spacing) => {
                    *last = last.zip(keys).map(|(last, keys)| last + keys);
                }
                Some(_) | None => kept.push((bound, keys)),
            }
        }
        kept.dedup_by(|(_, keys), (_, before)| keys.is_none() && before.is_none());
        self.counts = kept.into_iter().collect();
    }

    fn at_or_before(&mut self, key: &[u8]) -> Option<(&Bytes, &mut Option<i64>)> {
        self.counts.range_mut::<[u8], _>((Unbounded, Included(key))).next_back()
    }
}

/// Returns a range's start and optional end, or `None` for a single key or an empty range.
fn endpoints(range: &KeyRange) -> Option<(&Bytes, Option<&Bytes>)> {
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
    fn scan(bounds: &mut RangeBoundaries, from: i64, to: i64) {
        let mut scanned = RangeBoundaries::default();
        (from..to).for_each(|number| scanned.push(key(number), 1));
        bounds.replace(&range(from, to), scanned);
    }

    /// Checks that the counts add up, and returns the number of keys left to scan.
    #[track_caller]
    fn to_scan(bounds: &RangeBoundaries, from: i64, to: i64) -> i64 {
        let number = |key: &Bytes| str::from_utf8(key).unwrap().parse::<i64>().unwrap();
        let (cached, gaps) = bounds.count(&range(from, to));
        let keys = |gap: &CountGap| {
            let (start, end) = endpoints(&gap.range).unwrap();
            number(end.unwrap()) - number(start)
        };
        let to_scan: i64 = gaps.iter().map(keys).sum();
        assert_eq!(cached + to_scan, to - from);
        assert!(bounds.counts.len() <= BOUNDARIES_MAX);
        to_scan
    }

    #[test]
    fn large_range_leaves_little_to_scan() {
        let mut bounds = RangeBoundaries::default();
        scan(&mut bounds, 0, 60_000);
        assert_eq!(to_scan(&bounds, 0, 60_000), 0);
        assert!(to_scan(&bounds, 1234, 54_321) < 60);
        assert_eq!(to_scan(&bounds, 0, 60_100), 100);
    }

    #[test]
    fn evicts_small_ranges_first() {
        let mut bounds = RangeBoundaries::default();
        scan(&mut bounds, 0, 14_000);
        for number in 2000..5000 {
            scan(&mut bounds, number * 10, number * 10 + 2);
        }
        assert!(to_scan(&bounds, 0, 14_000) < 10);
        assert!(to_scan(&bounds, 0, 50_000) > 24_000);
    }

    #[test]
    fn long_key_is_not_used_as_boundary() {
        let (mut bounds, long) =
            (RangeBoundaries::default(), Bytes::from(vec![b'a'; KEY_BYTES_MAX + 1]));
        for range in [KeyRange::From(long.clone()), KeyRange::Between(key(0), long)] {
            let mut scanned = RangeBoundaries::default();
            scanned.push(range.start().clone(), 7);
            bounds.replace(&range, scanned);
        }
        assert!(bounds.counts.is_empty());
    }
}
