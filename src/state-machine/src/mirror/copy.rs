//! Applies a snapshot of the source cluster in parts.
//!
//! Rows are written above the current revision, where readers cannot see them, and become visible
//! atomically. A standby that missed revisions therefore serves its old state until the copy is
//! complete, and a new attempt can reuse the rows of an interrupted one.

use prost::Message;

use super::{apply_users, check_alarms};
use crate::{ApplyError, Rejection, Reply, apply::Effects, command::State};
use orrery_proto::{
    connect::{CopiedRow, CopyEnd, CopyPart, Stage, Standby},
    mvccpb::KeyValue,
};
use orrery_storage::{Batch, Storage};
use orrery_tables::{
    lease,
    migration::{self, Rejection as StandbyError},
    mvcc::{
        self, Head,
        transfer::{self, RawVersion},
    },
};
use orrery_types::{LeaseId, Revision, SubRevision};

pub(super) fn part(part: &CopyPart, state: State<'_, '_>) -> Result<Effects, ApplyError> {
    let State { batch, head, alarms, standby, .. } = state;
    check_alarms(alarms)?;
    let mut copy = standby.copy.unwrap_or_default();
    let is_next = match part.number {
        0 => part.attempt > copy.attempt,
        number => (part.attempt, number) == (copy.attempt, copy.parts),
    };
    if !is_next || part.rows.iter().any(|row| row.main <= head.revision.get()) {
        return Err(StandbyError::OutOfOrder.into());
    }
    let rows: Option<Vec<_>> = part.rows.iter().map(decode_row).collect();
    for (raw, kv) in rows.ok_or(Rejection::Malformed("invalid snapshot row"))? {
        let before = mvcc::live(batch, &kv.key, raw.rev.main)?;
        if let Some(lease) = before.and_then(|before| before.lease) {
            lease::table::detach(batch, lease, &kv.key);
        }
        if let Some(lease) = LeaseId::from_wire(kv.lease) {
            lease::table::attach(batch, lease, &kv.key);
        }
        transfer::put_decoded(batch, raw, &kv);
        copy.newest = copy.newest.max(raw.rev.main.get());
    }
    copy.attempt = part.attempt;
    copy.parts = part.number + 1;
    copy.complete = copy.complete.max(part.complete);
    copy.floor = copy.floor.max(part.floor);
    standby.copy = Some(copy);
    migration::put_standby(batch, standby);
    Ok(Effects::done())
}

fn decode_row(row: &CopiedRow) -> Option<(RawVersion<'_>, KeyValue)> {
    let rev = SubRevision { main: Revision::from_wire(row.main)?, sub: row.sub };
    let kv = KeyValue::decode(row.message.clone()).ok()?;
    Some((RawVersion { rev, tombstone: row.tombstone, message: &row.message }, kv))
}

pub(super) fn end(end: &CopyEnd, state: State<'_, '_>) -> Result<Effects, ApplyError> {
    let State { batch, head, rules, standby, index, .. } = state;
    let copy = standby.copy.filter(|copy| (copy.attempt, copy.parts) == (end.attempt, end.parts));
    let copy = copy.ok_or(StandbyError::OutOfOrder)?;
    let revision = Revision::from_wire(end.revision)
        .filter(|revision| *revision >= head.revision)
        .filter(|revision| revision.get() >= copy.newest.max(copy.floor))
        .ok_or(StandbyError::OutOfOrder)?;
    let auth = end.users.as_ref().ok_or(Rejection::Malformed("copy has no users"))?;
    *head = Head { revision, compact_rev: head.compact_rev.max(Revision::from_wire(copy.floor)) };
    head.put(batch);
    batch.reset_counts(revision);
    standby.copy = None;
    if standby.stage() == Stage::Copying {
        standby.stage = Stage::Following.into();
        standby.version = index;
    }
    migration::put_standby(batch, standby);
    let effects = apply_users(auth, batch, rules)?;
    Ok(Effects { reply: Reply::Copied, connections_changed: true, ..effects })
}

/// Deletes up to `rows` rows of an unfinished copy, and restores their lease attachments as of the
/// head. Clears the copy state once no rows remain.
pub(super) fn discard(rows: u32, state: State<'_, '_>) -> Result<Effects, ApplyError> {
    discard_rows(rows, state.batch, *state.head, state.standby)?;
    Ok(Effects::done())
}

/// Removes an unfinished copy from an offline store.
pub fn discard_copy(storage: &Storage) -> Result<(), mvcc::Error> {
    const ROWS: u32 = 5000;
    let mut standby = migration::standby(&storage.snapshot())?;
    while standby.copy.is_some() {
        let snapshot = storage.snapshot();
        let mut batch = snapshot.batch();
        discard_rows(ROWS, &mut batch, Head::read(&snapshot)?, &mut standby)?;
        batch.write()?;
    }
    Ok(())
}

fn discard_rows(
    rows: u32,
    batch: &mut Batch<'_>,
    head: Head,
    standby: &mut Standby,
) -> Result<(), mvcc::Error> {
    let Some(copy) = &mut standby.copy else { return Ok(()) };
    let from =
        head.revision.next().max(Revision::from_wire(copy.discarded).unwrap_or(head.revision));
    let removed = transfer::remove_from(batch, from, rows as usize)?;
    for (main, kv) in &removed {
        if let Some(lease) = LeaseId::from_wire(kv.lease) {
            lease::table::detach(batch, lease, &kv.key);
        }
        if let Some(lease) = mvcc::live(batch, &kv.key, head.revision)?.and_then(|old| old.lease) {
            lease::table::attach(batch, lease, &kv.key);
        }
        copy.discarded = main.get();
    }
    if removed.len() < rows as usize {
        standby.copy = None;
    }
    migration::put_standby(batch, standby);
    Ok(())
}
