//! Object names. They encode enough metadata to plan a restore from listings alone.

use std::fmt;

use orrery_proto::care::{HistoryIdentity, Mark};

/// The name of a log chunk, chunk directory, checkpoint or restore test. Sorts by log index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectName {
    /// Index range of a chunk. For other objects the range is empty and starts after their mark.
    pub first: u64,
    pub last: u64,
    /// The term of the leader that wrote the object.
    pub term: u64,
    /// The latest entry up to `last` whose revision is known, or 0 if it precedes `first`.
    pub index: u64,
    pub revision: i64,
    /// Timestamp of the last entry.
    pub unix_ms: i64,
    pub bytes: u64,
    random: u32,
}

impl ObjectName {
    /// Returns a unique name for an object at `mark`.
    pub fn at(mark: &Mark, term: u64) -> ObjectName {
        let Mark { index, revision, unix_ms, .. } = *mark;
        let (first, last, random) = (index + 1, index, rand::random());
        ObjectName { first, last, term, index, revision, unix_ms, bytes: 0, random }
    }

    /// Returns a new unique name with the given index range and size.
    pub fn with_range(self, (first, last): (u64, u64), bytes: u64) -> ObjectName {
        ObjectName { first, last, bytes, random: rand::random(), ..self }
    }

    /// Returns the encoded mark, which lacks the entry's term and leader.
    pub fn mark(&self) -> Mark {
        let Self { index, revision, unix_ms, .. } = *self;
        Mark { index, revision, unix_ms, ..Mark::default() }
    }

    /// Returns `None` for foreign objects.
    pub(super) fn parse(text: &str) -> Option<ObjectName> {
        let mut parts = text.split('-');
        let mut next = |prefix: &str| parts.next()?.strip_prefix(prefix)?.parse::<u64>().ok();
        let name = ObjectName {
            first: next("")?,
            last: next("")?,
            term: next("t")?,
            index: next("i")?,
            revision: next("r")?.try_into().ok()?,
            unix_ms: next("m")?.try_into().ok()?,
            bytes: next("b")?,
            random: next("")?.try_into().ok()?,
        };
        // Names are not authenticated. Reject unrealistic indexes so that `index + 1` cannot
        // overflow.
        let is_in_range = name.first.max(name.last).max(name.index) <= u64::MAX / 2;
        Some(name).filter(|name| is_in_range && name.to_string() == text)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ObjectName { first, last, term, index, revision, unix_ms, bytes, random } = self;
        write!(f, "{first:020}-{last}-t{term}-i{index}-r{revision}-m{unix_ms}-b{bytes}-{random}")
    }
}

/// Encodes an identity as a unique name, so that histories can be listed without the key.
pub(super) fn for_history(history: &HistoryIdentity) -> String {
    let HistoryIdentity { id, origin, parent, revision, index, parent_end, backup_ends } = history;
    // Earlier releases ignore what follows the random number.
    format!("{id:016x}-o{origin}-p{parent:016x}-r{revision}-i{index}-{}", rand::random::<u32>())
        + &format!("-e{parent_end}-a{backup_ends}")
}

/// Returns `None` for foreign objects.
pub(super) fn parse_history(text: &str) -> Option<HistoryIdentity> {
    let mut parts = text.split('-');
    let mut next = |prefix: &str| parts.next()?.strip_prefix(prefix);
    Some(HistoryIdentity {
        id: u64::from_str_radix(next("")?, 16).ok()?,
        origin: next("o")?.parse().ok()?,
        parent: u64::from_str_radix(next("p")?, 16).ok()?,
        revision: next("r")?.parse().ok()?,
        index: next("i")?.parse().ok()?,
        parent_end: next("").and_then(|_| next("e")?.parse().ok()).unwrap_or(0),
        backup_ends: next("a").and_then(|digest| digest.parse().ok()).unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_out_of_range_index() {
        let valid = ObjectName { first: 3, last: 4, index: 4, ..ObjectName::default() };
        assert_eq!(ObjectName::parse(&valid.to_string()), Some(valid));
        let max = u64::MAX;
        for name in [
            ObjectName { first: max, ..valid },
            ObjectName { last: max, ..valid },
            ObjectName { index: max, ..valid },
        ] {
            assert_eq!(ObjectName::parse(&name.to_string()), None, "{name}");
        }
    }
}
