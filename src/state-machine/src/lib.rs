//! The replicated state machine: applies committed log entries deterministically, so that all
//! members reach the same state.

mod alarm;
mod apply;
mod audit;
mod auth;
mod auth_cache;
mod capacity;
mod command;
mod deferral;
mod kv;
mod lease;
mod membership;
mod migration;
mod mirror;
mod permission;
pub mod prefix_quota;
pub mod rate_limit;
mod read_mode;
mod recovery;
mod region;
pub mod region_policy;
mod txn;
mod unread;
mod version;
mod view;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use apply::Effects;
use audit::Auditing;
use bytes::Bytes;
use command::ApplyScope;
use orrery_proto::{
    command::Command,
    connect::Standby,
    etcdserverpb::{
        AlarmResponse, DeleteRangeResponse, LeaseGrantResponse, Member, PutResponse, TxnResponse,
    },
};
use orrery_storage::{
    Scope, Storage,
    metering::{self, Meter, Work},
};
use orrery_tables::{
    alarm::Alarms,
    auth as rbac,
    mvcc::{self, Events, Head},
};
use orrery_types::{LeaseId, LogId, Revision};
use rate_limit::Accounting;

pub use alarm::{COMPACTION_KEY, txn_takes_space};
pub use auth_cache::{AuthCache, RulesVersion};
pub use command::{CommandInfo, baseline_command, command_info, command_name};
pub use migration::{REVISION_BUMP, has_data};
pub use mirror::discard_copy;
pub use orrery_storage::Position;
pub use permission::{Authorizer, AuthzError};
pub use view::View;

/// A batch ends after this many changed keys. Many leases can expire at once.
const BATCH_EVENTS_MAX: usize = 16 << 10;

/// A decoded Raft log entry.
#[derive(Clone, Debug)]
pub struct Entry {
    pub id: LogId,
    pub payload: Payload,
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly every entry is a command")]
pub enum Payload {
    Blank,
    /// An encoded Raft membership, stored on behalf of the Raft layer.
    Membership(Bytes),
    Command(Command),
}

/// The result of applying one entry. The caller dispatches the reply and the events.
#[derive(Clone, Debug, PartialEq)]
pub struct ApplyResult {
    pub reply: Result<Reply, Rejection>,
    /// Revision of the key space after the entry.
    pub revision: Revision,
    /// Key events, all at `revision`; empty if the revision did not advance.
    pub events: Events,
    pub leases: Vec<orrery_tables::lease::Change>,
    /// The membership, a cluster-wide setting or the region policy has changed.
    pub members_changed: bool,
    /// The active alarms have changed.
    pub alarms_changed: bool,
    /// A source connection or the migration stage has changed.
    pub connections_changed: bool,
    /// Auth changes that affect tokens.
    pub auth: Vec<rbac::Change>,
    /// Storage work per segment start key; empty while rate limiting is off.
    pub work: Vec<(Bytes, Work)>,
}

/// The result of a command. Response headers have only `revision` set.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// For blank entries, Raft memberships, and commands without a result.
    Done,
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    /// The new compact revision is in effect; physical compaction continues in the background. Also
    /// returned by a forced recovery.
    Compact(Compaction),
    /// A copied source snapshot is now visible, with its revision and compact revision.
    Copied,
    BudgetsSet,
    LeaseGrant(LeaseGrantResponse),
    Alarm(AlarmResponse),
    /// The affected member, and the member list after the change.
    Members {
        member: Member,
        members: Vec<Member>,
    },
    /// Carries the second part of the token.
    TokenIssued {
        index: u64,
    },
}

/// The compact revision before and after a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    pub from: Option<Revision>,
    pub to: Revision,
}

/// A deterministic command failure: identical on every member, and without side effects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    KeyNotFound,
    Compacted(Revision),
    FutureRevision(Revision),
    LeaseNotFound(LeaseId),
    LeaseExists(LeaseId),
    LeaseTtlTooLarge(i64),
    Cluster(orrery_tables::membership::Rejection),
    /// A NOSPACE alarm is active.
    NoSpace,
    /// A CORRUPT alarm is active.
    Corrupt,
    Auth(rbac::Rejection),
    Region(orrery_region_policy::Rejection),
    Connection(orrery_tables::migration::Rejection),
    /// The rate limit configuration was changed concurrently.
    RateLimitsChanged,
    /// A prefix quota would be exceeded. `amount` is the quota with its unit.
    QuotaExceeded {
        prefix: String,
        amount: String,
    },
    /// Auditing was enabled after the command was proposed. The proposer adds the origin and
    /// retries.
    OriginMissing,
    /// The command is invalid. Validation in the API layer normally prevents this.
    Malformed(&'static str),
}

/// Applies log entries to the store. All in-memory state is also persisted.
pub struct StateMachine {
    storage: Storage,
    position: Position,
    head: Head,
    alarms: Alarms,
    rules: Arc<rbac::Rules>,
    standby: Standby,
    accounting: Accounting,
    auditing: Auditing,
    cache: AuthCache,
    /// If set, only the replies to the process with this epoch have the results of their reads.
    pub reader: Option<u64>,
}

