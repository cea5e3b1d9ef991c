//! The list of members: which ones belong to the cluster, where to reach them, which ones vote.

pub mod history;
pub mod ids;
pub mod table;

mod rules;
mod timing;
mod versions;

use std::collections::BTreeMap;

use crate::storage::{self, Rows};
use base::{
    proto::etcdserverpb::Member,
    types::{ClusterId, Format, MemberId, Version},
};

pub use base::proto::command::{Labels, Role};
pub use timing::{Agreed, Opinion, TIMING_DEFAULT, Verdict, judge};
pub use versions::Versions;

/// The membership list at one moment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Members {
    /// `None` before the cluster's first command was applied.
    pub cluster: Option<ClusterId>,
    /// Its former ids, oldest first: it gets a new one each time that it is recovered by force.
    pub former: Vec<ClusterId>,
    /// Sorted by id.
    pub rows: Vec<Row>,
    /// Members whose ids may never come back, as they were when they were removed: Raft may need
    /// them until its own membership has caught up. Sorted by id.
    pub removed: Vec<Row>,
    pub versions: Versions,
    /// Commands up to this format may be proposed: every member knows them.
    pub format: Format,
    /// How long members wait for a leader; `None` while each one goes by its own flags.
    pub timing: Option<Agreed>,
    /// Only members that have any.
    pub labels: BTreeMap<MemberId, Labels>,
}

/// The labels of a member that has none.
static NO_LABELS: Labels =
    Labels { region: String::new(), zone: String::new(), role: Role::Voter as i32 };

/// One member, with what only the cluster knows about it.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    pub member: Member,
    /// Created with the member's data directory; `None` until the member has published itself.
    pub incarnation: Option<u64>,
}

impl Members {
    pub fn read(rows: &dyn Rows) -> Result<Members, storage::Error> {
        table::read(rows)
    }

    pub fn get(&self, id: MemberId) -> Option<&Row> {
        self.rows.iter().find(|row| row.member.id == id.0)
    }

    pub fn ids(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.rows.iter().map(|row| MemberId(row.member.id))
    }

    /// Whether it is on the list, and no learner.
    pub fn votes(&self, id: MemberId) -> bool {
        self.get(id).is_some_and(|row| !row.member.is_learner)
    }

    /// Its id, until it has told its name.
    pub fn name(&self, id: MemberId) -> String {
        let name = self.get(id).map(|row| row.member.name.clone());
        name.filter(|name| !name.is_empty()).unwrap_or_else(|| id.to_string())
    }

    /// Whether the member has published itself to the cluster with this data directory.
    pub fn knows(&self, id: MemberId, incarnation: u64) -> bool {
        self.get(id).is_some_and(|row| row.incarnation == Some(incarnation))
    }

    pub fn removed(&self, id: MemberId) -> Option<&Row> {
        self.removed.iter().find(|row| row.member.id == id.0)
    }

    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed(id).is_some()
    }

    /// Counts the histories of the cluster: each recovery by force gives up the end of the one
    /// before.
    pub fn epoch(&self) -> u64 {
        self.former.len() as u64
    }

    /// Where the member stands; empty if it has not said.
    pub fn labels(&self, id: MemberId) -> &Labels {
        self.labels.get(&id).unwrap_or(&NO_LABELS)
    }

    /// What the member is for; a voter unless it has said otherwise.
    pub fn role(&self, id: MemberId) -> Role {
        self.labels(id).role()
    }

    /// Whether the member keeps what is written, and can lead.
    pub fn is_voter_with_keys(&self, id: MemberId) -> bool {
        self.votes(id) && self.role(id) != Role::Witness
    }

    /// The list as clients see it.
    pub fn list(&self) -> Vec<Member> {
        self.rows.iter().map(|row| row.member.clone()).collect()
    }
}

/// Why a change of the list was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// etcd: "member not found".
    NotFound(MemberId),
    /// etcd: "member ID already exist". Removed ids count.
    IdExists(MemberId),
    /// etcd: "Peer URLs already exists".
    PeerUrlExists,
    /// etcd: "re-configuration failed due to not enough started members".
    NotEnoughStarted,
    /// etcd: "too many learner members in cluster".
    TooManyLearners,
    /// etcd: "can only promote a learner member".
    NotLearner(MemberId),
    /// The member is only there to be read from.
    NeverVotes(MemberId),
    /// The member votes, and now says that it never does.
    Votes(MemberId),
    /// All other voters are witnesses: no member would hold what is written.
    NobodyHoldsKeys,
    /// The member came back with another data directory: it may have forgotten votes that it gave.
    OtherIncarnation(MemberId),
    /// The cluster's version is no longer the one that the new one was to follow.
    VersionChanged,
    /// etcd: "cluster version not found during downgrade".
    VersionUnknown,
    /// etcd: "invalid downgrade target version".
    InvalidDowngradeTarget(Version),
    /// etcd: "cluster has a downgrade job in progress".
    DowngradeInProgress,
    /// etcd: "no inflight downgrade job".
    NoDowngrade,
    /// The timing of elections is no longer the one that the new one was to follow.
    TimingChanged,
    /// Not all members were asked whether they know the format, or a newer one is in force.
    FormatUnasked,
}
