//! The key space: every version of every key, by revision.

pub mod compaction;
pub mod transfer;
pub mod txn;

mod count;
mod digest;
mod hash;
mod head;
mod history;
mod index;
mod range;
mod write_txn;

#[cfg(test)]
pub(crate) mod tests;

use bytes::Bytes;

use crate::storage::{self, Snapshot};
use base::{
    proto::{
        etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse},
        mvccpb::{Event, KeyValue},
    },
    types::{KeyRange, Revision},
};

pub use head::Head;
pub use history::history;
pub use index::{Live, Version, live, read_all};
pub use range::{Pages, range};
pub use write_txn::Edit;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("required revision has been compacted; the oldest is {0}")]
    Compacted(Revision),
    #[error("required revision is a future revision; the newest is {0}")]
    FutureRevision(Revision),
    #[error("{0}")]
    Storage(#[from] storage::Error),
}

/// The key space as it was at one moment. Everything read from one view is consistent: the newest
/// revision, the compaction floor and the data come from one RocksDB snapshot.
pub struct View {
    snapshot: Snapshot,
    head: Head,
}

/// The answer of HashKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    /// `None` if nothing was ever compacted.
    pub compact_revision: Option<Revision>,
    /// The revision that was asked for, or the newest; a negative one is hashed as an empty store.
    pub hash_revision: i64,
}

/// All events of one revision, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub revision: Revision,
    pub events: Vec<Event>,
}

impl View {
    pub fn new(snapshot: Snapshot) -> Result<View, Error> {
        let head = Head::read(&snapshot)?;
        Ok(View { snapshot, head })
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.head.revision
    }

    /// The compaction floor: the oldest revision that can be read. `None` if nothing was compacted.
    pub fn floor(&self) -> Option<Revision> {
        self.head.floor
    }

    /// The rows behind the view, for everything that is stored together with the keys.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Answers with header.revision set to [`View::revision`]; the edge fills in the other header
    /// fields.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        range::range(&self.snapshot, self.head, request)
    }

    /// The same answer a page at a time, by [`View::next_page`].
    pub fn pages(&self, request: &RangeRequest) -> Result<Pages, Error> {
        Pages::new(&self.snapshot, self.head, request)
    }

    /// The next keys of an answer that was begun by this view or an earlier one; empty only if
    /// there are no more.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the answer's revision can no longer be read.
    pub fn next_page(&self, pages: &mut Pages) -> Result<Vec<KeyValue>, Error> {
        self.head.readable(pages.at().get())?;
        pages.next(&self.snapshot)
    }

    /// Answers a transaction that only reads: [`txn::is_read_only`]. Other operations in it get an
    /// empty response.
    pub fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        self.txn_with(request, &mut |range| self.range(range))
    }

    /// The same, with `range` answering its ranges.
    pub fn txn_with(
        &self,
        request: &TxnRequest,
        range: &mut dyn FnMut(&RangeRequest) -> Result<RangeResponse, Error>,
    ) -> Result<TxnResponse, Error> {
        txn::read(&self.snapshot, self.head, request, range)
    }

    /// `revision` 0 stands for the newest.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        hash::hash_kv(&self.snapshot, self.head, revision)
    }

    /// HashKV at `to` as it was before the store was compacted there, when `from` was the floor.
    /// Correct as long as nothing above `from` has been removed.
    pub fn hash_before(&self, from: Option<Revision>, to: Revision) -> Result<HashKv, Error> {
        hash::hash_before(&self.snapshot, from, to)
    }

    /// The hash at a revision if the store were compacted at `floor`; `None` if it is compacted
    /// further, or does not have the revision.
    pub fn hash_as_if(&self, floor: Option<Revision>, revision: i64) -> Result<Option<u32>, Error> {
        hash::hash_as_if(&self.snapshot, self.head, floor, revision)
    }

    /// What happened to the keys of `ranges` from revision `from` on, oldest first, without
    /// previous versions. Revisions that touch none of the ranges are left out. Reads at most about
    /// `max_bytes` of stored versions, in whole revisions; the second value is the first revision
    /// that was not read.
    pub fn history(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        max_bytes: usize,
    ) -> Result<(Vec<Change>, Revision), Error> {
        history::history(&self.snapshot, self.head, ranges, from, max_bytes)
    }

    /// A page of the versions of a key before a revision, the newest first, back to the one that
    /// was current at the floor. A deletion has only its key and revision.
    pub fn versions(&self, key: &Bytes, before: Option<Revision>) -> Result<Vec<KeyValue>, Error> {
        history::versions(&self.snapshot, self.head, key, before)
    }

    /// The version of a key that was current just before `revision`, for a watcher's prev_kv.
    /// `None` if there was none or it is compacted.
    pub fn before(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, Error> {
        let Some(at) = revision.previous() else { return Ok(None) };
        if self.head.floor.is_some_and(|floor| at < floor) {
            return Ok(None);
        }
        match index::live(&self.snapshot, key, at)? {
            Some(version) => Ok(Some(version.read(&self.snapshot)?)),
            None => Ok(None),
        }
    }
}
