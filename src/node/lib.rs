//! A running member: wires all subsystems together and exposes their handles to the services.

pub mod admin;
mod admin_rpc;
mod admission;
mod audit;
pub mod auth;
pub mod auto_compaction;
mod backup;
mod bootstrap;
mod clock;
mod compaction;
mod diagnosis;
mod election;
mod encryption;
mod error;
mod health;
mod integrity;
mod leadership;
mod lease;
mod log_retention;
mod membership;
mod memory;
mod migration;
mod options;
mod peer_rpc;
mod proposal;
mod queue;
pub mod quota;
mod rate_limit;
mod read;
mod recovery;
mod redirect;
mod region;
mod requester;
mod snapshot;
pub(crate) mod spans;
mod status;
mod uncancelled;
mod version;

pub use admin::Admin;
pub use admission::{Admissible, Admission, Permit};
pub use audit::{AuditEvent, AuditedWatch, Auditor};
pub use auth::{Authenticator, PresentedCredentials, RequiredRole};
pub use bootstrap::start::RunningNode;
pub use election::timing::TimingPolicy;
pub use error::Error;
pub use health::{HealthMonitor, HealthState, Service};
pub use integrity::corruption::{CorruptionConfig, Inconsistent};
pub use lease::{Leases, TimeToLive};
pub use membership::{Membership, peer_address::AdvertisedUrls};
pub use migration::{Migrations, RequestRouter};
pub use options::Options;
pub use proposal::{Proposer, operation::Operation};
pub use quota::Quota;
pub use rate_limit::{Charge, Method, Payer, Priority, RateLimiter, RequestCost};
pub use read::{Freshness, ReadView, Reader, consistency::Consistency, staleness::StalenessBound};
pub use recovery::{QuorumRecovery, RecoveryError};
pub(crate) use redirect::redirected;
pub use redirect::{RedirectScope, Redirector};
pub use region::Regions;
pub use requester::{Client, on_behalf_of};
pub use snapshot::{Chunk, SnapshotExporter, SnapshotFile};
pub use status::{ServingMode, Status, StatusHandle};
pub(crate) use uncancelled::uncancelled;
pub use version::{VersionInfo, downgrade::Downgrades, format_upgrade::FormatUpgrader};

pub use crate::membership::{Labels, Role};
use crate::settings::Settings;
pub(crate) use crate::storage::{
    metering::{Meter, measure},
    yielding,
};
pub use crate::watch::{Session as WatchSession, WatchHub, WatchStats};
use base::{proto::region::Recovery, types::Identity};

/// The authenticated user of a request; anonymous while auth is disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// Empty for an anonymous caller.
    pub user: String,
    /// The auth revision at which the credentials were checked.
    pub auth_revision: u64,
    pub client: Client,
}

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
