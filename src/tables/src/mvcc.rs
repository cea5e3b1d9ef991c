//! The multi-version (MVCC) key-value store: every version of every key, by revision.

pub mod compaction;
pub mod transfer;
pub mod txn;

mod changed_keys;
mod count;
mod digest;
mod directory;
mod events;
mod hash;
mod head;
mod history;
mod index;
mod range;
mod value_sort;
mod write_txn;

#[cfg(any(test, feature = "test-util"))]
pub mod test_store;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use orrery_proto::{
    etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse},
    mvccpb::{Event, KeyValue},
};
use orrery_storage::Snapshot;
use orrery_types::{KeyRange, Revision, SubRevision};

pub use changed_keys::{ChangedKey, ChangedKeys};
pub use directory::{Directory, DirectoryEntry};
pub use events::{Events, SingleEvent};
pub use head::Head;
pub use history::history;
pub use index::{LiveKeys, Version, live, read_all};
pub use range::{Pager, range, size as size_in_memory};
pub use write_txn::WriteTxn;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("required revision has been compacted; the oldest is {0}")]
    Compacted(Revision),
    #[error("required revision is a future revision; the newest is {0}")]
    FutureRevision(Revision),
    #[error("{0}")]
    Storage(#[from] orrery_storage::Error),
}

/// A consistent point-in-time view of the key space. The current revision, the compact revision and
/// the data all come from one RocksDB snapshot.
pub struct View {
    snapshot: Snapshot,
    head: Head,
}

/// The result of HashKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    /// `None` if nothing was ever compacted.
    pub compact_revision: Option<Revision>,
    /// The requested revision, or the current one. A negative revision hashes as an empty store.
    pub hash_revision: i64,
}

/// All events of one revision, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub revision: Revision,
    pub events: Vec<Event>,
}

impl Error {
    /// The result of a read exceeds its share of the memory.
    pub const TOO_LARGE: Error = Error::Storage(orrery_storage::Error::TooLarge);
}

impl View {
    pub fn new(snapshot: Snapshot) -> Result<View, Error> {
        let head = Head::read(&snapshot)?;
        Ok(View { snapshot, head })
    }

    /// Returns the current revision.
    pub fn revision(&self) -> Revision {
        self.head.revision
    }

    /// Returns the compact revision (the oldest readable one), or `None` if never compacted.
    pub fn compact_rev(&self) -> Option<Revision> {
        self.head.compact_rev
    }

    /// Returns this view with an earlier compact revision. Valid only if nothing above
    /// `compact_rev` had been physically removed when the view was opened.
    pub fn with_compact_rev(self, compact_rev: Option<Revision>) -> View {
        View { head: Head { compact_rev, ..self.head }, ..self }
    }

