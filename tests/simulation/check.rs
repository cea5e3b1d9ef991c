//! History checker: verifies the invariants that must hold under any fault.
//!
//! The first watcher observes every revision. Each revision is attributed to a client write, which
//! is replayed on the model. Every response is then compared with the model's response at that
//! revision.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{DeleteRangeRequest, TxnRequest, request_op::Request},
    mvccpb::{Event, KeyValue, event::EventType},
};
use orrery_requests::Freshness;
use orrery_state_machine::Reply;
use orrery_types::KeyRange;

use orrery_model::KeySpace;

use super::{
    history::{HistoryData, Outcome, Timestamp, Watcher, Write},
    levels,
};

/// Tolerance for timestamps. Clocks advance only between steps, so they are off by a few steps.
const CLOCK_SLACK_MS: u64 = 5;

type CheckResult = Result<(), String>;

/// Events by revision.
type EventLog = BTreeMap<i64, Vec<Event>>;

/// Checks the history. `last` is the revision on which all members converged.
pub(crate) fn check(history: &HistoryData, last: i64) -> CheckResult {
    let revisions = events_by_revision(&history.watchers[0], last)?;
    for watcher in &history.watchers {
        check_watcher(watcher, &revisions, last)?;
    }
    let model = replay(history, &revisions)?;
    check_prev_kvs(history, &model)?;
    check_reads(history, &model)?;
    levels::check(history)?;
    check_order(history, &revisions)?;
    check_leases(history)
}

/// Groups the events of the full-keyspace watcher by revision.
fn events_by_revision(watcher: &Watcher, last: i64) -> Result<EventLog, String> {
    let mut revisions = EventLog::new();
    let mut newest = 1;
    for (time, event) in &watcher.events {
        let revision = kv(event).mod_revision;
        if revision != newest && revision != newest + 1 {
            return Err(format!("{time:?}: event at revision {revision} follows {newest}"));
        }
        newest = revision;
        revisions.entry(revision).or_default().push(event.clone());
    }
    match newest == last && watcher.gaps.is_empty() {
        true => Ok(revisions),
        false => Err(format!("{} saw {newest} of {last} {:?}", watcher.name, watcher.gaps)),
    }
}

fn kv(event: &Event) -> &KeyValue {
    event.kv.as_ref().expect("events have a key")
}

fn is_put(event: &Event) -> bool {
    event.r#type == EventType::Put as i32
}

