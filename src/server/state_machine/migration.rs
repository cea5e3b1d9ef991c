//! Migration commands: source cluster connections and stage transitions.

use super::{
    Compacted, Failure, Rejection, Reply,
    apply::Effects,
    command::{About, Reach, Replicated, Right, State, about},
};
use crate::{
    auth, lease,
    migration::{self, NamesKeys, Rejection as Refused},
    mvcc::Head,
    storage::{self, Rows},
};
use base::{
    proto::{
        command::command::Operation,
        connect::{ConnectionRemove, ConnectionSet, Stage, StageSet, Standby},
    },
    types::{Format, Revision},
};

/// Revision bump for a standby that detaches without the source's last revision. Covers more than a
/// week at 1,500 writes per second.
pub const RAISED_BY: i64 = 1_000_000_000;

/// Rejects client writes and lease revocations while the source owns them.
pub(super) fn check(standby: &Standby, operation: &Operation) -> Result<(), Rejection> {
    if standby.stage().takes_writes() {
        return operation.check_here(&standby.prefix).map_err(Rejection::Connection);
    }
    let About { reach, right, .. } = about(operation);
    match reach == Reach::Keys && right != Right::Judged {
        true => Err(Rejection::Connection(Refused::Standby)),
        false => Ok(()),
    }
}

/// Returns whether clients have stored any data.
pub fn has_data(rows: &dyn Rows) -> Result<bool, storage::Error> {
    Ok(Head::read(rows)?.revision != Revision::EMPTY_STORE
        || !lease::table::all(rows)?.is_empty()
        || !auth::table::users(rows)?.is_empty()
        || !auth::table::roles(rows)?.is_empty())
}

impl Replicated for Box<ConnectionSet> {
    const ABOUT: About = About::CONNECTIONS;

    fn format(&self) -> Format {
        if self.prefix.is_empty() { Format::CONNECTS } else { Format::PREFIXES }
    }

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let State { batch, standby, index, .. } = state;
        let named = self.connection.filter(|connection| !connection.name.is_empty());
        let named = named.ok_or(Rejection::Malformed("connection has no name"))?;
        if self.standby && standby.name != named.name {
            if standby.stage() != Stage::Watched {
                return Err(Refused::OtherStandby(standby.name.clone()).into());
            }
            if has_data(batch)? {
                return Err(Refused::OwnData.into());
            }
            *standby = Standby {
                name: named.name.clone(),
                stage: Stage::Copying.into(),
                version: index,
                epoch: index,
                cluster_id: named.cluster_id,
                prefix: self.prefix.clone(),
                ..Standby::default()
            };
        }
        if self.standby {
            if standby.prefix != self.prefix {
                return Err(Refused::OtherPrefix(named.name).into());
            }
            standby.read_only = self.read_only;
            migration::put_standby(batch, standby);
        }
        migration::put(batch, &named);
        Ok(Effects::of_connections())
    }
}

impl Replicated for ConnectionRemove {
    const ABOUT: About = About::CONNECTIONS;

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let State { batch, head, standby, .. } = state;
        let mut reply = Reply::Done;
        if standby.name == self.name {
            if !matches!(standby.stage(), Stage::Moved | Stage::Leaving) || standby.copy.is_some() {
                return Err(Refused::Changed.into());
            }
            if standby.leaves_raised {
                let to = Revision::from_wire(head.revision.get().saturating_add(RAISED_BY));
                let to = to.expect("bumped revision is positive");
                reply = Reply::Compact(Compacted { from: head.floor, to });
                *head = Head { revision: to, floor: Some(to) };
                head.put(batch);
            }
            *standby = Standby::default();
            migration::put_standby(batch, standby);
        }
        migration::remove(batch, &self.name);
        Ok(Effects { reply, ..Effects::of_connections() })
    }
}

impl Replicated for StageSet {
    const ABOUT: About = About::CONNECTIONS;

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let State { batch, head, rules, standby, index, .. } = state;
        let (ours, goes_back) = (head.revision.get(), standby.stage() == Stage::FencedBack);
        let is_reached = match standby.prefix.is_empty() {
            true => self.revision == ours,
            // The source's revision keeps advancing with writes outside the prefix.
            false if goes_back => self.revision >= ours,
            false => self.revision <= ours,
        };
        let is_level = is_reached && standby.apart.is_empty() && standby.copy.is_none();
        let (is_allowed, changes_sides) = match (standby.stage(), self.to()) {
            (Stage::Following, Stage::Fenced) | (Stage::Moved, Stage::FencedBack) => (true, false),
            (Stage::Fenced, Stage::Moved) | (Stage::FencedBack, Stage::Following) => {
                (is_level, true)
            }
            (Stage::Copying | Stage::Following, Stage::Leaving) => (true, true),
            (from, to) => (from.unfenced() == Some(to), false),
        };
        if !is_allowed || self.version != standby.version {
            return Err(Refused::Changed.into());
        }
        if let Some(revision) = Revision::from_wire(self.revision)
            && changes_sides
            && goes_back
        {
            head.revision = revision;
            head.put(batch);
        }
        if changes_sides {
            standby.epoch = index;
            (standby.moved_at, standby.moved_at_auth) = (self.revision, rules.state().revision);
        }
        standby.leaves_raised = self.leaves_raised && self.to() == Stage::Leaving;
        (standby.stage, standby.version) = (self.to, index);
        migration::put_standby(batch, standby);
        Ok(Effects::of_connections())
    }
}

impl From<Refused> for Failure {
    fn from(refused: Refused) -> Failure {
        Failure::Rejected(Rejection::Connection(refused))
    }
}
