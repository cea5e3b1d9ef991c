//! Range with all of etcd's options, executed in one call or page by page.

use std::{cmp::Ordering, sync::Arc};

use bytes::Bytes;

use super::{
    Error, Head,
    count::count,
    index::{self, Live, Version},
};
use crate::storage::{self, Caching, Rows};
use base::{
    proto::{
        etcdserverpb::{
            RangeRequest, RangeResponse, ResponseHeader,
            range_request::{SortOrder, SortTarget},
        },
        mvccpb::KeyValue,
    },
    types::{KeyRange, Revision, SubRevision},
};

/// Target in-memory size of a page: large enough to amortize the per-page setup, small enough for
/// hundreds of concurrent lists. A page may exceed it by one batched read.
const PAGE_BYTES: usize = 256 << 10;

/// Size at which a batched read is aborted because its values are larger than the previous ones. A
/// read may exceed it by one value.
const READ_BYTES_MAX: usize = 2 * PAGE_BYTES;

/// Initial and maximum keys per batched read. Adjacent rows are cheaper to read together.
const FIRST_READ: usize = 32;
const READ_KEYS_MAX: usize = 1024;

/// A Range stops filling the block cache after reading this much, about 1/30 of the cache.
const LONG_BYTES: usize = 8 << 20;

/// A Range that is read page by page at a fixed revision. Between pages it holds only its position,
/// plus 16 bytes per key if the result needs sorting.
#[derive(Clone, Debug)]
pub struct Pages {
    request: RangeRequest,
    newest: Revision,
    at: Revision,
    /// Keys that are counted but whose values are not read yet. They precede `rest`.
    found: Vec<SubRevision>,
    rest: Rest,
    /// Keys remaining under the request's limit.
    left: usize,
    more: bool,
    count: i64,
    /// Keys per batched read: enough to fill a page at the value size seen last.
    read_at_once: usize,
    read_bytes: usize,
}

#[derive(Clone, Debug)]
enum Rest {
    /// The keys of a range, in key order.
    Range(KeyRange),
    /// Keys in another sort order, and the offset to resume from.
    Chosen(Arc<[SubRevision]>, usize),
    Nothing,
}

#[derive(Default)]
struct Page {
    kvs: Vec<KeyValue>,
    bytes: usize,
}

/// Executes a Range. Sets `header.revision` to `head.revision`.
pub fn range(rows: &dyn Rows, head: Head, request: &RangeRequest) -> Result<RangeResponse, Error> {
    let mut pages = Pages::new(rows, head, request)?;
    let mut kvs = pages.next(rows)?;
    while !pages.are_done() {
        kvs.append(&mut pages.next(rows)?);
    }
    Ok(RangeResponse { kvs, ..pages.end() })
}

impl Pages {
    pub(super) fn new(rows: &dyn Rows, head: Head, request: &RangeRequest) -> Result<Pages, Error> {
        let mut pages = Pages {
            request: request.clone(),
            newest: head.revision,
            at: head.readable(request.revision)?,
            found: Vec::new(),
            rest: Rest::Range(of(request)),
            left: limit(request).unwrap_or(usize::MAX),
            more: false,
            count: 0,
            read_at_once: FIRST_READ,
            read_bytes: 0,
        };
        let in_order =
            request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend;
        if request.count_only {
            pages.count = count(rows, &of(request), pages.at, pages.newest)?;
            pages.rest = Rest::Nothing;
        } else if !in_order {
            pages.rest = Rest::Chosen(pages.choose(rows)?, 0);
        }
        Ok(pages)
    }

    /// Returns the next page, which is empty only at the end.
    pub(super) fn next(&mut self, rows: &dyn Rows) -> Result<Vec<KeyValue>, Error> {
        let mut page = Page::default();
        self.read_found(rows, &mut page)?;
        if page.is_full() {
            return Ok(page.kvs);
        }
        self.rest = match std::mem::replace(&mut self.rest, Rest::Nothing) {
            Rest::Range(range) => self.walk(rows, &range, &mut page)?,
            Rest::Chosen(chosen, from) => {
                let from = from + self.read(rows, &chosen[from..], &mut page)?;
                if from < chosen.len() { Rest::Chosen(chosen, from) } else { Rest::Nothing }
            }
            Rest::Nothing => Rest::Nothing,
        };
        Ok(page.kvs)
    }

    /// Returns the revision being read.
    pub(super) fn at(&self) -> Revision {
        self.at
    }

    /// Returns whether all keys have been read.
    pub fn are_done(&self) -> bool {
        self.found.is_empty() && matches!(self.rest, Rest::Nothing)
    }

    /// Returns the response without `kvs`. Valid once all pages have been read.
    pub fn end(&self) -> RangeResponse {
        let header = ResponseHeader { revision: self.newest.get(), ..Default::default() };
        let (more, count) = (self.more, self.count);
        RangeResponse { header: Some(header), kvs: Vec::new(), more, count }
    }