/// Checks that the watcher received every event exactly once and in order.
fn check_watcher(watcher: &Watcher, revisions: &EventLog, last: i64) -> CheckResult {
    let range = KeyRange::from_wire(watcher.key.into(), watcher.range_end.into());
    let in_gap = |rev: i64| watcher.gaps.iter().any(|(from, to)| (*from..*to).contains(&rev));
    let expected: Vec<(i32, &KeyValue)> = (2..=last)
        .filter(|rev| !in_gap(*rev))
        .flat_map(|rev| &revisions[&rev])
        .filter(|event| range.contains(&kv(event).key))
        .map(|event| (event.r#type, kv(event)))
        .collect();
    let actual: Vec<(i32, &KeyValue)> =
        watcher.events.iter().map(|(_, event)| (event.r#type, kv(event))).collect();
    let len = actual.len().max(expected.len());
    if let Some(i) = (0..len).find(|i| actual.get(*i) != expected.get(*i)) {
        let (actual, expected) = (actual.get(i), expected.get(i));
        return Err(format!("watcher {}: got {actual:?}, expected {expected:?}", watcher.name));
    }
    Ok(())
}

/// Writes grouped by outcome.
#[derive(Default)]
struct Writes<'a> {
    /// Acknowledged writes that created a revision.
    by_revision: BTreeMap<i64, &'a Write>,
    /// Acknowledged writes that changed nothing.
    noops: BTreeMap<i64, Vec<&'a Write>>,
    /// Writes with an unknown outcome, keyed by the value written.
    unknown: BTreeMap<Bytes, &'a Write>,
    unknown_deletes: Vec<&'a Write>,
}

fn classify_writes(history: &HistoryData) -> Result<Writes<'_>, String> {
    let mut writes = Writes::default();
    for write in &history.writes {
        match &write.outcome {
            Outcome::Fail => {}
            Outcome::Unknown => match value_of(&write.operation) {
                Some(value) => drop(writes.unknown.insert(value, write)),
                None => writes.unknown_deletes.push(write),
            },
            Outcome::Ok(reply, revision) if changed(reply) => {
                if let Some(other) = writes.by_revision.insert(*revision, write) {
                    return Err(format!("two writes at {revision}: {write:?} and {other:?}"));
                }
            }
            Outcome::Ok(_, revision) => writes.noops.entry(*revision).or_default().push(write),
        }
    }
    Ok(writes)
}

fn changed(reply: &Reply) -> bool {
    match reply {
        Reply::Put(_) => true,
        Reply::DeleteRange(deleted) => deleted.deleted > 0,
        Reply::Txn(txn) => txn.succeeded,
        other => panic!("unexpected reply to a write: {other:?}"),
    }
}

/// Returns the unique value that identifies a write, or `None` for a delete.
fn value_of(operation: &Operation) -> Option<Bytes> {
    match operation {
        Operation::Put(put) => Some(put.value.clone()),
        Operation::Txn(TxnRequest { success, .. }) => {
            let first = success.first().and_then(|first| first.request.as_ref());
            first.and_then(|request| match request {
                Request::RequestPut(put) => Some(put.value.clone()),
                _ => None,
            })
        }
        _ => None,
    }
}

/// Replays the write behind each revision on the model, comparing events and replies.
fn replay(history: &HistoryData, revisions: &EventLog) -> Result<KeySpace, String> {
    let mut writes = classify_writes(history)?;
    let mut model = KeySpace::new();
    model.leases = history.leases.keys().map(|id| (*id, (1, None))).collect();
    for (revision, events) in revisions {
        check_noops(&model, writes.noops.remove(&(revision - 1)))?;
        let write = find_write(&mut writes, &model, *revision, events);
        let operation = match write {
            Some(write) => write.operation.clone(),
            None => expiry(events, &model, *revision)?,
        };
        let reply = model.apply(&operation).map_err(|rejection| {
            format!("{operation:?} at {revision} should have been rejected: {rejection:?}")
        })?;
        if model.revision() != *revision {
            return Err(format!("{operation:?} does not explain revision {revision}: {events:?}"));
        }
        check_events(&model, *revision, events)?;
        if let Some(Write { outcome: Outcome::Ok(actual, _), .. }) = write
            && *actual != reply
        {
            return Err(format!("{operation:?} at {revision}: got {actual:?}, want {reply:?}"));
        }
    }
    check_noops(&model, writes.noops.remove(&model.revision()))?;
    if let Some((revision, write)) = writes.by_revision.pop_first() {
        return Err(format!("lost acknowledged write: {write:?} at {revision}"));
    }
    match writes.noops.pop_first() {
        Some((revision, writes)) => Err(format!("{writes:?} at nonexistent revision {revision}")),
        None => Ok(model),
    }
}

/// Returns the write that created `revision`, or `None` for a lease expiry.
fn find_write<'a>(
    writes: &mut Writes<'a>,
    model: &KeySpace,
    revision: i64,
    events: &[Event],
) -> Option<&'a Write> {
    if let Some(write) = writes.by_revision.remove(&revision) {
        return Some(write);
    }
    if let Some(put) = events.iter().find(|event| is_put(event)) {
        return writes.unknown.remove(&kv(put).value);
    }
    let explains = |write: &&Write| {
        let mut scratch = model.clone();
        let _ = scratch.apply(&write.operation);
        scratch.revision() == revision && check_events(&scratch, revision, events).is_ok()
    };
    let index = writes.unknown_deletes.iter().position(explains)?;
    Some(writes.unknown_deletes.remove(index))
}

/// Returns the delete equivalent to a lease expiry. Each lease has at most one key in this
/// workload.
fn expiry(events: &[Event], model: &KeySpace, revision: i64) -> Result<Operation, String> {
    match events {
        [event] if !is_put(event) => {
            let key = kv(event).key.clone();
            match model.at(model.revision()).get(&key) {
                Some(before) if before.lease != 0 => {
                    Ok(Operation::DeleteRange(DeleteRangeRequest { key, ..Default::default() }))
                }
                before => Err(format!("unexplained delete of {before:?} at {revision}")),
            }
        }
        _ => Err(format!("no write explains revision {revision}: {events:?}")),
    }
}

/// Checks acknowledged no-op writes against the model at the revision they returned.
fn check_noops(model: &KeySpace, writes: Option<Vec<&Write>>) -> CheckResult {
    for write in writes.into_iter().flatten() {
        let mut scratch = model.clone();
        let reply = scratch.apply(&write.operation);
        let Outcome::Ok(actual, revision) = &write.outcome else { continue };
        if reply.as_ref() != Ok(actual) || scratch.revision() != *revision {
            return Err(format!("{write:?}: expected {reply:?}"));
        }
    }
    Ok(())
}

fn check_events(model: &KeySpace, revision: i64, events: &[Event]) -> CheckResult {
    let (before, after) = (model.at(revision - 1), model.at(revision));
    let removed: BTreeSet<&Bytes> = before.keys().filter(|key| !after.contains_key(*key)).collect();
    let put: Vec<&KeyValue> = after.values().filter(|kv| kv.mod_revision == revision).collect();
    let mut actual_put: Vec<&KeyValue> = events.iter().filter(|e| is_put(e)).map(kv).collect();
    actual_put.sort_by(|a, b| a.key.cmp(&b.key));
    let deleted = || events.iter().filter(|event| !is_put(event)).map(|event| &kv(event).key);
    let actual_removed: BTreeSet<&Bytes> = deleted().collect();
    match put == actual_put && removed == actual_removed && deleted().count() == removed.len() {
        true => Ok(()),
        false => Err(format!("revision {revision}: got {events:?}, want {put:?}, del {removed:?}")),
    }
}

