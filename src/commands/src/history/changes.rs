//! Streaming diff of two key spaces. Only one page of each is in memory at a time.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message;

use super::reader::State;
use orrery_cli::{
    client::rpc_failure,
    failure::{Failure, failed},
    progress::Progress,
};
use orrery_proto::{EtcdError, etcdserverpb::RangeRequest, mvccpb::KeyValue};
use orrery_tables::mvcc::Pager;

/// Initial and maximum number of keys per page read from a cluster. The limit doubles while pages
/// are small.
const PAGE_KEYS_FIRST: i64 = 16;
const PAGE_KEYS_MAX: i64 = 4096;

/// A larger multi-key page is requested again with a lower key limit.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// A key with its old and new versions.
pub(crate) struct KeyChange {
    pub(crate) key: Bytes,
    pub(crate) old: Option<KeyValue>,
    pub(crate) new: Option<KeyValue>,
}

/// Yields the keys whose value or lease differs, in key order.
pub(crate) struct Changes<'a> {
    sides: [Reader<'a>; 2],
    /// Sum of the key counts of both sides.
    pub(crate) keys: u64,
    pub(crate) progress: Progress,
}

/// Reads key ranges of one state, page by page.
pub(crate) struct Reader<'a> {
    state: &'a State<'a>,
    /// Remaining ranges, in order.
    ranges: VecDeque<RangeRequest>,
    /// Cursor into the first range, if the state was restored from a backup.
    pages: Option<Pager>,
    limit: i64,
    page: VecDeque<KeyValue>,
}

impl<'a> Changes<'a> {
    /// Starts a comparison. `ranges` must be sorted and disjoint.
    pub(crate) async fn new(
        states: [&'a State<'a>; 2],
        ranges: &[RangeRequest],
    ) -> Result<Changes<'a>, Failure> {
        let mut sides = states.map(|state| Reader::new(state, VecDeque::new()));
        let mut keys = 0;
        for side in &mut sides {
            for range in ranges {
                let resp = side.state.range(RangeRequest { count_only: true, ..range.clone() });
                let count = resp.await?.count.unsigned_abs();
                side.ranges.extend((count > 0).then(|| range.clone()));
                keys += count;
            }
        }
        Ok(Changes { sides, keys, progress: Progress::for_keys("comparing") })
    }

    /// Returns the next change, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<KeyChange>, Failure> {
        loop {
            for side in &mut self.sides {
                while side.page.is_empty() && !side.ranges.is_empty() {
                    side.read_page().await?;
                    self.progress.add(side.page.len() as u64, self.keys);
                }
            }
            let heads = self.sides.iter().filter_map(|side| side.page.front());
            let Some(key) = heads.map(|kv| &kv.key).min().cloned() else { return Ok(None) };
            let [old, new] =
                self.sides.each_mut().map(|side| side.page.pop_front_if(|kv| kv.key == key));
            if content(old.as_ref()) != content(new.as_ref()) {
                return Ok(Some(KeyChange { key, old, new }));
            }
        }
    }
}

/// Returns the client-written parts of a key: its value and lease.
pub(crate) fn content(kv: Option<&KeyValue>) -> Option<(&Bytes, i64)> {
    kv.map(|kv| (&kv.value, kv.lease))
}

impl<'a> Reader<'a> {
    pub(crate) fn new(state: &'a State<'a>, ranges: VecDeque<RangeRequest>) -> Reader<'a> {
        Reader { state, ranges, pages: None, limit: PAGE_KEYS_FIRST, page: VecDeque::new() }
    }

    /// Returns the next key, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        while self.page.is_empty() && !self.ranges.is_empty() {
            self.read_page().await?;
        }
        Ok(self.page.pop_front())
    }

    /// Reads the next page, which may be empty.
    async fn read_page(&mut self) -> Result<(), Failure> {
        let Some(range) = self.ranges.front_mut() else { return Ok(()) };
        let has_more = match self.state {
            State::Restored(restored) => {
                // Yield so that signals are handled.
                tokio::task::yield_now().await;
                let pages = self.pages.take().map_or_else(|| restored.view.pages(range), Ok);
                let mut pages = pages.map_err(failed)?;
                self.page = restored.view.next_page(&mut pages).map_err(failed)?.into();
                self.pages = Some(pages).filter(|pages| !pages.is_done());
                self.pages.is_some()
            }
            State::Live(cluster, revision) => {
                let req = RangeRequest { revision: *revision, limit: self.limit, ..range.clone() };
                let bytes_max = if self.limit > 1 { PAGE_BYTES_MAX } else { usize::MAX };
                let page = match cluster.kv().max_decoding_message_size(bytes_max).range(req).await
                {
                    Err(status) if self.limit > 1 && is_too_large(&status) => {
                        self.limit = (self.limit / 8).max(1);
                        return Ok(());
                    }
                    resp => resp.map_err(rpc_failure)?.into_inner(),
                };
                if page.encoded_len() < PAGE_BYTES_MAX / 8 {
                    self.limit = (self.limit * 2).min(PAGE_KEYS_MAX);
                }
                if let Some(last) = page.kvs.last() {
                    range.key = [&last.key[..], &[0]].concat().into();
                }
                self.page = page.kvs.into();
                page.more
            }
        };
        self.ranges.pop_front_if(|_| !has_more);
        Ok(())
    }
}

/// Returns whether a page is too large for this command, or for the member's memory.
fn is_too_large(status: &tonic::Status) -> bool {
    matches!(EtcdError::of(status), Some(EtcdError::TooLarge | EtcdError::TooLargeForMemory))
}
