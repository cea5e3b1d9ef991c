//! The request path of a member above Raft: proposals, reads, leases, authentication, quotas and
//! rate limits. `member` starts these subsystems.

pub mod audit;
pub mod auth;
mod background;
pub mod compaction;
mod error;
pub mod health;
pub mod leadership;
pub mod lease;
pub mod peer_rpc;
pub mod proposal;
mod queue;
pub mod quota;
pub mod rate_limit;
pub mod read;
pub mod redirect;
mod requester;
pub mod snapshot;
pub mod spans;
mod uncancelled;
pub mod version;

pub use audit::{AuditEvent, AuditedWatch, Auditor};
pub use auth::{Authenticator, PresentedCredentials, ReadAccess, RequiredRole};
pub use background::BackgroundTasks;
pub use error::{Error, RecoveryError, status};
pub use health::{HealthMonitor, HealthState, Service};
pub use lease::{Leases, TimeToLive};
pub use proposal::{Proposer, operation::Operation};
pub use queue::independently;
pub use quota::Quota;
pub use rate_limit::{Charge, Method, Payer, Priority, RateLimiter, RequestCost};
pub use read::{Freshness, ReadView, Reader, consistency::Consistency, staleness::StalenessBound};
pub use redirect::redirected;
pub use redirect::{RedirectScope, Redirector};
pub use requester::{Client, on_behalf_of};
pub use snapshot::{Chunk, SnapshotExporter, SnapshotFile};
pub use uncancelled::{observe, uncancelled};
pub use version::{VersionInfo, downgrade::Downgrades, format_upgrade::FormatUpgrader};

pub use orrery_storage::{
    in_turn,
    metering::{Meter, measure},
    run_time, yielding,
};
pub use orrery_tables::membership::{Labels, Role};
pub use orrery_watch_hub::{Session as WatchSession, WatchHub, WatchStats};

/// The authenticated user of a request; anonymous while auth is disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// Empty for an anonymous caller.
    pub user: String,
    /// The auth revision at which the credentials were checked.
    pub auth_revision: u64,
    pub client: Client,
}
