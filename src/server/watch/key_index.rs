//! Index of watched key ranges. The hub uses it to find the streams for a key, and each stream to
//! find its watchers.

mod interval_tree;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Bound,
};

use bytes::Bytes;

use base::types::KeyRange;
use interval_tree::{Span, Spans};

/// A set of `(range, id)` pairs, queried by key.
///
/// Single keys cost one hash lookup. Every unbounded range that starts at or before the key
/// matches, so scanning them wastes no work. Bounded ranges are in an interval tree ([`spans`]),
/// where non-matching ranges cost almost nothing regardless of their number and overlap.
#[derive(Debug)]
pub(crate) struct KeyIndex<Id> {
    keys: HashMap<Bytes, Ids<Id>>,
    spans: Spans<Bytes, Id>,
    /// Unbounded ranges, by start key.
    tails: BTreeMap<Bytes, Ids<Id>>,
}

/// The ids for one range. The common case of a single id needs no allocation.
#[derive(Debug)]
enum Ids<Id> {
    One(Id),
    Several(BTreeSet<Id>),
}

impl<Id> Default for KeyIndex<Id> {
    fn default() -> KeyIndex<Id> {
        KeyIndex { keys: HashMap::new(), spans: Spans::default(), tails: BTreeMap::new() }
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
            KeyRange::From(start) => self.tails.entry(start.clone()).or_default().add(id),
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
                if self.tails.get_mut(start).is_some_and(|ids| ids.remove(id)) {
                    self.tails.remove(start);
                }
            }
        }
    }

    /// Calls `visit` for each pair whose range contains `key`.
    pub(crate) fn each_match(&self, key: &[u8], mut found: impl FnMut(Id)) {
        if let Some(ids) = self.keys.get(key) {
            ids.each(&mut found);
        }
        self.spans.each_match(key, &mut found);
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        for ids in self.tails.range::<[u8], _>(up_to_key).map(|(_, ids)| ids) {
            ids.each(&mut found);
        }
    }
}

impl<Id> Default for Ids<Id> {
    fn default() -> Ids<Id> {
        Ids::Several(BTreeSet::new())
    }
}

impl<Id: Copy + Ord> Ids<Id> {
    /// Returns whether the id is new.
    fn add(&mut self, id: Id) -> bool {
        match self {
            Ids::One(only) if *only == id => return false,
            Ids::One(only) => *self = Ids::Several(BTreeSet::from([*only, id])),
            Ids::Several(ids) if ids.is_empty() => *self = Ids::One(id),
            Ids::Several(ids) => return ids.insert(id),
        }
        true
    }

    /// Returns whether no id is left.
    fn remove(&mut self, id: Id) -> bool {
        match self {
            Ids::One(only) => *only == id,
            Ids::Several(ids) => {
                ids.remove(&id);
                ids.is_empty()
            }
        }
    }

    fn each(&self, found: &mut impl FnMut(Id)) {
        match self {
            Ids::One(only) => found(*only),
            Ids::Several(ids) => ids.iter().copied().for_each(found),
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
        fn it_finds_what_asking_every_range_finds(
            changes in prop::collection::vec((any::<bool>(), range(), 0u8..6), 0..60),
            asked in prop::collection::vec(prop::collection::vec(0u8..4, 0..3), 1..20),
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
            for key in asked {
                let mut found = Vec::new();
                index.each_match(&key, |id| found.push(id));
                let mut expected: Vec<u8> = model
                    .iter()
                    .filter(|(range, _)| range.contains(&key))
                    .map(|(_, id)| *id)
                    .collect();
                found.sort_unstable();
                expected.sort_unstable();
                prop_assert_eq!(found, expected);
            }
        }

        #[test]
        fn what_is_removed_leaves_nothing_behind(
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
            prop_assert!(index.tails.is_empty());
        }
    }
}
