//! Prefix quotas: tracks key and byte usage per prefix, and rejects writes that exceed a quota.
//!
//! Invariants:
//!
//! 1. The usage equals a scan of the prefixes at its revision. Every key change produces an event,
//!    and every event is counted. A snapshot copied from a source has no events, so it triggers a
//!    rescan.
//! 2. A write is checked before its first change, by the net effect of the branches it takes.
//! 3. Commands are rejected only once [`Format::QUOTAS`] is active, because older releases would
//!    apply them.

use std::{borrow::Borrow, collections::BTreeMap, slice};

use bytes::Bytes;
use prost::Message;

use super::{ApplyError, Rejection, View};
use orrery_proto::{
    Format,
    etcdserverpb::{PutRequest, TxnRequest, request_op::Request},
    mvccpb::Event,
    throughput::{BudgetsSet, Limit, LimitUsage, PrefixUsage},
};
use orrery_storage::{
    Batch, Error, Rows,
    tables::{MetaKey, Table},
};
use orrery_tables::{
    membership::Members,
    migration::prefix::bounds,
    mvcc::{self, Events, Head, LiveKeys, txn::TxnPath},
};
use orrery_types::{KeyRange, Revision};

/// Updates to existing keys may exceed the byte quota by 1/N, because Kubernetes updates an object
/// before deleting it.
const GRACE_DIVISOR: u64 = 10;

/// Bytes of history read per batch when catching up a usage count.
const HISTORY_BYTES: usize = 4 << 20;

/// A request that may add keys or bytes.
#[derive(Clone, Copy)]
pub enum Write<'a> {
    Put(&'a PutRequest),
    Txn(&'a TxnRequest),
}

/// The puts and deletions on the branches that a request takes.
#[derive(Default)]
pub(super) struct Changes<'a> {
    puts: Vec<&'a PutRequest>,
    deletions: Vec<KeyRange>,
}

impl<'a> Changes<'a> {
    pub(super) fn from_put(put: &'a PutRequest) -> Changes<'a> {
        Changes { puts: vec![put], deletions: Vec::new() }
    }

    pub(super) fn with_txn(mut self, txn: &'a TxnRequest, path: &TxnPath) -> Changes<'a> {
        let mut nested = path.nested.iter();
        for operation in path.branch(txn) {
            match &operation.request {
                Some(Request::RequestPut(put)) => self.puts.push(put),
                Some(Request::RequestDeleteRange(delete)) => {
                    let range = KeyRange::from_wire(delete.key.clone(), delete.range_end.clone());
                    self.deletions.push(range);
                }
                Some(Request::RequestTxn(txn)) => {
                    let path = nested.next().expect("path has one entry per nested txn");
                    self = self.with_txn(txn, path);
                }
                Some(Request::RequestRange(_)) | None => {}
            }
        }
        self
    }

    /// Returns the rejection for the first quota that the changes would exceed.
    fn check(
        &self,
        rows: &dyn Rows,
        rev: Revision,
        limits: &[Limit],
        usage: &LimitUsage,
    ) -> Result<Option<Rejection>, Error> {
        let mut deleted = None;
        for (limit, before) in limits.iter().zip(&usage.prefixes) {
            let puts = || self.puts.iter().filter(|put| covers(limit, &put.key));
            let mut after = *before;
            for put in puts() {
                add(&mut after, put.key.len() + put.value.len());
            }
            // Read the existing values only if this upper bound exceeds the quota.
            if exceeded(limit, *before, after, true).is_none() {
                continue;
            }
            let mut creates = false;
            for put in puts() {
                let old = if put.ignore_value {
                    Some(put.key.len() + put.value.len())
                } else {
                    size_at(rows, &put.key, rev)?
                };
                creates |= old.is_none();
                old.into_iter().for_each(|bytes| remove(&mut after, bytes));
            }
            if deleted.is_none() {
                deleted = Some(self.freed_sizes(rows, rev)?);
            }
            let freed = deleted.iter().flatten().filter(|(key, _)| covers(limit, key));
            for (_, bytes) in freed {
                remove(&mut after, *bytes);
            }
            if let Some(amount) = exceeded(limit, *before, after, creates) {
                return Ok(Some(Rejection::QuotaExceeded { prefix: limit.prefix.clone(), amount }));
            }
        }
        Ok(None)
    }

    /// Returns the size of each deleted key. The deleted ranges may overlap.
    fn freed_sizes(&self, rows: &dyn Rows, rev: Revision) -> Result<BTreeMap<Bytes, usize>, Error> {
        let mut sizes = BTreeMap::new();
        for range in &self.deletions {
            let mut live = LiveKeys::new(rows, range, rev)?;
            while let Some(version) = live.step()? {
                let kv = version.read(rows)?;
                sizes.insert(live.key()?, kv.key.len() + kv.value.len());
            }
        }
        Ok(sizes)
    }
}

/// Rejects a command that would exceed a quota.
pub(super) fn enforce<'a>(
    rows: &dyn Rows,
    head: Head,
    config: &BudgetsSet,
    usage: &LimitUsage,
    changes: impl FnOnce() -> Changes<'a>,
) -> Result<(), ApplyError> {
    if config.counted.is_none() || observe_only(config) {
        return Ok(());
    }
    fail::fail_point!("limits-not-applied", |_| Ok(()));
    match changes().check(rows, head.revision, config.limits(), usage)? {
        // A restored cluster keeps its quotas but restarts at the first format.
        Some(rejection) if Members::read(rows)?.format >= Format::QUOTAS => Err(rejection.into()),
        Some(_) | None => Ok(()),
    }
}

/// Returns the rejection that `write` would get in `view`. Also returns `None` if usage has not
/// been counted yet.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn predict(
    view: &View,
    config: &BudgetsSet,
    write: Write<'_>,
) -> Result<Option<Rejection>, Error> {
    let rows = view.keys().snapshot();
    let head = Head::read(rows)?;
    let usage = load(rows, head.revision, config)?.filter(|_| !observe_only(config));
    let Some(usage) = usage else { return Ok(None) };
    let changes = match write {
        Write::Put(put) => Changes::from_put(put),
        Write::Txn(txn) => Changes::default().with_txn(txn, &TxnPath::evaluate(rows, head, txn)?),
    };
    changes.check(rows, head.revision, config.limits(), &usage)
}

