//! One running member: the handles that services use, and the one place where all parts meet.

mod admission;
pub mod care;
mod connect;
pub mod credentials;
mod error;
mod leader;
mod members;
mod options;
mod orders;
pub(crate) mod requests;
pub mod space;
mod start_up;
mod state;
mod throughput;
mod uncancelled;
pub mod upkeep;

pub use admission::{Admissible, Admission, Permit};
pub use care::Care;
pub use connect::{Clusters, Passage};
pub use credentials::{Credentials, Standing, Who};
pub use error::Error;
pub use leader::corruption::{CorruptionRules, Inconsistent};
pub use leader::formats::FormatKeeper;
pub use leader::timing::TimingRules;
pub use leader::versions::VersionPage;
pub use options::Options;
pub use orders::downgrades::Downgrades;
pub use orders::membership::Membership;
pub use orders::regions::Regions;
pub use orders::survivors::{NotRecovered, Survivors};
pub use requests::consistency::Consistency;
pub use requests::freshness::Bound;
pub use requests::leases::{Leases, TimeToLive};
pub use requests::operation::Operation;
pub use requests::propose::Proposer;
pub use requests::read::{Fresh, Freshness, Reader};
pub use requests::status::{Serves, Status, StatusHandle};
pub use space::Space;
pub use start_up::start::Running;
pub use state::saver::{Chunk, Saved, Saver};
pub use throughput::{Charge, Lane, Method, Payer, Priced, Throughput};
pub(crate) use uncancelled::uncancelled;
pub use upkeep::whereabouts::Advertised;

pub use crate::cluster::{Labels, Role};
use crate::settings::Settings;
pub(crate) use crate::storage::{
    giving_way,
    work::{Meter, measure},
};
pub use crate::watch::{Counts as WatchCounts, Session as WatchSession, WatchHub};
use base::{proto::region::Recovery, types::Identity};

/// The user that asks; without authentication there is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// Empty for an anonymous caller.
    pub user: String,
    /// Auth revision that the caller's credentials were checked at.
    pub auth_revision: u64,
}

/// Why a member ended by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The cluster has removed it.
    Removed,
    /// The cluster knows it with another data directory, which has been lost or replaced.
    DataLost,
    /// Its data is damaged, and the others can do without it until it has joined again.
    Damaged,
    /// Its data is not the cluster's history, for this reason. It must not start on it again.
    Diverged(String),
    /// The cluster was recovered by force without it, and is another one now.
    LeftOut,
    /// It was told to become a cluster of its own, and must start again as one.
    Recovering(Recovery),
    /// Raft can't go on, for this reason.
    Failed(String),
}

/// The handles of a running member. Clones share them.
#[derive(Clone)]
pub struct Node {
    pub identity: Identity,
    /// Where this member stands, as its flags say.
    pub labels: Labels,
    pub settings: Settings,
    pub proposer: Proposer,
    pub reader: Reader,
    pub watch: WatchHub,
    pub leases: Leases,
    pub membership: Membership,
    pub regions: Regions,
    pub survivors: Survivors,
    pub downgrades: Downgrades,
    pub saver: Saver,
    pub status: StatusHandle,
    pub space: Space,
    pub credentials: Credentials,
    pub admission: Admission,
    /// The way of what clients change, and of their leases.
    pub passage: Passage,
    pub clusters: Clusters,
    pub throughput: Throughput,
    pub formats: FormatKeeper,
    pub care: Care,
}
