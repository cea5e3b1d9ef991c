//! A running member: starts the subsystems of `requests` and `migration`, runs the tasks that maintain
//! the cluster, and exposes their handles to the services.

pub mod admin;
mod admin_rpc;
mod admission;
pub mod auto_compaction;
mod backup;
mod bootstrap;
mod clock;
mod diagnosis;
mod election;
mod encryption;
mod integrity;
mod log_retention;
mod membership;
mod memory;
mod options;
mod recovery;
mod region;
mod router;
mod status;

pub use admin::Admin;
pub use admission::{Admissible, Admission, Permit};
pub use bootstrap::start::RunningNode;
pub use election::timing::TimingPolicy;
pub use integrity::corruption::{CorruptionConfig, Inconsistent};
pub use membership::{Membership, peer_address::AdvertisedUrls};
pub use options::Options;
pub use recovery::QuorumRecovery;
pub use region::Regions;
pub use router::RequestRouter;
pub use status::{ServingMode, Status, StatusHandle};

use orrery_migration::Migrations;
use orrery_proto::region::Recovery;
use orrery_requests::{
    Authenticator, Downgrades, FormatUpgrader, Leases, Proposer, Quota, RateLimiter, Reader,
    SnapshotExporter,
};
use orrery_settings::Settings;
use orrery_tables::membership::Labels;
use orrery_types::Identity;
use orrery_watch_hub::WatchHub;

/// The reason a member shut itself down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The member was removed from the cluster.
    Removed,
    /// The cluster knows the member by a data directory that has been lost or replaced.
    DataLost,
    /// The member's data is corrupt, and quorum holds without it until it rejoins.
    Corrupt,
    /// The member's data has diverged from the cluster's history and must not be used again.
    Diverged(String),
    /// A forced recovery formed a new cluster without this member.
    Excluded,
    /// The member must restart to complete a forced recovery.
    Recovering(Recovery),
    /// Raft hit a fatal error.
    Failed(String),
}

/// Handles to the subsystems of a running member. Cheap to clone.
#[derive(Clone)]
pub struct Node {
    pub identity: Identity,
    /// This member's location, from its flags.
    pub labels: Labels,
    pub settings: Settings,
    pub proposer: Proposer,
    pub reader: Reader,
    pub watch: WatchHub,
    pub leases: Leases,
    pub membership: Membership,
    pub regions: Regions,
    pub recovery: QuorumRecovery,
    pub downgrades: Downgrades,
    pub exporter: SnapshotExporter,
    pub status: StatusHandle,
    pub quota: Quota,
    pub auth: Authenticator,
    pub admission: Admission,
    /// Routes client writes and lease requests.
    pub router: RequestRouter,
    pub migrations: Migrations,
    pub rate_limiter: RateLimiter,
    pub formats: FormatUpgrader,
    pub admin: std::sync::Arc<Admin>,
}
