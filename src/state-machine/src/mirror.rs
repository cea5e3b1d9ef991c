//! Applies changes that a standby mirrors from its source: revisions (unmodified), leases, users
//! and the compact revision.

mod copy;

use std::sync::Arc;

pub use copy::discard_copy;

use super::{
    ApplyError, Rejection,
    apply::Effects,
    command::{CommandInfo, Replicated, State},
    kv,
};
use orrery_proto::{
    connect::{
        Mirror, MirroredLease, MirroredLeases, MirroredRevision, MirroredUsers, SourceState, Stage,
        mirror::Change,
    },
    etcdserverpb::CompactionRequest,
};
use orrery_storage::{Batch, tables::Table};
use orrery_tables::{
    alarm::{Alarms, Kind},
    auth::{self, Rules},
    lease::{self, Lease},
    migration::{self, Rejection as StandbyError},
    mvcc::{self, Head, WriteTxn},
};
use orrery_types::{LeaseId, Revision};

impl Replicated for Box<Mirror> {
    const INFO: CommandInfo = CommandInfo::MIGRATION;

    fn changes_access(&self) -> bool {
        matches!(self.change, Some(Change::Users(_) | Change::End(_)))
    }

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let change = self.change.ok_or(Rejection::Malformed("mirror has no change"))?;
        let stage = state.standby.stage();
        let is_allowed = match change {
            Change::SourceState(_) => stage != Stage::Watched,
            Change::Discard(_) => stage == Stage::Leaving,
            // Still needed after a prefix cutover, to authorize requests forwarded to the source.
            Change::Users(_) if !state.standby.prefix.is_empty() => stage != Stage::Leaving,
            _ => stage.is_following(),
        };
        if !is_allowed || self.epoch != state.standby.epoch {
            return Err(StandbyError::StageChanged.into());
        }
        match change {
            Change::Revision(revision) => apply_revision(revision, state),
            Change::Leases(update) => apply_leases(&update, state.batch),
            Change::Users(source) => apply_users(&source, state.batch, state.rules),
            Change::Floor(rev) => compact(rev, state),
            Change::Part(part) => copy::part(&part, state),
            Change::End(end) => copy::end(&end, state),
            Change::Discard(rows) => copy::discard(rows, state),
            Change::SourceState(source) => Ok(apply_identity(source, state)),
        }
    }
}

/// Checks alarms for a change that uses space. Changes that free space are not checked.
fn check_alarms(alarms: &Alarms) -> Result<(), Rejection> {
    if alarms.has(Kind::CORRUPT) {
        return Err(Rejection::Corrupt);
    }
    if alarms.has(Kind::NO_SPACE) { Err(Rejection::NoSpace) } else { Ok(()) }
}

fn apply_revision(next: MirroredRevision, state: State<'_, '_>) -> Result<Effects, ApplyError> {
    check_alarms(state.alarms)?;
    let head = state.head.revision;
    let all_keys = state.standby.prefix.is_empty();
    let is_copying = state.standby.stage() == Stage::Copying || state.standby.copy.is_some();
    let before = Revision::from_wire(next.revision.saturating_sub(1))
        .filter(|before| *before >= head && before.get() - head.get() == next.skipped);
    let before = before.filter(|_| !is_copying).ok_or(StandbyError::OutOfOrder)?;
    let mut previous = Vec::with_capacity(next.changes.len());
    for change in &next.changes {
        let live = mvcc::live(state.batch, &change.key, head)?;
        let is_successor = match live {
            Some(_) if change.version == 0 => true,
            Some(live) => {
                (change.create_revision, change.version)
                    == (live.create_revision.get(), live.version + 1)
            }
            None => (change.create_revision, change.version) == (next.revision, 1),
        };
        // After a prefix rollback, the source continues from its key versions at the cutover.
        if !is_successor && all_keys {
            return Err(StandbyError::RevisionMismatch(next.revision).into());
        }
        previous.push(live);
    }
    for lease in next.leases.iter().filter_map(to_lease) {
        if lease::table::get(state.batch, lease.id)?.is_none() {
            lease::table::put(state.batch, &lease);
        }
    }
    let State { batch, head, .. } = state;
    let mut txn = WriteTxn::new(batch, Head { revision: before, ..*head });
    for (change, previous) in next.changes.into_iter().zip(previous) {
        match previous {
            Some(live) if change.version == 0 => kv::delete(&mut txn, change.key, live.lease),
            None if change.version == 0 => {}
            _ => kv::put_kv(&mut txn, change, previous),
        }
    }
    let (_, events) = txn.finish();
    head.revision = before.next();
    if events.is_empty() {
        head.put(batch);
    }
    Ok(Effects { events, ..Effects::done() })
}

fn to_lease(lease: &MirroredLease) -> Option<Lease> {
    let ttl_secs = lease.ttl_secs.max(1);
    let remaining_secs = Some(lease.remaining_secs).filter(|left| (1..ttl_secs).contains(left));
    Some(Lease { id: LeaseId::from_wire(lease.id)?, ttl_secs, remaining_secs })
}

/// Emits no timer events: the leader loads the lease table when this cluster starts accepting
/// writes.
fn apply_leases(update: &MirroredLeases, batch: &mut Batch<'_>) -> Result<Effects, ApplyError> {
    for lease in update.put.iter().filter_map(to_lease) {
        lease::table::put(batch, &lease);
    }
    for id in update.gone.iter().filter_map(|id| LeaseId::from_wire(*id)) {
        if lease::table::keys(batch, id)?.is_empty() {
            lease::table::remove(batch, id);
        }
    }
    Ok(Effects::done())
}

fn apply_users(
    source: &MirroredUsers,
    batch: &mut Batch<'_>,
    rules: &mut Arc<Rules>,
) -> Result<Effects, ApplyError> {
    let mut changes = Vec::new();
    for user in auth::table::users(batch)? {
        batch.delete(Table::Users, &user.name);
        if !source.users.iter().any(|new| new.name == user.name && new.password == user.password) {
            let name = String::from_utf8_lossy(&user.name).into_owned();
            changes.push(auth::Change::TokensRevoked(name));
        }
    }
    for role in auth::table::roles(batch)?.iter() {
        batch.delete(Table::Roles, &role.name);
    }
    for user in source.users.iter() {
        auth::table::put_user(batch, user);
    }
    for role in source.roles.iter() {
        auth::table::put_role(batch, role);
    }
    auth::table::State { enabled: source.enabled, revision: source.revision }.put(batch);
    match (rules.state().enabled, source.enabled) {
        (false, true) => changes.push(auth::Change::Enabled),
        (true, false) => changes.push(auth::Change::Disabled),
        (false, false) | (true, true) => {}
    }
    *rules = Arc::new(Rules::read(batch)?);
    Ok(Effects { auth: changes, ..Effects::done() })
}

fn compact(rev: i64, state: State<'_, '_>) -> Result<Effects, ApplyError> {
    if state.head.compact_rev.is_some_and(|current| current.get() >= rev) {
        return Ok(Effects::done());
    }
    CompactionRequest { revision: rev, physical: false }.apply(state)
}

fn apply_identity(source: SourceState, State { batch, standby, .. }: State<'_, '_>) -> Effects {
    if source.divergence.is_empty() {
        standby.cluster_id = source.cluster_id;
    }
    standby.divergence = source.divergence;
    standby.records = source.records.or(standby.records.take());
    migration::put_standby(batch, standby);
    Effects::connections_changed()
}
