//! Detects transactions that would modify a key twice.
//!
//! A revision holds at most one change per key. Among operations that can run together, no two may
//! put the same key, and none may put a key that another deletes. Deletes may overlap, because the
//! second is a no-op. The two branches of a nested transaction never run together.
//!
//! etcd's check misses two cases, which are rejected here: a put with an open-ended delete
//! (`range_end` of one NUL byte), and a put in a nested transaction followed by a delete in a later
//! one.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;

use crate::grpc::validate::Invalid;
use orrery_proto::etcdserverpb::{RequestOp, request_op::Request};
use orrery_types::KeyRange;

/// Checks the operations of one branch, nested transactions included, in `O(n log² n)`.
pub(super) fn check(branch: &[RequestOp]) -> Result<(), Invalid> {
    changes(branch).map(drop)
}

fn changes(branch: &[RequestOp]) -> Result<Changes, Invalid> {
    let mut changes = Changes::default();
    for operation in branch {
        match &operation.request {
            Some(Request::RequestPut(put)) => changes.put(put.key.clone())?,
            Some(Request::RequestDeleteRange(delete)) => {
                changes.delete(delete.key.clone(), delete.range_end.clone())?;
            }
            Some(Request::RequestTxn(txn)) => {
                let success = self::changes(&txn.success)?;
                let failure = self::changes(&txn.failure)?;
                changes.join(success.or(failure))?;
            }
            Some(Request::RequestRange(_)) | None => {}
        }
    }
    Ok(changes)
}

/// Keys that a set of operations changes.
#[derive(Default)]
struct Changes {
    puts: BTreeSet<Bytes>,
    deletes: Spans,
}

impl Changes {
    fn put(&mut self, key: Bytes) -> Result<(), Invalid> {
        if self.deletes.contains(&key) || !self.puts.insert(key) {
            return Err(Invalid::DuplicateKey);
        }
        Ok(())
    }

    fn delete(&mut self, key: Bytes, range_end: Bytes) -> Result<(), Invalid> {
        let Some((start, end)) = span(KeyRange::from_wire(key, range_end)) else { return Ok(()) };
        if self.puts_within(&start, &end) {
            return Err(Invalid::DuplicateKey);
        }
        self.deletes.add(start, end);
        Ok(())
    }

    /// Merges the changes of operations that run together with these, failing on overlap. Merges
    /// the smaller set into the larger, or deep nesting would take quadratic time.
    fn join(&mut self, mut other: Changes) -> Result<(), Invalid> {
        if other.len() > self.len() {
            std::mem::swap(self, &mut other);
        }
        let puts_twice =
            other.puts.iter().any(|key| self.puts.contains(key) || self.deletes.contains(key));
        if puts_twice || other.deletes.0.iter().any(|(start, end)| self.puts_within(start, end)) {
            return Err(Invalid::DuplicateKey);
        }
        *self = std::mem::take(self).or(other);
        Ok(())
    }

    fn puts_within(&self, start: &Bytes, end: &End) -> bool {
        let upper = end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        self.puts.range::<Bytes, _>((Bound::Included(start), upper)).next().is_some()
    }

    /// Merges the changes of an alternative branch, which may overlap.
    fn or(mut self, mut other: Changes) -> Changes {
        if other.len() > self.len() {
            std::mem::swap(&mut self, &mut other);
        }
        self.puts.extend(other.puts);
        other.deletes.0.into_iter().for_each(|(start, end)| self.deletes.add(start, end));
        self
    }

    fn len(&self) -> usize {
        self.puts.len() + self.deletes.0.len()
    }
}

/// The exclusive end of a span; `None` if unbounded.
type End = Option<Bytes>;

/// Converts `range` to a half-open span, or returns `None` if it is empty.
fn span(range: KeyRange) -> Option<(Bytes, End)> {
    match range {
        KeyRange::One(key) => {
            let next = Bytes::from([key.as_ref(), b"\0"].concat());
            Some((key, Some(next)))
        }
        KeyRange::Between(start, end) => (start < end).then_some((start, Some(end))),
        KeyRange::From(start) => Some((start, None)),
    }
}

/// A set of key spans. Invariant: spans neither overlap nor touch.
#[derive(Default)]
struct Spans(BTreeMap<Bytes, End>);

impl Spans {
    fn contains(&self, key: &Bytes) -> bool {
        let nearest = self.0.range::<Bytes, _>(..=key).next_back();
        nearest.is_some_and(|(_, end)| end.as_ref().is_none_or(|end| key < end))
    }

    fn add(&mut self, mut start: Bytes, mut end: End) {
        if let Some((prev, prev_end)) = self.0.range::<Bytes, _>(..=&start).next_back()
            && prev_end.as_ref().is_none_or(|prev_end| *prev_end >= start)
        {
            start = prev.clone();
        }
        // Each span is merged away at most once, so `n` additions take `O(n log n)`.
        while let Some((next, _)) = self.0.range::<Bytes, _>(&start..).next()
            && end.as_ref().is_none_or(|end| next <= end)
        {
            let next = next.clone();
            let next_end = self.0.remove(&next).flatten();
            end = match (end, next_end) {
                (Some(end), Some(next_end)) => Some(end.max(next_end)),
                (None, _) | (_, None) => None,
            };
        }
        self.0.insert(start, end);
    }
}

#[cfg(test)]
mod tests;
