//! Index of watched key ranges. The hub uses it to find the streams for a key, and each stream to
//! find its watchers.

mod interval_tree;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Bound,
};

use bytes::Bytes;

use interval_tree::{IntervalTree, Span};
use orrery_types::KeyRange;

/// A set of `(range, id)` pairs, queried by key.
///
/// Single keys cost one hash lookup. Every unbounded range that starts at or before the key
/// matches, so scanning them wastes no work. Bounded ranges are in an [`IntervalTree`],
/// where non-matching ranges cost almost nothing regardless of their number and overlap.
#[derive(Debug)]
pub(crate) struct KeyIndex<Id> {
    keys: HashMap<Bytes, Ids<Id>>,
    spans: IntervalTree<Bytes, Id>,
    /// Unbounded ranges, by start key.
    unbounded: BTreeMap<Bytes, Ids<Id>>,
}

/// The ids for one range. The common case of a single id needs no allocation.
#[derive(Debug)]
enum Ids<Id> {
    One(Id),
    Many(BTreeSet<Id>),
}

impl<Id> Default for KeyIndex<Id> {
    fn default() -> Self {
        Self { keys: HashMap::new(), spans: IntervalTree::default(), unbounded: BTreeMap::new() }
    }
}

impl<Id: Copy + Ord> KeyIndex<Id> {
    /// Returns whether the pair is new.
    pub(crate) fn add(&mut self, range: &KeyRange, id: Id) -> bool {
        match range {
            KeyRange::One(key) => self.keys.entry(key.clone()).or_default().add(id),
            KeyRange::Between(start, end) => {
                self.spans.add(Span { start: start.clone(), end: end.clone(), id })
            }
            KeyRange::From(start) => self.unbounded.entry(start.clone()).or_default().add(id),
        }
    }

    /// Does nothing if the pair is not in the set.
    pub(crate) fn remove(&mut self, range: &KeyRange, id: Id) {
        match range {
            KeyRange::One(key) => {
                if self.keys.get_mut(key).is_some_and(|ids| ids.remove(id)) {
                    self.keys.remove(key);
                }
            }
            KeyRange::Between(start, end) => {
                self.spans.remove(&Span { start: start.clone(), end: end.clone(), id });
            }
            KeyRange::From(start) => {
                if self.unbounded.get_mut(start).is_some_and(|ids| ids.remove(id)) {
                    self.unbounded.remove(start);
                }
            }
        }
    }

    /// Calls `visit` for each pair whose range contains `key`.
    pub(crate) fn for_each_match(&self, key: &[u8], mut visit: impl FnMut(Id)) {
        if let Some(ids) = self.keys.get(key) {
            ids.for_each(&mut visit);
        }
        self.spans.for_each_match(key, &mut visit);
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        for ids in self.unbounded.range::<[u8], _>(up_to_key).map(|(_, ids)| ids) {
            ids.for_each(&mut visit);
        }
    }
}

impl<Id> Default for Ids<Id> {
    fn default() -> Ids<Id> {
        Ids::Many(BTreeSet::new())
    }
}

impl<Id: Copy + Ord> Ids<Id> {
    /// Returns whether the id is new.
    fn add(&mut self, id: Id) -> bool {
        match self {
            Ids::One(only) if *only == id => return false,
            Ids::One(only) => *self = Ids::Many(BTreeSet::from([*only, id])),
            Ids::Many(ids) if ids.is_empty() => *self = Ids::One(id),
            Ids::Many(ids) => return ids.insert(id),
        }
        true
    }

    /// Returns whether no id is left.
    fn remove(&mut self, id: Id) -> bool {
        match self {
            Ids::One(only) => *only == id,
            Ids::Many(ids) => {
                ids.remove(&id);
                ids.is_empty()
            }
        }
    }

    fn for_each(&self, visit: &mut impl FnMut(Id)) {
        match self {
            Ids::One(only) => visit(*only),
            Ids::Many(ids) => ids.iter().copied().for_each(visit),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range() -> impl Strategy<Value = KeyRange> {
        let key = || prop::collection::vec(0u8..4, 0..3).prop_map(Bytes::from);
        prop_oneof![
            key().prop_map(KeyRange::One),
            (key(), key()).prop_map(|(start, end)| KeyRange::Between(start, end)),
            key().prop_map(KeyRange::From),
        ]
    }

    proptest! {
        #[test]
        fn matches_linear_scan(
            changes in prop::collection::vec((any::<bool>(), range(), 0u8..6), 0..60),
            queries in prop::collection::vec(prop::collection::vec(0u8..4, 0..3), 1..20),
        ) {
            let (mut index, mut model) = (KeyIndex::default(), Vec::new());
            for (add, range, id) in changes {
                let before = model.len();
                model.retain(|pair| *pair != (range.clone(), id));
                if add {
                    prop_assert_eq!(index.add(&range, id), model.len() == before);
                    model.push((range, id));
                } else {
                    index.remove(&range, id);
                }
            }
            for key in queries {
                let mut actual = Vec::new();
                index.for_each_match(&key, |id| actual.push(id));
                let mut expected: Vec<u8> = model
                    .iter()
                    .filter(|(range, _)| range.contains(&key))
                    .map(|(_, id)| *id)
                    .collect();
                actual.sort_unstable();
                expected.sort_unstable();
                prop_assert_eq!(actual, expected);
            }
        }

        #[test]
        fn remove_frees_all_entries(
            pairs in prop::collection::vec((range(), 0u8..6), 0..30),
        ) {
            let mut index = KeyIndex::default();
            for (range, id) in &pairs {
                index.add(range, *id);
            }
            for (range, id) in &pairs {
                index.remove(range, *id);
            }
            prop_assert!(index.keys.is_empty());
            prop_assert!(index.spans.is_empty());
            prop_assert!(index.unbounded.is_empty());
        }
    }
}