    /// Fills `page` from `range` and returns the unscanned remainder.
    fn walk(&mut self, rows: &dyn Rows, range: &KeyRange, page: &mut Page) -> Result<Rest, Error> {
        let mut live = Live::over(rows, range, self.at)?;
        let range_end = self.request.range_end.clone();
        while let Some(version) = live.step()? {
            let rest = || live.key().map(|key| KeyRange::from_wire(key, range_end.clone()));
            if page.is_full() && self.left > 0 {
                return Ok(Rest::Range(rest()?));
            }
            let is_wanted = passes(&self.request, &version);
            // Keys beyond the limit still count.
            if is_wanted && self.left == 0 {
                self.more = true;
                self.count += count(rows, &rest()?, self.at, self.newest)?;
                break;
            }
            self.count += 1;
            if !is_wanted {
                continue;
            }
            self.left -= 1;
            if self.request.keys_only {
                page.add(version.key_only(live.key()?));
                continue;
            }
            self.found.push(version.at);
            if self.found.len() >= self.read_at_once {
                self.read_found(rows, page)?;
            }
        }
        self.read_found(rows, page)?;
        Ok(Rest::Nothing)
    }

    /// Reads the pending keys into `page`. Keys stay pending only if the page is full.
    fn read_found(&mut self, rows: &dyn Rows, page: &mut Page) -> Result<(), storage::Error> {
        let mut found = std::mem::take(&mut self.found);
        let read = self.read(rows, &found, page)?;
        found.drain(..read);
        self.found = found;
        Ok(())
    }

    /// Reads from the start of `revs` until the page is full. Returns the number read.
    fn read(
        &mut self,
        rows: &dyn Rows,
        changes: &[SubRevision],
        page: &mut Page,
    ) -> Result<usize, storage::Error> {
        let mut done = 0;
        while done < changes.len() && !page.is_full() {
            let part = &changes[done..changes.len().min(done + self.read_at_once)];
            let caching = if self.read_bytes < LONG_BYTES { Caching::Fill } else { Caching::Spare };
            let Some(kvs) = index::read_within(part, rows, caching, READ_BYTES_MAX)? else {
                self.read_at_once = 1;
                continue;
            };
            let bytes: usize = kvs.iter().map(size).sum();
            for kv in kvs {
                page.add(if self.request.keys_only { without_value(&kv) } else { kv });
            }
            done += part.len();
            self.read_bytes += bytes;
            // At most double the batch, so that one small value among large ones wastes little.
            let most = READ_KEYS_MAX.min(2 * self.read_at_once);
            self.read_at_once = most.min(PAGE_BYTES * part.len() / bytes + 1);
        }
        Ok(done)
    }

    /// Scans the whole range, sorts it as requested and applies the limit.
    fn choose(&mut self, rows: &dyn Rows) -> Result<Arc<[SubRevision]>, Error> {
        let request = &self.request;
        let limit = limit(request);
        // As in etcd, with `SortOrder::None` the limit is applied before sorting, for any sort
        // target. One extra key determines `more`.
        let cut = match limit {
            Some(limit) if request.sort_order() == SortOrder::None && !is_filtered(request) => {
                limit.saturating_add(1)
            }
            Some(_) | None => usize::MAX,
        };
        let mut live = Live::over(rows, &of(request), self.at)?;
        let mut found = Vec::new();
        while let Some(version) = live.step()? {
            self.count += 1;
            if found.len() < cut && passes(request, &version) {
                found.push(version);
            }
        }
        sort(request, rows, &mut found)?;
        if let Some(limit) = limit {
            self.more = found.len() > limit;
            found.truncate(limit);
        }
        Ok(found.into_iter().map(|version| version.at).collect())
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
fn size(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

fn limit(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0)
}

fn of(request: &RangeRequest) -> KeyRange {
    KeyRange::from_wire(request.key.clone(), request.range_end.clone())
}

fn is_filtered(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn passes(request: &RangeRequest, version: &Version) -> bool {
    let within = |number: i64, min: i64, max: i64| {
        (min == 0 || number >= min) && (max == 0 || number <= max)
    };
    let (changed, created) = (version.at.main.get(), version.create_revision.get());
    within(changed, request.min_mod_revision, request.max_mod_revision)
        && within(created, request.min_create_revision, request.max_create_revision)
}

/// Sorts stably: ties stay in key order even when descending, as they do in etcd for small results.
fn sort(
    request: &RangeRequest,
    rows: &dyn Rows,
    found: &mut Vec<Version>,
) -> Result<(), storage::Error> {
    let descends = request.sort_order() == SortOrder::Descend;
    let directed = |order: Ordering| if descends { order.reverse() } else { order };
    match request.sort_target() {
        // Already in ascending key order.
        SortTarget::Key if descends => found.reverse(),
        SortTarget::Key => {}
        SortTarget::Version => {
            found.sort_by(|one, other| directed(one.version.cmp(&other.version)));
        }
        SortTarget::Create => {
            found.sort_by(|one, other| directed(one.create_revision.cmp(&other.create_revision)));
        }
        SortTarget::Mod => {
            found.sort_by(|one, other| directed(one.at.main.cmp(&other.at.main)));
        }
        SortTarget::Value => {
            let changes: Vec<SubRevision> = found.iter().map(|version| version.at).collect();
            let kvs = index::read_all(&changes, rows, Caching::Spare)?;
            let mut both: Vec<_> =
                kvs.into_iter().map(|kv| kv.value).zip(found.drain(..)).collect();
            both.sort_by(|(one, _), (other, _)| directed(one.cmp(other)));
            found.extend(both.into_iter().map(|(_, version)| version));
        }
    }
    Ok(())
}
