//! Range with all of etcd's options, executed in one call or page by page.

use std::{cmp::Ordering, sync::Arc};

use bytes::Bytes;

use super::{
    Error, Head,
    count::count,
    index::{self, LiveKeys, Version},
    value_sort,
};
use orrery_proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::KeyValue,
};
use orrery_storage::{Caching, Rows};
use orrery_types::{KeyRange, Revision, SubRevision};

/// Target in-memory size of a page: large enough to amortize the per-page setup, small enough for
/// hundreds of concurrent lists. A page may exceed it by one batched read.
const PAGE_BYTES: usize = 256 << 10;

/// Size at which a batched read is aborted because its values are larger than the previous ones. A
/// read may exceed it by one value.
const READ_BYTES_MAX: usize = 2 * PAGE_BYTES;

/// Initial and maximum keys per batched read. Adjacent rows are cheaper to read together.
const READ_KEYS_INITIAL: usize = 32;
const READ_KEYS_MAX: usize = 1024;

/// A Range stops filling the block cache after reading this much, about 1/30 of the cache.
const CACHE_MAX: usize = 8 << 20;

/// A sorted Range with a limit drops rows once it holds twice the limit, and this many more.
const SORT_SLACK_ROWS: usize = if cfg!(test) { 1 } else { 64 };

/// Memory of a row while it is sorted: the row, the sort's buffer, and the result.
const SORT_ROW_BYTES: usize = 2 * size_of::<Version>() + size_of::<SubRevision>();

/// A sort of up to this many rows is assumed to have them, which saves counting the keys.
const SORT_ROWS_ASSUMED: usize = 1024;

/// A Range that is read page by page at a fixed revision. Between pages it holds only its position,
/// plus 16 bytes per key if the result needs sorting.
#[derive(Clone, Debug)]
pub struct Pager {
    request: RangeRequest,
    head_rev: Revision,
    rev: Revision,
    /// Keys that are counted but whose values are not read yet. They precede `rest`.
    pending: Vec<SubRevision>,
    rest: Rest,
    /// Keys remaining under the request's limit.
    remaining: usize,
    more: bool,
    count: i64,
    /// Keys per batched read: enough to fill a page at the value size seen last.
    batch_size: usize,
    read_bytes: usize,
}

#[derive(Clone, Debug)]
enum Rest {
    /// The keys of a range, in key order.
    Range(KeyRange),
    /// Keys in another sort order, and the offset to resume from.
    Sorted(Arc<[SubRevision]>, usize),
    Done,
}

#[derive(Default)]
struct Page {
    kvs: Vec<KeyValue>,
    bytes: usize,
}

/// Executes a Range. Sets `header.revision` to `head.revision`.
pub fn range(rows: &dyn Rows, head: Head, request: &RangeRequest) -> Result<RangeResponse, Error> {
    let mut pager = Pager::new(rows, head, request)?;
    let mut kvs = pager.next(rows)?;
    while !pager.is_done() {
        kvs.append(&mut pager.next(rows)?);
    }
    Ok(RangeResponse { kvs, ..pager.summary() })
}

/// Returns the memory, in bytes, that a Range needs in order to sort its keys.
pub(super) fn sort_bytes(
    rows: &dyn Rows,
    head: Head,
    request: &RangeRequest,
) -> Result<usize, Error> {
    if request.count_only || request.range_end.is_empty() || !needs_sort(request) {
        return Ok(0);
    }
    let mut held = sort_rows_max(request);
    if held > SORT_ROWS_ASSUMED {
        let rev = head.resolve(request.revision)?;
        let keys = count(rows, &key_range(request), rev, head.revision)?;
        held = held.min(usize::try_from(keys).unwrap_or(0));
    }
    Ok(held * SORT_ROW_BYTES)
}

impl Pager {
    pub(super) fn new(rows: &dyn Rows, head: Head, request: &RangeRequest) -> Result<Pager, Error> {
        let mut pager = Pager {
            request: request.clone(),
            head_rev: head.revision,
            rev: head.resolve(request.revision)?,
            pending: Vec::new(),
            rest: Rest::Range(key_range(request)),
            remaining: limit(request).unwrap_or(usize::MAX),
            more: false,
            count: 0,
            batch_size: READ_KEYS_INITIAL,
            read_bytes: 0,
        };
        if request.count_only {
            pager.count = count(rows, &key_range(request), pager.rev, pager.head_rev)?;
            pager.rest = Rest::Done;
        } else if needs_sort(request) {
            pager.rest = Rest::Sorted(pager.scan_sorted(rows)?, 0);
        }
        Ok(pager)
    }

