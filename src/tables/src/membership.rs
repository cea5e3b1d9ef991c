//! Cluster membership: the members, their URLs and their voting status.

pub mod history;
pub mod ids;
pub mod table;

mod rules;
mod timing;
mod versions;

use std::collections::{BTreeMap, BTreeSet};

use orrery_proto::{
    Format, audit::AuditSet, capacity::Capacity, etcdserverpb::Member, read_mode::ReadMode,
};
use orrery_storage::Rows;
use orrery_types::{ClusterId, MemberId, Version};

pub use orrery_proto::command::{Labels, Role};
pub use timing::{ClusterTiming, Retune, TIMING_DEFAULT, TimingInput, recommend_timing};
pub use versions::Versions;

/// The replicated membership state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Members {
    /// `None` until the bootstrap command is applied.
    pub cluster: Option<ClusterId>,
    /// Previous cluster ids, oldest first. Each forced recovery assigns a new id.
    pub former_ids: Vec<ClusterId>,
    /// Sorted by id.
    pub rows: Vec<MemberRow>,
    /// Removed members as of their removal, sorted by id. Their ids can never be reused, and Raft
    /// may need the rows until its own configuration catches up.
    pub removed: Vec<MemberRow>,
    pub versions: Versions,
    /// The highest command format that may be proposed; every member supports it.
    pub format: Format,
    /// Cluster-wide election timing; `None` while each member uses its own flags.
    pub timing: Option<ClusterTiming>,
    /// Members without labels are omitted.
    pub labels: BTreeMap<MemberId, Labels>,
    /// Names of the wanted members. The leader removes all others. Empty if any member is allowed.
    pub wanted: BTreeSet<String>,
    /// The audit configuration. A witness has none.
    pub audit: AuditSet,
    /// The space quota and compaction retention that override the flags. A witness has none.
    pub capacity: Capacity,
    /// How linearizable reads are served.
    pub read_mode: ReadMode,
}

/// Default for a member without labels.
static NO_LABELS: Labels =
    Labels { region: String::new(), zone: String::new(), role: Role::Voter as i32 };

/// A member and its internal metadata.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberRow {
    pub member: Member,
    /// Generated with the member's data directory; `None` until the member publishes its
    /// attributes.
    pub incarnation: Option<u64>,
}

impl Members {
    pub fn read(rows: &dyn Rows) -> Result<Members, orrery_storage::Error> {
        table::read(rows)
    }

    pub fn get(&self, id: MemberId) -> Option<&MemberRow> {
        self.rows.iter().find(|row| row.member.id == id.0)
    }

    pub fn ids(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.rows.iter().map(|row| MemberId(row.member.id))
    }

    /// Returns whether `id` is a member and not a learner.
    pub fn is_voter(&self, id: MemberId) -> bool {
        self.get(id).is_some_and(|row| !row.member.is_learner)
    }

    /// Returns the member's name, or its id if it has not published one.
    pub fn name(&self, id: MemberId) -> String {
        let name = self.get(id).map(|row| row.member.name.clone());
        name.filter(|name| !name.is_empty()).unwrap_or_else(|| id.to_string())
    }

    /// Returns whether the member has published this incarnation (data directory).
    pub fn has_incarnation(&self, id: MemberId, incarnation: u64) -> bool {
        self.get(id).is_some_and(|row| row.incarnation == Some(incarnation))
    }

    /// Like [`Members::has_incarnation`], but stays true after the member is removed.
    pub fn was_published(&self, id: MemberId, incarnation: u64) -> bool {
        let row = self.get(id).or_else(|| self.removed(id));
        row.is_some_and(|row| row.incarnation == Some(incarnation))
    }

    pub fn removed(&self, id: MemberId) -> Option<&MemberRow> {
        self.removed.iter().find(|row| row.member.id == id.0)
    }

    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed(id).is_some()
    }

    /// Returns whether the list of wanted members excludes `name`. A member that has never started
    /// has no name and is not excluded.
    pub fn excludes(&self, name: &str) -> bool {
        !name.is_empty() && !self.wanted.is_empty() && !self.wanted.contains(name)
    }

    /// Returns the number of forced recoveries. Each discards the tail of the previous history.
    pub fn epoch(&self) -> u64 {
        self.former_ids.len() as u64
    }

    /// Returns the member's labels, which are empty if it has published none.
    pub fn labels(&self, id: MemberId) -> &Labels {
        self.labels.get(&id).unwrap_or(&NO_LABELS)
    }

    /// Returns the member's role; the default is voter.
    pub fn role(&self, id: MemberId) -> Role {
        self.labels(id).role()
    }

    /// Returns whether the member is a voter that stores data, and can therefore lead.
    pub fn is_data_voter(&self, id: MemberId) -> bool {
        self.is_voter(id) && self.role(id) != Role::Witness
    }

    /// Returns the member list in its API form.
    pub fn list(&self) -> Vec<Member> {
        self.rows.iter().map(|row| row.member.clone()).collect()
    }
}

/// The reason a membership change was rejected.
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
    /// The member's role is read-only, so it cannot be promoted.
    NotPromotable(MemberId),
    /// A voter published a read-only role.
    AlreadyVoter(MemberId),
    /// All other voters are witnesses, so no voter would store data.
    NoDataVoter,
    /// The member restarted with a different data directory and may have lost its votes.
    WrongIncarnation(MemberId),
    /// The cluster version differs from the expected previous version.
    VersionChanged,
    /// etcd: "cluster version not found during downgrade".
    VersionUnknown,
    /// etcd: "invalid downgrade target version".
    InvalidDowngradeTarget(Version),
    /// etcd: "cluster has a downgrade job in progress".
    DowngradeInProgress,
    /// etcd: "no inflight downgrade job".
    NoDowngrade,
    /// The election timing differs from the expected previous timing.
    TimingChanged,
    /// Not every member has confirmed support for the format, or a newer format is active.
    FormatUnconfirmed,
}
