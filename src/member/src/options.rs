//! Startup options of a member.

use std::{path::PathBuf, sync::Arc, time::Duration};

use crate::{
    admin, election::timing::TimingPolicy, integrity::corruption::CorruptionConfig,
    membership::peer_address::AdvertisedUrls,
};
use orrery_net::{Network, PeerUrl, Tls};
use orrery_proto::{command::ForceNewCluster, etcdserverpb::Member};
use orrery_raft::{Clocks, Formats, Workers};
use orrery_requests::auth;
use orrery_settings::Settings;
use orrery_tables::membership::Labels;
use orrery_types::Identity;

/// The configuration and dependencies needed to start a member.
pub struct Options {
    pub identity: Identity,
    /// Random number generated when the data directory was created.
    pub incarnation: u64,
    /// Process epoch: unique to each start of this member.
    pub epoch: u64,
    pub name: String,
    pub client_urls: Vec<String>,
    /// The member's region, zone and role.
    pub labels: Labels,
    /// The initial members, including this one. Empty when joining an existing cluster.
    pub initial_members: Vec<Member>,
    pub settings: Settings,
    pub timing: TimingPolicy,
    /// Base request timeout, measured from arrival (5 s, as in etcd). Two election timeouts are
    /// added to it.
    pub request_timeout: Duration,
    /// The data and log directories, whose disks are monitored for free space.
    pub disk_paths: Vec<PathBuf>,
    pub corruption: CorruptionConfig,
    pub credentials: auth::Options,
    pub admin: admin::Options,
    /// Location and I/O options of the Raft log.
    pub log: orrery_raft_log::Options,
    pub files: Arc<dyn orrery_raft_log::FileSystem>,
    /// `None` keeps the state in memory, for tests.
    pub state_dir: Option<PathBuf>,
    /// Whether the member or a restore has written the store before, so that it cannot be new.
    pub had_store: bool,
    /// Whether an earlier release wrote the log, and the member has not caught up since.
    pub is_log_converted: bool,
    pub workers: Workers,
    /// The clocks of the read modes.
    pub clocks: Arc<dyn Clocks>,
    /// The network used to reach peers.
    pub network: Arc<dyn Network>,
    pub peer_tls: Option<Tls>,
    /// URLs to listen on for peer traffic.
    pub peer_listen: Vec<PeerUrl>,
    /// The etcd version that this binary reports, including the patch number.
    pub version: String,
    /// The formats that this binary supports and that its data directory may contain.
    pub formats: Formats,
    /// Member addresses as given by the flags.
    pub advertised: AdvertisedUrls,
    /// Turns this member into a single-member cluster, if it has data.
    pub force_new_cluster: Option<ForceNewCluster>,
    /// Seed for all non-cryptographic randomness.
    pub seed: u64,
}