    /// Returns the next page, which is empty only at the end.
    pub(super) fn next(&mut self, rows: &dyn Rows) -> Result<Vec<KeyValue>, Error> {
        let mut page = Page::default();
        self.read_pending(rows, &mut page)?;
        if page.is_full() {
            return Ok(page.kvs);
        }
        self.rest = match std::mem::replace(&mut self.rest, Rest::Done) {
            Rest::Range(range) => self.scan(rows, &range, &mut page)?,
            Rest::Sorted(sorted, from) => {
                let from = from + self.read(rows, &sorted[from..], &mut page)?;
                if from < sorted.len() { Rest::Sorted(sorted, from) } else { Rest::Done }
            }
            Rest::Done => Rest::Done,
        };
        Ok(page.kvs)
    }

    /// Returns the revision being read.
    pub(super) fn rev(&self) -> Revision {
        self.rev
    }

    /// Returns the memory, in bytes, of the sorted positions.
    pub fn sorted_bytes(&self) -> usize {
        match &self.rest {
            Rest::Sorted(sorted, _) => size_of_val::<[SubRevision]>(sorted),
            Rest::Range(_) | Rest::Done => 0,
        }
    }

    /// Returns whether all keys have been read.
    pub fn is_done(&self) -> bool {
        self.pending.is_empty() && matches!(self.rest, Rest::Done)
    }

    /// Returns the response without `kvs`. Valid once all pages have been read.
    pub fn summary(&self) -> RangeResponse {
        let header = ResponseHeader { revision: self.head_rev.get(), ..Default::default() };
        let more = self.more;
        let count = self.count;
        RangeResponse { header: Some(header), kvs: Vec::new(), more, count }
    }

    /// Fills `page` from `range` and returns the unscanned remainder.
    fn scan(&mut self, rows: &dyn Rows, range: &KeyRange, page: &mut Page) -> Result<Rest, Error> {
        let mut live = LiveKeys::new(rows, range, self.rev)?;
        let range_end = self.request.range_end.clone();
        while let Some(version) = live.step()? {
            let rest = || live.key().map(|key| KeyRange::from_wire(key, range_end.clone()));
            if page.is_full() && self.remaining > 0 {
                return Ok(Rest::Range(rest()?));
            }
            let is_match = matches_filters(&self.request, &version);
            // Keys beyond the limit still count.
            if is_match && self.remaining == 0 {
                self.more = true;
                self.count += count(rows, &rest()?, self.rev, self.head_rev)?;
                break;
            }
            self.count += 1;
            if !is_match {
                continue;
            }
            self.remaining -= 1;
            if self.request.keys_only {
                page.add(version.key_only(live.key()?));
                continue;
            }
            self.pending.push(version.rev);
            if self.pending.len() >= self.batch_size {
                self.read_pending(rows, page)?;
            }
        }
        self.read_pending(rows, page)?;
        Ok(Rest::Done)
    }

    /// Reads the pending keys into `page`. Keys stay pending only if the page is full.
    fn read_pending(
        &mut self,
        rows: &dyn Rows,
        page: &mut Page,
    ) -> Result<(), orrery_storage::Error> {
        let mut pending = std::mem::take(&mut self.pending);
        let read = self.read(rows, &pending, page)?;
        pending.drain(..read);
        self.pending = pending;
        Ok(())
    }

    /// Reads from the start of `revs` until the page is full. Returns the number read.
    fn read(
        &mut self,
        rows: &dyn Rows,
        revs: &[SubRevision],
        page: &mut Page,
    ) -> Result<usize, orrery_storage::Error> {
        let mut done = 0;
        while done < revs.len() && !page.is_full() {
            let part = &revs[done..revs.len().min(done + self.batch_size)];
            let caching = if self.read_bytes < CACHE_MAX { Caching::Fill } else { Caching::Bypass };
            let Some(kvs) = index::read_bounded(part, rows, caching, READ_BYTES_MAX)? else {
                self.batch_size = 1;
                continue;
            };
            let bytes: usize = kvs.iter().map(size).sum();
            for kv in kvs {
                page.add(if self.request.keys_only { without_value(&kv) } else { kv });
            }
            done += part.len();
            self.read_bytes += bytes;
            // At most double the batch, so that one small value among large ones wastes little.
            let max = READ_KEYS_MAX.min(2 * self.batch_size);
            self.batch_size = max.min(PAGE_BYTES * part.len() / bytes + 1);
        }
        Ok(done)
    }

