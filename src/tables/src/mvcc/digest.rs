//! Digests per key kind, for consistency checks between members. They cover either a range of
//! revisions or all keys at one revision. Like HashKV, they do not depend on the progress of
//! physical compaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use super::{Error, LiveKeys, View, history, index};
use orrery_proto::care::KindDigest;
use orrery_storage::tables::{self, Table};
use orrery_types::{KINDS_MAX, Revision, SubRevision, kind_of};

/// Number of keys whose values are read together in storage order; their revisions take 8 MiB.
/// Reading in key order would cost one block read per value.
const BATCH_KEYS: usize = 1 << 19;

#[derive(Default)]
struct Sums(BTreeMap<Bytes, KindDigest>);

impl View {
    /// Digests the stored changes with revisions in `(after, upto]`.
    ///
    /// # Errors
    /// Returns [`Error::Compacted`] if any of them may have been compacted.
    pub fn digest_changes(&self, after: i64, upto: i64) -> Result<Vec<KindDigest>, Error> {
        let after = Revision::from_wire(after).unwrap_or(Revision::ZERO);
        if let Some(oldest) = self.compact_rev().filter(|oldest| *oldest > after) {
            return Err(Error::Compacted(oldest));
        }
        let mut sums = Sums::default();
        let mut cursor = self.snapshot.uncached_cursor(Table::Revisions);
        cursor.seek(&tables::revision_key(SubRevision { main: after.next(), sub: 0 }))?;
        while let Some((rev, row)) = cursor.row() {
            if history::parse_key(rev)?.main.get() > upto {
                break;
            }
            let key = history::peek_key(history::split(row)?.1).unwrap_or_default();
            sums.add(key, row.len(), crc32c::crc32c_append(crc32c::crc32c(rev), row));
            cursor.step()?;
        }
        Ok(sums.into_vec())
    }

    /// Digests the keys that are live at `revision`. Reads all their values.
    ///
    /// # Errors
    /// Fails if the revision is not readable.
    pub fn digest_keys(&self, revision: i64) -> Result<Vec<KindDigest>, Error> {
        self.digest_in_batches(revision, BATCH_KEYS)
    }

    fn digest_in_batches(&self, rev: i64, batch_keys: usize) -> Result<Vec<KindDigest>, Error> {
        let mut live = LiveKeys::full_scan(&self.snapshot, self.head.resolve(rev)?)?;
        let mut sums = Sums::default();
        let mut batch = Vec::new();
        loop {
            while batch.len() < batch_keys
                && let Some(version) = live.step()?
            {
                // All releases must report the same kinds: the first ones in key order.
                sums.update(&live.key()?, |_| ());
                batch.push(version.rev);
            }
            batch.sort_unstable();
            for kv in index::read_sorted(&batch, &self.snapshot) {
                let kv = kv?;
                let checksum = crc32c::crc32c(&kv.encode_to_vec());
                sums.add(&kv.key, kv.key.len() + kv.value.len(), checksum);
            }
            if batch.len() < batch_keys {
                return Ok(sums.into_vec());
            }
            batch.clear();
        }
    }
}

impl Sums {
    fn add(&mut self, key: &[u8], bytes: usize, checksum: u32) {
        self.update(key, |sum| {
            sum.count += 1;
            sum.bytes += bytes as u64;
            sum.digest = sum.digest.wrapping_add(checksum.into());
        });
    }

    /// Updates the sum for the kind of `key`, creating it if necessary.
    fn update(&mut self, key: &[u8], change: impl FnOnce(&mut KindDigest)) {
        let kind = Some(kind_of(key))
            .filter(|kind| self.0.len() < KINDS_MAX || self.0.contains_key(*kind));
        let kind = kind.unwrap_or_default();
        let sum = match self.0.get_mut(kind) {
            Some(sum) => sum,
            None => self.0.entry(Bytes::copy_from_slice(kind)).or_default(),
        };
        change(sum);
    }

    fn into_vec(self) -> Vec<KindDigest> {
        self.0.into_iter().map(|(prefix, sum)| KindDigest { prefix, ..sum }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::tests::{Store, range_all};
    use orrery_proto::etcdserverpb::RangeRequest;

    #[test]
    fn key_digest_is_independent_of_batch_size() {
        let (mut store, kinds) = (Store::parse("plain=1 gone/a=1 -gone/a"), KINDS_MAX + 50);
        for n in 0..3 * kinds {
            store.write(&format!("{0:03}/a={n},{0:03}/{n}=", n * 101 % kinds));
            (0..n % 9).for_each(|version| store.write(&format!("hot/a={version}")));
        }
        let view = store.view();
        for revision in [view.revision().get() / 2, view.revision().get()] {
            let all = RangeRequest { revision, ..range_all() };
            let mut sums = Sums::default();
            for kv in view.range(&all).unwrap().kvs {
                let checksum = crc32c::crc32c(&kv.encode_to_vec());
                sums.add(&kv.key, kv.key.len() + kv.value.len(), checksum);
            }
            let expected = sums.into_vec();
            assert_eq!(expected.len(), KINDS_MAX + 1);
            for batch_keys in [1, 300, BATCH_KEYS] {
                assert_eq!(view.digest_in_batches(revision, batch_keys).unwrap(), expected);
            }
        }
    }
}