/// Returns the stored usage if it matches this revision and configuration.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn load(
    rows: &dyn Rows,
    rev: Revision,
    config: &BudgetsSet,
) -> Result<Option<LimitUsage>, Error> {
    let row = rows.get(Table::Meta, &MetaKey::LimitUsage.key())?.unwrap_or_default();
    let usage = LimitUsage::decode(row).map_err(|_| Table::Meta.corrupt("prefix usage"))?;
    let expected = (rev.get(), config.version, config.limits().len());
    Ok(((usage.revision, usage.version, usage.prefixes.len()) == expected).then_some(usage))
}

pub(super) fn store(batch: &mut Batch<'_>, usage: &LimitUsage) {
    batch.put(Table::Meta, &MetaKey::LimitUsage.key(), usage.encode_to_vec());
}

/// Computes usage by scanning all keys and values under each prefix that is not in `cached`.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn count(
    rows: &dyn Rows,
    rev: Revision,
    limits: &[Limit],
    cached: (&[Limit], &[PrefixUsage]),
) -> Result<LimitUsage, Error> {
    let cached: BTreeMap<_, _> = cached.0.iter().map(|limit| &limit.prefix).zip(cached.1).collect();
    let scan = |limit: &Limit| {
        if let Some(usage) = cached.get(&limit.prefix) {
            return Ok(**usage);
        }
        let mut live = LiveKeys::new(rows, &range(limit), rev)?;
        let mut usage = PrefixUsage::default();
        while let Some(version) = live.step()? {
            let kv = version.read(rows)?;
            add(&mut usage, kv.key.len() + kv.value.len());
        }
        Ok(usage)
    };
    let prefixes = limits.iter().map(scan).collect::<Result<_, Error>>()?;
    Ok(LimitUsage { revision: rev.get(), version: 0, prefixes })
}

