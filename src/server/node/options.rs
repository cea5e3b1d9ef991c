//! What a member is told when it starts.

use std::{path::PathBuf, sync::Arc, time::Duration};

use crate::{
    membership::Labels,
    node::{
        admin, auth, election::timing::TimingRules, integrity::corruption::CorruptionRules,
        membership::peer_address::Advertised,
    },
    raft::{Formats, Workers},
    settings::Settings,
};
use base::{
    log,
    network::{Network, PeerUrl, Tls},
    proto::{command::ForceNewCluster, etcdserverpb::Member},
    types::Identity,
};

/// All that a member needs to know to start.
pub struct Options {
    pub identity: Identity,
    /// Made with the data directory.
    pub incarnation: u64,
    /// Differs from that of every other start of this member.
    pub epoch: u64,
    pub name: String,
    pub client_urls: Vec<String>,
    /// The member's region, zone and role.
    pub labels: Labels,
    /// The founding members, this one included; empty when the member joins a cluster that exists.
    pub founders: Vec<Member>,
    pub settings: Settings,
    pub timing: TimingRules,
    /// From the arrival of a request to giving up: etcd's 5 s. Two election timeouts are added.
    pub request_timeout: Duration,
    /// Where the data is, and the log: the free space of their disks is watched.
    pub places: Vec<PathBuf>,
    pub corruption: CorruptionRules,
    pub credentials: auth::Options,
    pub care: admin::Options,
    /// Where the log keeps its files, and how it accesses them.
    pub log: log::Options,
    pub files: Arc<dyn log::Files>,
    /// `None` keeps the state in memory, for tests.
    pub state_dir: Option<PathBuf>,
    pub workers: Workers,
    /// How other members are reached.
    pub network: Arc<dyn Network>,
    pub peer_tls: Option<Tls>,
    /// Where other members reach this one.
    pub peer_listen: Vec<PeerUrl>,
    /// The version of etcd that this program stands in for, with its patch number.
    pub version: String,
    /// What this program knows, and what its directory may hold.
    pub formats: Formats,
    /// What flags say of where members are.
    pub advertised: Advertised,
    /// Makes this member the only one of its cluster, if it has data.
    pub force_new_cluster: Option<ForceNewCluster>,
    /// Seed of everything random that is not secret.
    pub seed: u64,
}