    /// Returns the underlying snapshot, for reading other tables consistently with the keys.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Executes a Range. Sets `header.revision` to [`View::revision`]; the API layer fills in the
    /// other header fields.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        range::range(&self.snapshot, self.head, request)
    }

    /// Starts a paginated Range. Read the pages with [`View::next_page`].
    pub fn pages(&self, request: &RangeRequest) -> Result<Pager, Error> {
        Pager::new(&self.snapshot, self.head, request)
    }

    /// Returns the memory, in bytes, that [`View::pages`] needs in order to sort the keys.
    pub fn sort_bytes(&self, request: &RangeRequest) -> Result<usize, Error> {
        range::sort_bytes(&self.snapshot, self.head, request)
    }

    /// Returns the memory, in bytes, that apply needs in order to delete the keys in `range`. Stops
    /// counting beyond `limit`.
    pub fn deletion_bytes(&self, range: &KeyRange, limit: usize) -> Result<usize, Error> {
        let mut live = index::LiveKeys::new(&self.snapshot, range, self.head.revision)?;
        let mut bytes = 0;
        while bytes <= limit
            && let Some(version) = live.step()?
        {
            bytes += orrery_storage::KeyList::bytes_for(&live.borrow_key()?, version.lease);
        }
        Ok(bytes)
    }

    /// Returns the next page of a Range started on this or an earlier view. The page is empty only
    /// at the end.
    ///
    /// # Errors
    /// Returns [`Error::Compacted`] if the Range's revision is no longer readable.
    pub fn next_page(&self, pager: &mut Pager) -> Result<Vec<KeyValue>, Error> {
        self.head.resolve(pager.rev().get())?;
        pager.next(&self.snapshot)
    }

    /// Executes a read-only transaction (see [`txn::is_read_only`]). Write operations get an empty
    /// response.
    pub fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        self.txn_with(request, &mut |range| self.range(range))
    }

    /// Like [`View::txn`], but delegates Range operations to `range`.
    pub fn txn_with(
        &self,
        request: &TxnRequest,
        range: &mut dyn FnMut(&RangeRequest) -> Result<RangeResponse, Error>,
    ) -> Result<TxnResponse, Error> {
        txn::read(&self.snapshot, self.head, request, range)
    }

    /// Computes HashKV at `revision`; 0 means the current revision.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        hash::hash_kv(&self.snapshot, self.head, revision)
    }

    /// Computes HashKV at `to` as it was before the compaction to `to`, when the compact revision
    /// was `from`. Valid only while nothing above `from` has been physically removed.
    pub fn compaction_hash(&self, from: Option<Revision>, to: Revision) -> Result<HashKv, Error> {
        hash::compaction_hash(&self.snapshot, from, to)
    }

    /// Computes the hash at `revision` as if the store were compacted at `compact_rev`. Returns
    /// `None` if the store is compacted further or does not have the revision.
    pub fn hash_compacted(
        &self,
        compact_rev: Option<Revision>,
        revision: i64,
    ) -> Result<Option<u32>, Error> {
        hash::hash_compacted(&self.snapshot, self.head, compact_rev, revision)
    }

    /// Returns the events in `ranges` starting at revision `from`, oldest first and without
    /// `prev_kv`, and the first unread revision. Omits revisions that touch none of the ranges.
    /// Reads whole revisions, up to about `max_bytes` of stored data.
    pub fn history(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        max_bytes: usize,
    ) -> Result<(Vec<Change>, Revision), Error> {
        history::history(&self.snapshot, self.head, ranges, from, max_bytes)
    }

    /// Like [`View::history`], with limits on the bytes and on the events of one revision.
    ///
    /// # Errors
    /// Also fails with [`Error::TOO_LARGE`] at a revision with more events.
    pub fn bounded_history(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        limits: (usize, usize),
    ) -> Result<(Vec<Change>, Revision), Error> {
        history::bounded(&self.snapshot, self.head, ranges, from, limits)
    }

    /// Returns the first key that `revision` changed, without reading the others. A tombstone has
    /// only its key set. Of a compacted revision, it returns the first that remains.
    pub fn first_change(&self, revision: Revision) -> Result<Option<KeyValue>, Error> {
        history::first_change(&self.snapshot, revision)
    }

    /// Returns another view of the same state.
    pub fn share(&self) -> View {
        View { snapshot: self.snapshot.share(), head: self.head }
    }

    /// Returns a page of the versions of `key` older than `before`, newest first, back to the
    /// version live at the compact revision. A tombstone has only its key and revision set.
    pub fn versions(&self, key: &Bytes, before: Option<Revision>) -> Result<Vec<KeyValue>, Error> {
        history::versions(&self.snapshot, self.head, key, before)
    }

    /// Returns the version of `key` that was live just before `revision`, or `None` if there was
    /// none or it is compacted. Used for watch events.
    pub fn prev_kv(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, Error> {
        self.replaced_kv(key, revision, None)
    }

    /// Like [`View::prev_kv`], but first tries the revision from [`SingleEvent::replaced`], which
    /// saves a seek in the index.
    pub fn replaced_kv(
        &self,
        key: &[u8],
        revision: Revision,
        replaced: Option<SubRevision>,
    ) -> Result<Option<KeyValue>, Error> {
        let Some(rev) = revision.previous() else { return Ok(None) };
        if self.head.compact_rev.is_some_and(|compact_rev| rev < compact_rev) {
            return Ok(None);
        }
        // A migration may have replaced the history since the event.
        let known = replaced.map(|at| index::read_put(&self.snapshot, key, at)).transpose()?;
        if let Some(kv) = known.flatten() {
            return Ok(Some(kv));
        }
        let version = index::live(&self.snapshot, key, rev)?;
        Ok(version.map(|version| version.read(&self.snapshot)).transpose()?)
    }
}