    /// Scans the whole range, and returns its first keys in the requested order.
    fn scan_sorted(&mut self, rows: &dyn Rows) -> Result<Arc<[SubRevision]>, Error> {
        let request = &self.request;
        let limit = limit(request);
        // As in etcd, with `SortOrder::None` the limit is applied before sorting, for any sort
        // target. One extra key determines `more`.
        let scan_limit = match limit {
            Some(limit) if request.sort_order() == SortOrder::None && !is_filtered(request) => {
                limit.saturating_add(1)
            }
            Some(_) | None => usize::MAX,
        };
        let mut live = LiveKeys::new(rows, &key_range(request), self.rev)?;
        let rows_max = sort_rows_max(request);
        let mut hits = Vec::new();
        while let Some(version) = live.step()? {
            self.count += 1;
            if hits.len() < scan_limit && matches_filters(request, &version) {
                hits.push(version);
            }
            if let Some(limit) = limit.filter(|_| hits.len() == rows_max) {
                // One extra key determines `more`.
                keep_first(request, rows, &mut hits, limit + 1)?;
            }
        }
        sort(request, rows, &mut hits)?;
        if let Some(limit) = limit {
            self.more = hits.len() > limit;
            hits.truncate(limit);
        }
        Ok(hits.into_iter().map(|version| version.rev).collect())
    }
}

impl Page {
    fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES
    }

    fn add(&mut self, kv: KeyValue) {
        self.bytes += size(&kv);
        self.kvs.push(kv);
    }
}

fn without_value(kv: &KeyValue) -> KeyValue {
    // Copy the key: it shares a buffer with the value and would pin it.
    let key = Bytes::copy_from_slice(&kv.key);
    KeyValue { key, value: Bytes::new(), ..*kv }
}

/// Returns the in-memory size of a key-value pair.
pub fn size(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

fn limit(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0)
}

fn needs_sort(request: &RangeRequest) -> bool {
    request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend
}

/// Returns the number of rows that a sort holds at most.
fn sort_rows_max(request: &RangeRequest) -> usize {
    let kept = limit(request).unwrap_or(usize::MAX).saturating_add(1);
    kept.saturating_mul(2).saturating_add(SORT_SLACK_ROWS)
}

fn key_range(request: &RangeRequest) -> KeyRange {
    KeyRange::from_wire(request.key.clone(), request.range_end.clone())
}

fn is_filtered(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn matches_filters(request: &RangeRequest, version: &Version) -> bool {
    let within = |number: i64, min: i64, max: i64| {
        (min == 0 || number >= min) && (max == 0 || number <= max)
    };
    let modified = version.rev.main.get();
    let created = version.create_revision.get();
    within(modified, request.min_mod_revision, request.max_mod_revision)
        && within(created, request.min_create_revision, request.max_create_revision)
}

/// Keeps the `count` rows that [`sort`] would put first, in an order in which it still does so
/// after later keys have been appended.
fn keep_first(
    request: &RangeRequest,
    rows: &dyn Rows,
    hits: &mut Vec<Version>,
    count: usize,
) -> Result<(), orrery_storage::Error> {
    if request.sort_target() == SortTarget::Key {
        hits.drain(..hits.len() - count);
    } else {
        sort(request, rows, hits)?;
        hits.truncate(count);
    }
    Ok(())
}

/// Sorts stably: ties stay in key order even when descending, as they do in etcd for small results.
fn sort(
    request: &RangeRequest,
    rows: &dyn Rows,
    hits: &mut Vec<Version>,
) -> Result<(), orrery_storage::Error> {
    let descending = request.sort_order() == SortOrder::Descend;
    let directed = |order: Ordering| if descending { order.reverse() } else { order };
    match request.sort_target() {
        // Already in ascending key order.
        SortTarget::Key if descending => hits.reverse(),
        SortTarget::Key => {}
        SortTarget::Version => hits.sort_by(|a, b| directed(a.version.cmp(&b.version))),
        SortTarget::Create => {
            hits.sort_by(|a, b| directed(a.create_revision.cmp(&b.create_revision)))
        }
        SortTarget::Mod => hits.sort_by(|a, b| directed(a.rev.main.cmp(&b.rev.main))),
        SortTarget::Value => *hits = value_sort::sort(hits, rows, descending)?,
    }
    Ok(())
}
