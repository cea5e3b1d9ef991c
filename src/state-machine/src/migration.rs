//! Migration commands: source cluster connections and stage transitions.

use super::{
    ApplyError, Compaction, Rejection, Reply,
    apply::Effects,
    command::{ApplyScope, CommandInfo, Replicated, RequiredPermission, State, command_info},
};
use orrery_proto::{
    Format,
    command::command::Operation,
    connect::{ConnectionRemove, ConnectionSet, Stage, StageSet, Standby},
};
use orrery_storage::Rows;
use orrery_tables::{
    auth, lease,
    migration::{self, KeyedRequest, Rejection as StandbyError},
    mvcc::Head,
};
use orrery_types::Revision;

/// Revision bump for a standby that detaches without the source's last revision. Covers more than a
/// week at 1,500 writes per second.
pub const REVISION_BUMP: i64 = 1_000_000_000;

/// Rejects client writes and lease revocations while the source owns them.
pub(super) fn check(standby: &Standby, operation: &Operation) -> Result<(), Rejection> {
    if standby.stage().accepts_writes() {
        return operation.check_local(&standby.prefix).map_err(Rejection::Connection);
    }
    let CommandInfo { scope, permission, .. } = command_info(operation);
    if scope == ApplyScope::Keys && permission != RequiredPermission::None {
        Err(Rejection::Connection(StandbyError::Standby))
    } else {
        Ok(())
    }
}

/// Returns whether clients have stored any data.
pub fn has_data(rows: &dyn Rows) -> Result<bool, orrery_storage::Error> {
    Ok(Head::read(rows)?.revision != Revision::EMPTY_STORE
        || !lease::table::all(rows)?.is_empty()
        || !auth::table::users(rows)?.is_empty()
        || !auth::table::roles(rows)?.is_empty())
}

impl Replicated for Box<ConnectionSet> {
    const INFO: CommandInfo = CommandInfo::MIGRATION;

    fn format(&self) -> Format {
        if self.prefix.is_empty() { Format::MIGRATION } else { Format::PREFIXES }
    }

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let State { batch, standby, index, .. } = state;
        let source = self.connection.filter(|connection| !connection.name.is_empty());
        let source = source.ok_or(Rejection::Malformed("connection has no name"))?;
        if self.standby && standby.name != source.name {
            if standby.stage() != Stage::Watched {
                return Err(StandbyError::OtherSource(standby.name.clone()).into());
            }
            if has_data(batch)? {
                return Err(StandbyError::NotEmpty.into());
            }
            *standby = Standby {
                name: source.name.clone(),
                stage: Stage::Copying.into(),
                version: index,
                epoch: index,
                cluster_id: source.cluster_id,
                prefix: self.prefix.clone(),
                ..Standby::default()
            };
        }
        if self.standby {
            if standby.prefix != self.prefix {
                return Err(StandbyError::PrefixMismatch(source.name).into());
            }
            standby.read_only = self.read_only;
            migration::put_standby(batch, standby);
        }
        migration::put(batch, &source);
        Ok(Effects::connections_changed())
    }
}

impl Replicated for ConnectionRemove {
    const INFO: CommandInfo = CommandInfo::MIGRATION;

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let State { batch, head, standby, .. } = state;
        let mut reply = Reply::Done;
        if standby.name == self.name {
            if !matches!(standby.stage(), Stage::Moved | Stage::Leaving) || standby.copy.is_some() {
                return Err(StandbyError::StageChanged.into());
            }
            if standby.leaves_raised {
                let to = Revision::from_wire(head.revision.get().saturating_add(REVISION_BUMP));
                let to = to.expect("bumped revision is positive");
                reply = Reply::Compact(Compaction { from: head.compact_rev, to });
                *head = Head { revision: to, compact_rev: Some(to) };
                head.put(batch);
            }
            *standby = Standby::default();
            migration::put_standby(batch, standby);
        }
        migration::remove(batch, &self.name);
        Ok(Effects { reply, ..Effects::connections_changed() })
    }
}

impl Replicated for StageSet {
    const INFO: CommandInfo = CommandInfo::MIGRATION;

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let State { batch, head, rules, standby, index, .. } = state;
        let local = head.revision.get();
        let is_rollback = standby.stage() == Stage::FencedBack;
        let caught_up = if standby.prefix.is_empty() {
            self.revision == local
        } else if is_rollback {
            // The source's revision keeps advancing with writes outside the prefix.
            self.revision >= local
        } else {
            self.revision <= local
        };
        let in_sync = caught_up && standby.divergence.is_empty() && standby.copy.is_none();
        let (is_allowed, changes_owner) = match (standby.stage(), self.to()) {
            (Stage::Following, Stage::Fenced) | (Stage::Moved, Stage::FencedBack) => (true, false),
            (Stage::Fenced, Stage::Moved) | (Stage::FencedBack, Stage::Following) => {
                (in_sync, true)
            }
            (Stage::Copying | Stage::Following, Stage::Leaving) => (true, true),
            (from, to) => (from.unfenced() == Some(to), false),
        };
        if !is_allowed || self.version != standby.version {
            return Err(StandbyError::StageChanged.into());
        }
        if let Some(revision) = Revision::from_wire(self.revision)
            && changes_owner
            && is_rollback
        {
            head.revision = revision;
            head.put(batch);
        }
        if changes_owner {
            standby.epoch = index;
            standby.moved_at = self.revision;
            standby.moved_at_auth = rules.state().revision;
        }
        standby.leaves_raised = self.leaves_raised && self.to() == Stage::Leaving;
        standby.stage = self.to;
        standby.version = index;
        migration::put_standby(batch, standby);
        Ok(Effects::connections_changed())
    }
}

impl From<StandbyError> for ApplyError {
    fn from(rejection: StandbyError) -> ApplyError {
        ApplyError::Rejected(Rejection::Connection(rejection))
    }
}