/// The reason a command was not applied.
enum ApplyError {
    Rejected(Rejection),
    /// A local storage error, which is fatal for this member.
    Storage(orrery_storage::Error),
}

impl StateMachine {
    /// Loads the state from `storage`. Must be called again after installing a snapshot.
    pub fn open(storage: Storage) -> Result<StateMachine, orrery_storage::Error> {
        StateMachine::open_with_cache(storage, AuthCache::default())
    }

    /// Like [`StateMachine::open`], and keeps `cache` up to date with the applied auth rules.
    pub fn open_with_cache(
        storage: Storage,
        cache: AuthCache,
    ) -> Result<Self, orrery_storage::Error> {
        let snapshot = storage.snapshot();
        let position = snapshot.position()?;
        let head = Head::read(&snapshot)?;
        let alarms = Alarms::read(&snapshot)?;
        let rules = Arc::new(rbac::Rules::read(&snapshot)?);
        let standby = orrery_tables::migration::standby(&snapshot)?;
        let accounting = Accounting::read(&snapshot, head)?;
        let auditing = Auditing::read(&snapshot)?;
        drop(snapshot);
        cache.set(rules.clone());
        Ok(Self {
            storage,
            position,
            head,
            alarms,
            rules,
            standby,
            accounting,
            auditing,
            cache,
            reader: None,
        })
    }

    /// Sets [`StateMachine::reader`].
    pub fn read_by(self, reader: Option<u64>) -> StateMachine {
        StateMachine { reader, ..self }
    }

    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Returns the current MVCC revision.
    pub fn revision(&self) -> Revision {
        self.head.revision
    }

    /// Applies `entries` in order, and writes the changes of each atomically with its position.
    ///
    /// Deterministic: regardless of batching, the same entries produce the same rows in every table
    /// that a member stores. An error is a local storage failure, and the member must stop.
    pub fn apply(
        &mut self,
        entries: Vec<Entry>,
    ) -> Result<Vec<ApplyResult>, orrery_storage::Error> {
        Ok(self.apply_up_to(entries, i64::MAX)?.0)
    }

    /// Applies the first of `entries`, and those after it until they have changed many keys or
    /// `is_late` returns true. The results hold those keys, so a caller that drops them needs no
    /// memory for all `entries`.
    ///
    /// # Errors
    /// Same as [`StateMachine::apply`].
    pub fn apply_part(
        &mut self,
        entries: &mut std::vec::IntoIter<Entry>,
        is_late: &dyn Fn() -> bool,
    ) -> Result<Vec<ApplyResult>, orrery_storage::Error> {
        let mut applied = Vec::with_capacity(entries.len());
        self.apply_batch(entries, i64::MAX, is_late, &mut applied)?;
        Ok(applied)
    }

    /// Like [`StateMachine::apply`], but if an entry would advance the revision beyond `limit`,
    /// returns its position. Only the entries with a result are then applied.
    pub fn apply_up_to(
        &mut self,
        entries: Vec<Entry>,
        limit: i64,
    ) -> Result<(Vec<ApplyResult>, Option<usize>), orrery_storage::Error> {
        let mut applied = Vec::with_capacity(entries.len());
        let mut entries = entries.into_iter();
        while entries.len() > 0 {
            let written = applied.len();
            if !self.apply_batch(&mut entries, limit, &|| false, &mut applied)? {
                let end = applied.len();
                applied.truncate(written);
                return Ok((applied, Some(end)));
            }
        }
        Ok((applied, None))
    }

