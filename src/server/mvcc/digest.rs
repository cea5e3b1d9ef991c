//! Sums by the kind of key, which members compare: of changes, or of all keys at a revision. Like
//! HashKV they don't depend on how far a member has removed what is compacted.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use super::{Error, Live, View, history, index};
use crate::storage::{
    Caching,
    tables::{self, Table},
};
use base::{
    proto::care::KindSum,
    types::{KINDS_MAX, Revision, SubRevision, kind_of},
};

/// Values that are read together.
const BATCH: usize = 32;

#[derive(Default)]
struct Sums(BTreeMap<Bytes, KindSum>);

impl View {
    /// Of the changes after one revision up to another, as they are stored.
    ///
    /// # Errors
    /// [`Error::Compacted`] if some may be gone.
    pub fn digest_of_changes(&self, after: i64, upto: i64) -> Result<Vec<KindSum>, Error> {
        let after = Revision::from_wire(after).unwrap_or(Revision::BEFORE_ALL);
        if let Some(floor) = self.floor().filter(|floor| *floor > after) {
            return Err(Error::Compacted(floor));
        }
        let (mut sums, mut cursor) =
            (Sums::default(), self.snapshot.cursor_over_all(Table::Revisions));
        cursor.seek(&tables::revision_key(SubRevision { main: after.next(), sub: 0 }))?;
        while let Some((at, row)) = cursor.row() {
            if history::parse_key(at)?.main.get() > upto {
                break;
            }
            let key = history::leading_key(history::split(row)?.1).unwrap_or_default();
            sums.add(key, row.len(), crc32c::crc32c_append(crc32c::crc32c(at), row));
            cursor.step()?;
        }
        Ok(sums.list())
    }

    /// Of the keys that exist at a revision. Reads all their values.
    ///
    /// # Errors
    /// The revision can't be read.
    pub fn digest_of_keys(&self, revision: i64) -> Result<Vec<KindSum>, Error> {
        let mut live = Live::over_all(&self.snapshot, self.head.readable(revision)?)?;
        let (mut sums, mut batch) = (Sums::default(), Vec::with_capacity(BATCH));
        loop {
            while batch.len() < BATCH
                && let Some(version) = live.step()?
            {
                batch.push(version.at);
            }
            for kv in index::read_all(&batch, &self.snapshot, Caching::Spare)? {
                sums.add(
                    &kv.key,
                    kv.key.len() + kv.value.len(),
                    crc32c::crc32c(&kv.encode_to_vec()),
                );
            }
            if batch.len() < BATCH {
                return Ok(sums.list());
            }
            batch.clear();
        }
    }
}

impl Sums {
    fn add(&mut self, key: &[u8], bytes: usize, checksum: u32) {
        let kind = Some(kind_of(key))
            .filter(|kind| self.0.len() < KINDS_MAX || self.0.contains_key(*kind));
        let kind = kind.unwrap_or_default();
        let sum = match self.0.get_mut(kind) {
            Some(sum) => sum,
            None => self.0.entry(Bytes::copy_from_slice(kind)).or_default(),
        };
        (sum.count, sum.bytes) = (sum.count + 1, sum.bytes + bytes as u64);
        sum.digest = sum.digest.wrapping_add(checksum.into());
    }

    fn list(self) -> Vec<KindSum> {
        self.0.into_iter().map(|(prefix, sum)| KindSum { prefix, ..sum }).collect()
    }
}
