//! Applies changes that a standby mirrors from its source: revisions (unmodified), leases, users
//! and the compact revision.

mod copy;

use std::sync::Arc;

pub use copy::discard_copy;

use super::{
    Failure, Rejection,
    apply::Effects,
    command::{About, Replicated, State},
    kv,
};
use crate::{
    alarm::{Alarms, Kind},
    auth::{self, Rules},
    lease::{self, Lease},
    migration::{self, Rejection as Refused},
    mvcc::{self, Edit, Head},
    storage::{Batch, tables::Table},
};
use base::{
    proto::{
        connect::{
            Mirror, MirroredLease, MirroredLeases, MirroredRevision, MirroredUsers, Recognised,
            Stage, mirror::Change,
        },
        etcdserverpb::CompactionRequest,
    },
    types::{LeaseId, Revision},
};

impl Replicated for Box<Mirror> {
    const ABOUT: About = About::CONNECTIONS;

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let change = self.change.ok_or(Rejection::Malformed("mirror has no change"))?;
        let stage = state.standby.stage();
        let is_due = match change {
            Change::Recognised(_) => stage != Stage::Watched,
            Change::Discard(_) => stage == Stage::Leaving,
            // Still needed after a prefix cutover, to authorize requests forwarded to the source.
            Change::Users(_) if !state.standby.prefix.is_empty() => stage != Stage::Leaving,
            _ => stage.follows(),
        };
        if !is_due || self.epoch != state.standby.epoch {
            return Err(Refused::Changed.into());
        }
        match change {
            Change::Revision(revision) => next_revision(revision, state),
            Change::Leases(changed) => leases(&changed, state.batch),
            Change::Users(all) => users(&all, state.batch, state.rules),
            Change::Floor(floor) => compact(floor, state),
            Change::Part(part) => copy::part(&part, state),
            Change::End(end) => copy::end(&end, state),
            Change::Discard(rows) => copy::discard(rows, state),
            Change::Recognised(found) => Ok(recognised(found, state)),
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

fn next_revision(next: MirroredRevision, state: State<'_, '_>) -> Result<Effects, Failure> {
    check_alarms(state.alarms)?;
    let (head, is_whole) = (state.head.revision, state.standby.prefix.is_empty());
    let is_copying = state.standby.stage() == Stage::Copying || state.standby.copy.is_some();
    let before = Revision::from_wire(next.revision.saturating_sub(1))
        .filter(|before| *before >= head && before.get() - head.get() == next.skipped);
    let before = before.filter(|_| !is_copying).ok_or(Refused::OutOfTurn)?;
    let mut previous = Vec::with_capacity(next.changes.len());
    for change in &next.changes {
        let live = mvcc::live(state.batch, &change.key, head)?;
        let follows = match live {
            Some(_) if change.version == 0 => true,
            Some(live) => {
                (change.create_revision, change.version)
                    == (live.create_revision.get(), live.version + 1)
            }
            None => (change.create_revision, change.version) == (next.revision, 1),
        };
        // After a prefix rollback, the source continues from its key versions at the cutover.
        if !follows && is_whole {
            return Err(Refused::Differs(next.revision).into());
        }
        previous.push(live);
    }
    for lease in next.leases.iter().filter_map(lease_of) {
        if lease::table::get(state.batch, lease.id)?.is_none() {
            lease::table::put(state.batch, &lease);
        }
    }
    let State { batch, head, .. } = state;
    let mut edit = Edit::new(batch, Head { revision: before, ..*head });
    for (change, previous) in next.changes.into_iter().zip(previous) {
        match previous {
            Some(previous) if change.version == 0 => {
                kv::delete(&mut edit, change.key, previous.lease);
            }
            None if change.version == 0 => {}
            _ => kv::put_as(&mut edit, change, previous),
        }
    }
    let (_, events) = edit.finish();
    head.revision = before.next();
    if events.is_empty() {
        head.put(batch);
    }
    Ok(Effects { events, ..Effects::done() })
}

fn lease_of(lease: &MirroredLease) -> Option<Lease> {
    let ttl_secs = lease.ttl_secs.max(1);
    let remaining_secs = Some(lease.remaining_secs).filter(|left| (1..ttl_secs).contains(left));
    Some(Lease { id: LeaseId::from_wire(lease.id)?, ttl_secs, remaining_secs })
}

/// Emits no timer events: the leader loads the lease table when this cluster starts accepting
/// writes.
fn leases(changed: &MirroredLeases, batch: &mut Batch<'_>) -> Result<Effects, Failure> {
    changed.put.iter().filter_map(lease_of).for_each(|lease| lease::table::put(batch, &lease));
    for id in changed.gone.iter().filter_map(|id| LeaseId::from_wire(*id)) {
        if lease::table::keys(batch, id)?.is_empty() {
            lease::table::remove(batch, id);
        }
    }
    Ok(Effects::done())
}

fn users(
    all: &MirroredUsers,
    batch: &mut Batch<'_>,
    rules: &mut Arc<Rules>,
) -> Result<Effects, Failure> {
    let mut changes = Vec::new();
    for user in auth::table::users(batch)? {
        batch.delete(Table::Users, &user.name);
        if !all.users.iter().any(|now| (&now.name, &now.password) == (&user.name, &user.password)) {
            changes.push(auth::Change::LoggedOut(String::from_utf8_lossy(&user.name).into_owned()));
        }
    }
    auth::table::roles(batch)?.iter().for_each(|role| batch.delete(Table::Roles, &role.name));
    all.users.iter().for_each(|user| auth::table::put_user(batch, user));
    all.roles.iter().for_each(|role| auth::table::put_role(batch, role));
    auth::table::State { enabled: all.enabled, revision: all.revision }.put(batch);
    match (rules.state().enabled, all.enabled) {
        (false, true) => changes.push(auth::Change::Enabled),
        (true, false) => changes.push(auth::Change::Disabled),
        (false, false) | (true, true) => {}
    }
    *rules = Arc::new(Rules::read(batch)?);
    Ok(Effects { auth: changes, ..Effects::done() })
}

fn compact(floor: i64, state: State<'_, '_>) -> Result<Effects, Failure> {
    if state.head.floor.is_some_and(|reached| reached.get() >= floor) {
        return Ok(Effects::done());
    }
    CompactionRequest { revision: floor, physical: false }.carry_out(state)
}

fn recognised(found: Recognised, State { batch, standby, .. }: State<'_, '_>) -> Effects {
    if found.apart.is_empty() {
        standby.cluster_id = found.cluster_id;
    }
    standby.apart = found.apart;
    standby.notes = found.notes.or(standby.notes.take());
    migration::put_standby(batch, standby);
    Effects::of_connections()
}