/// Advances an earlier usage count to `head`. Returns `None` if the history in between is
/// compacted.
pub(super) fn catch_up(
    rows: &dyn Rows,
    head: Head,
    limits: &[Limit],
    mut usage: LimitUsage,
) -> Result<Option<LimitUsage>, mvcc::Error> {
    let Ok(counted_at) = head.resolve(usage.revision) else { return Ok(None) };
    let mut from = counted_at.next();
    let ranges = limits.iter().map(range).collect::<Vec<_>>();
    while from <= head.revision {
        let changes;
        (changes, from) = mvcc::history(rows, head, &ranges, from, HISTORY_BYTES)?;
        for change in changes {
            track(rows, limits, &mut usage.prefixes, &change.events)?;
        }
    }
    Ok(Some(usage))
}

/// Updates `usage` with the events of one revision, which must already be applied to `rows`. A bulk
/// deletion of all keys under a prefix does not read them.
pub(super) fn track_revision(
    rows: &dyn Rows,
    limits: &[Limit],
    usage: &mut [PrefixUsage],
    events: &Events,
) -> Result<(), Error> {
    if events.is_empty() || events.singles().next().is_some() {
        return track(rows, limits, usage, events.iter());
    }
    for (limit, usage) in limits.iter().zip(usage) {
        let mut deleted = 0;
        events.for_each_key(|key, _| deleted += u64::from(covers(limit, key)));
        if deleted == usage.keys {
            *usage = PrefixUsage::default();
        } else if deleted > 0 {
            track(rows, slice::from_ref(limit), slice::from_mut(usage), events.iter())?;
        }
    }
    Ok(())
}

/// Updates `usage` by reading the previous size of each event's key.
fn track(
    rows: &dyn Rows,
    limits: &[Limit],
    usage: &mut [PrefixUsage],
    events: impl IntoIterator<Item = impl Borrow<Event>>,
) -> Result<(), Error> {
    for event in events {
        let Some(kv) = &event.borrow().kv else { continue };
        let pairs = limits.iter().zip(&mut *usage);
        let mut affected = pairs.filter(|(limit, _)| covers(limit, &kv.key)).peekable();
        let before = affected.peek().and_then(|_| Revision::from_wire(kv.mod_revision - 1));
        let Some(before) = before else { continue };
        let old = size_at(rows, &kv.key, before)?;
        for (_, usage) in affected {
            old.into_iter().for_each(|bytes| remove(usage, bytes));
            if kv.version != 0 {
                add(usage, kv.key.len() + kv.value.len());
            }
        }
    }
    Ok(())
}

/// Returns a description of the quota if the change exceeds it. A change that does not increase
/// usage always passes.
fn exceeded(
    limit: &Limit,
    before: PrefixUsage,
    after: PrefixUsage,
    creates: bool,
) -> Option<String> {
    if limit.keys > 0 && after.keys > limit.keys.max(before.keys) {
        return Some(format!("{} keys", limit.keys));
    }
    let allowed = limit.bytes.saturating_add(if creates { 0 } else { limit.bytes / GRACE_DIVISOR });
    let is_exceeded = limit.bytes > 0 && after.bytes > allowed.max(before.bytes);
    is_exceeded.then(|| format!("{} bytes", limit.bytes))
}

fn size_at(rows: &dyn Rows, key: &[u8], rev: Revision) -> Result<Option<usize>, Error> {
    let size = |version: mvcc::Version| Ok(key.len() + version.read(rows)?.value.len());
    mvcc::live(rows, key, rev)?.map(size).transpose()
}

fn observe_only(config: &BudgetsSet) -> bool {
    config.budgets.as_ref().is_some_and(|budgets| budgets.observe)
}

fn covers(limit: &Limit, key: &[u8]) -> bool {
    key.starts_with(limit.prefix.as_bytes())
}

fn range(limit: &Limit) -> KeyRange {
    let (start, end) = bounds(&limit.prefix);
    KeyRange::Between(start, end)
}

fn add(usage: &mut PrefixUsage, bytes: usize) {
    usage.keys += 1;
    usage.bytes += bytes as u64;
}

fn remove(usage: &mut PrefixUsage, bytes: usize) {
    usage.keys = usage.keys.saturating_sub(1);
    usage.bytes = usage.bytes.saturating_sub(bytes as u64);
}