/// Checks `prev_kv` of every event that has one.
fn check_prev_kvs(history: &HistoryData, model: &KeySpace) -> CheckResult {
    for (_, event) in history.watchers.iter().flat_map(|watcher| &watcher.events) {
        let Some(actual) = &event.prev_kv else { continue };
        let before = model.at(kv(event).mod_revision - 1).get(&kv(event).key);
        if before != Some(actual) {
            return Err(format!("{event:?}: expected prev_kv {before:?}"));
        }
    }
    Ok(())
}

fn check_reads(history: &HistoryData, model: &KeySpace) -> CheckResult {
    for read in &history.reads {
        if read.revision > model.revision() {
            return Err(format!("{read:?} observed a nonexistent revision"));
        }
        let mut request = read.request.clone();
        request.revision = read.revision;
        let expected = model.range(&request).map_err(|rejection| format!("{rejection:?}"))?;
        if expected.kvs != read.response.kvs || expected.count != read.response.count {
            return Err(format!("{read:?}: expected {expected:?}"));
        }
    }
    Ok(())
}

/// Checks real-time order: an operation that starts after a client observed a revision must not be
/// ordered before that revision.
fn check_order(history: &HistoryData, revisions: &EventLog) -> CheckResult {
    let mut observed: Vec<(u64, i64)> = Vec::new();
    let acked = |write: &Write| match write.outcome {
        Outcome::Ok(_, revision) => Some((write.completed.seq, revision)),
        Outcome::Fail | Outcome::Unknown => None,
    };
    observed.extend(history.writes.iter().filter_map(acked));
    observed.extend(history.reads.iter().map(|read| (read.completed.seq, read.revision)));
    let events = history.watchers.iter().flat_map(|watcher| &watcher.events);
    observed.extend(events.map(|(time, event)| (time.seq, kv(event).mod_revision)));
    observed.sort_unstable();
    let mut newest = 0;
    for (_, revision) in &mut observed {
        newest = newest.max(*revision);
        *revision = newest;
    }
    let before = |time: Timestamp| {
        let count = observed.partition_point(|(seq, _)| *seq < time.seq);
        count.checked_sub(1).map_or(1, |i| observed[i].1)
    };
    for read in &history.reads {
        let observed = before(read.invoked);
        if read.freshness == Freshness::Linearizable && read.revision < observed {
            return Err(format!("stale read: {observed} was observed before {read:?}"));
        }
    }
    let value_at = revisions.iter().flat_map(|(revision, events)| {
        events.iter().filter(|e| is_put(e)).map(|event| (kv(event).value.clone(), *revision))
    });
    let value_at: BTreeMap<Bytes, i64> = value_at.collect();
    for write in &history.writes {
        let (revision, is_new) = match &write.outcome {
            Outcome::Ok(reply, revision) => (Some(*revision), changed(reply)),
            Outcome::Fail => (None, false),
            Outcome::Unknown => {
                let value = value_of(&write.operation);
                (value.and_then(|value| value_at.get(&value).copied()), true)
            }
        };
        let observed = before(write.invoked);
        if revision.is_some_and(|rev| rev < observed || is_new && rev == observed) {
            return Err(format!("{observed} was observed before {write:?} at {revision:?}"));
        }
    }
    check_monotonic_reads(history)
}

/// Checks that reads from one member are monotonic, also across its restarts and replacements.
fn check_monotonic_reads(history: &HistoryData) -> CheckResult {
    let mut by_member: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for read in &history.reads {
        by_member.entry(read.member).or_default().push(read);
    }
    for reads in by_member.values_mut() {
        reads.sort_by_key(|read| read.completed.seq);
        for (i, read) in reads.iter().enumerate() {
            let earlier = reads[..i].iter().take_while(|r| r.completed.seq < read.invoked.seq);
            let newest = earlier.max_by_key(|r| r.revision);
            if let Some(newer) = newest.filter(|r| r.revision > read.revision) {
                return Err(format!("non-monotonic read: {newer:?}, then {read:?}"));
            }
        }
    }
    Ok(())
}

/// Checks that no lease expired within its TTL of the last acknowledged renewal.
fn check_leases(history: &HistoryData) -> CheckResult {
    let all = &history.watchers[0];
    let mut expired: BTreeMap<i64, u64> = BTreeMap::new();
    for (id, lease) in &history.leases {
        expired.extend(lease.expired_at.map(|at| (*id, at)));
    }
    for (time, event) in &all.events {
        let key = String::from_utf8_lossy(&kv(event).key).into_owned();
        let id = key.strip_prefix("lease/").and_then(|id| id.parse::<i64>().ok());
        if let Some(id) = id.filter(|_| !is_put(event)) {
            let seen = expired.entry(id).or_insert(time.ms);
            *seen = (*seen).min(time.ms);
        }
    }
    for (id, at) in expired {
        let lease = &history.leases[&id];
        let newest = lease.renewed.iter().copied().max();
        if newest.is_some_and(|newest| at + CLOCK_SLACK_MS < newest + lease.ttl_ms) {
            return Err(format!("lease {id} expired early at {at}: {lease:?}"));
        }
    }
    Ok(())
}