    /// Applies entries up to the next bulk deletion, which slows each later lookup in its batch,
    /// up to [`BATCH_EVENTS_MAX`], or until `is_late`. Returns false, and writes nothing, if one
    /// exceeds `limit`.
    fn apply_batch(
        &mut self,
        entries: &mut std::vec::IntoIter<Entry>,
        limit: i64,
        is_late: &dyn Fn() -> bool,
        applied: &mut Vec<ApplyResult>,
    ) -> Result<bool, orrery_storage::Error> {
        let snapshot = self.storage.snapshot();
        let mut batch = deferral::new_batch(&snapshot, entries.len());
        let mut head = self.head;
        let mut alarms = self.alarms.clone();
        let mut membership = None;
        let mut rules = self.rules.clone();
        let mut standby = self.standby.clone();
        let mut accounting = self.accounting.clone();
        let mut auditing = self.auditing;
        let mut last = entries.as_slice()[0].id;
        let mut events = 0;
        let count = entries.len();
        while !batch.has_bulk_deletion() && events < BATCH_EVENTS_MAX {
            if (1..count).contains(&entries.len()) && is_late() {
                break;
            }
            let Some(entry) = entries.next() else { break };
            last = entry.id;
            let meter = accounting.meter();
            let effects = match entry.payload {
                Payload::Blank => Ok(Effects::done()),
                Payload::Membership(members) => {
                    membership = Some((entry.id, members));
                    Ok(Effects::done())
                }
                Payload::Command(command) if self.should_skip(&command) => Ok(Effects::done()),
                Payload::Command(command) => {
                    let state = command::State {
                        batch: &mut batch,
                        head: &mut head,
                        alarms: &mut alarms,
                        rules: &mut rules,
                        standby: &mut standby,
                        accounting: &mut accounting,
                        index: entry.id.index,
                        is_awaited: self.reader.is_none_or(|epoch| epoch == command.proposer_epoch),
                    };
                    let apply = || auditing.apply(state, command);
                    let (effects, draft) = metering::measure(meter.as_ref(), apply)?;
                    if let Some(draft) = draft {
                        auditing.record(&mut batch, draft, &effects, head.revision);
                    }
                    effects
                }
            };
            if head.revision.get() > limit {
                return Ok(false);
            }
            if let Ok(effects) = &effects {
                accounting.track(&batch, head, effects)?;
            }
            let result = ApplyResult::new(effects, head.revision, meter);
            events += result.events.len();
            applied.push(result);
        }
        accounting.store(&mut batch, head);
        auditing.store(&mut batch, &self.auditing);
        debug_assert!(head.revision >= self.head.revision, "{head:?} follows {:?}", self.head);
        debug_assert!(
            head.compact_rev >= self.head.compact_rev,
            "{head:?} follows {:?}",
            self.head
        );
        batch.put_applied(last);
        if let Some((id, members)) = &membership {
            batch.put_membership(*id, members);
        }
        self.write(batch, rules)?;
        self.head = head;
        self.alarms = alarms;
        self.standby = standby;
        self.accounting = accounting;
        self.auditing = auditing;
        self.position.applied = Some(last);
        self.position.membership = membership.or(self.position.membership.take());
        Ok(true)
    }

    /// Writes `batch`. The cache holds no auth rules while they change.
    fn write(
        &mut self,
        batch: orrery_storage::Batch<'_>,
        rules: Arc<rbac::Rules>,
    ) -> Result<(), orrery_storage::Error> {
        let new_rules = (!Arc::ptr_eq(&rules, &self.rules)).then_some(rules);
        if new_rules.is_some() {
            self.cache.invalidate();
        }
        batch.write()?;
        if let Some(rules) = new_rules {
            self.cache.set(rules.clone());
            self.rules = rules;
        }
        Ok(())
    }

    /// Returns whether this member skips `command` because it is a witness and stores no keys.
    fn should_skip(&self, command: &Command) -> bool {
        let needs_keys = |operation| command_info(operation).scope == ApplyScope::Keys;
        self.storage.scope() == Scope::Cluster && command.operation.as_ref().is_some_and(needs_keys)
    }
}

impl ApplyResult {
    fn new(effects: Result<Effects, Rejection>, revision: Revision, meter: Option<Meter>) -> Self {
        let work = meter.map_or_else(Vec::new, |meter| meter.take());
        match effects {
            Ok(effects) => ApplyResult {
                reply: Ok(effects.reply),
                revision,
                events: effects.events,
                leases: effects.leases,
                members_changed: effects.members_changed,
                alarms_changed: effects.alarms_changed,
                connections_changed: effects.connections_changed,
                auth: effects.auth,
                work,
            },
            Err(rejection) => ApplyResult {
                reply: Err(rejection),
                revision,
                events: Events::default(),
                leases: Vec::new(),
                members_changed: false,
                alarms_changed: false,
                connections_changed: false,
                auth: Vec::new(),
                work,
            },
        }
    }
}

impl From<Rejection> for ApplyError {
    fn from(rejection: Rejection) -> ApplyError {
        ApplyError::Rejected(rejection)
    }
}

impl From<orrery_tables::membership::Rejection> for ApplyError {
    fn from(rejection: orrery_tables::membership::Rejection) -> ApplyError {
        ApplyError::Rejected(Rejection::Cluster(rejection))
    }
}

impl From<orrery_region_policy::Rejection> for ApplyError {
    fn from(rejection: orrery_region_policy::Rejection) -> ApplyError {
        ApplyError::Rejected(Rejection::Region(rejection))
    }
}

impl From<orrery_storage::Error> for ApplyError {
    fn from(error: orrery_storage::Error) -> ApplyError {
        ApplyError::Storage(error)
    }
}

impl From<mvcc::Error> for ApplyError {
    fn from(error: mvcc::Error) -> Self {
        match error {
            mvcc::Error::Compacted(oldest) => Self::Rejected(Rejection::Compacted(oldest)),
            mvcc::Error::FutureRevision(current) => {
                Self::Rejected(Rejection::FutureRevision(current))
            }
            mvcc::Error::Storage(error) => Self::Storage(error),
        }
    }
}
