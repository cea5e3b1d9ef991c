//! Server configuration: etcd's flags, environment variables or YAML file, parsed once into a
//! validated [`Config`]. No other server module reads the environment.

mod admin;
mod args;
mod auth;
mod cluster;
mod consistency;
mod discovery;
mod error;
mod features;
mod file;
mod flags;
mod help;
mod http;
mod members;
mod proxies;
mod raw;
mod reference;
mod removed;
mod services;
mod timing;
mod url;
pub(crate) mod validate;
mod value;
mod warning;
mod yaml;

use std::path::PathBuf;

pub use admin::{AdminConfig, advice, is_flag};
pub use auth::{Auth, AuthToken};
pub use cluster::InitialCluster;
pub use consistency::Defaults;
pub use discovery::{Discovery, Domain, Endpoint, Registry, User};
pub use error::Error;
pub(crate) use features::Stage;
pub use features::{Features, Gate};
pub use help::{USAGE, arguments, version};
pub use http::Http;
pub use members::{MembersConfig, Restore};
pub use reference::flag_reference;
pub use services::Tracing;
pub use url::{Address, ListenUrl, Location, Url};
pub use warning::Warning;

use orrery_backup::CloudEnv;
use orrery_data_dir::Token;
use orrery_member::{CorruptionConfig, TimingPolicy, auto_compaction::Retention};
use orrery_net::Proxies;
use orrery_settings::Settings;
use orrery_tables::membership::Labels;

/// The validated configuration of a member.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    pub name: String,
    /// The member's region, zone and role.
    pub labels: Labels,
    pub data_dir: PathBuf,
    /// Directory of the Raft log, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    pub peers: Listeners,
    pub clients: Listeners,
    /// Additional listeners for `/metrics` and `/health`.
    pub metrics_listen: Vec<ListenUrl>,
    /// Proxies for peer connections.
    pub proxies: Proxies,
    /// The cluster that a member without data bootstraps or joins.
    pub initial: InitialCluster,
    /// Source of the initial members, if `--initial-cluster` does not list them.
    pub discovery: Discovery,
    /// Whether `--initial-cluster-token` was set, so that it can be compared with existing data.
    pub token_is_set: bool,
    /// Whether `--initial-advertise-peer-urls` was set. Its default says nothing about the member's
    /// real address.
    pub peer_urls_are_set: bool,
    /// All numeric and boolean settings.
    pub settings: Settings,
    pub timing: TimingPolicy,
    /// Auto-compaction retention; `None` if disabled.
    pub auto_compaction: Option<Retention>,
    pub corruption: CorruptionConfig,
    pub admin: AdminConfig,
    pub features: Features,
    pub auth: Auth,
    /// Default consistency for reads that do not specify one.
    pub consistency: Defaults,
    pub http: Http,
    pub log: orrery_telemetry::Options,
    /// `None` if tracing is disabled.
    pub tracing: Option<Tracing>,
}

/// Listen URLs, advertised URLs and TLS settings for peer or client connections.
#[derive(Clone, Debug, PartialEq)]
pub struct Listeners {
    /// Sorted by URL, deduplicated and non-empty.
    pub listen: Vec<ListenUrl>,
    /// Sorted, deduplicated and non-empty.
    pub advertise: Vec<Url>,
    pub tls: orrery_tls::Source,
}

/// The action requested by the command line.
#[derive(Debug)]
pub enum Action {
    /// Print this text and exit.
    Print(String),
    Serve(Box<Config>, Vec<Warning>),
}

/// The value of `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// Bootstrap a new cluster with these members.
    New,
    /// Join a running cluster to which this member has already been added.
    Existing,
}

impl Config {
    /// Returns `--initial-cluster-token`, for a comparison with the data directory.
    pub fn token(&self) -> Token<'_> {
        Token { value: &self.initial.token, is_set: self.token_is_set }
    }

    /// Parses `arguments`, which exclude the binary name, and the process environment.
    pub fn from_args(
        arguments: impl IntoIterator<Item = std::ffi::OsString>,
    ) -> Result<Action, Error> {
        Config::read(arguments, std::env::vars_os())
    }

    /// Parses the given arguments and environment.
    pub fn read(
        arguments: impl IntoIterator<Item = std::ffi::OsString>,
        environment: impl IntoIterator<Item = (std::ffi::OsString, std::ffi::OsString)>,
    ) -> Result<Action, Error> {
        let environment: Vec<_> = environment.into_iter().collect();
        let proxies = proxies::from_env(&environment);
        let env = CloudEnv::new(environment.iter().cloned());
        match args::read(arguments, environment)? {
            args::Action::Help => Ok(Action::Print(help::help())),
            args::Action::Version => Ok(Action::Print(help::version())),
            args::Action::Serve(raw) => {
                let (mut config, warnings) = validate::check(raw)?;
                let stores = config.admin.backup.iter_mut().chain(&mut config.admin.restore_from);
                stores.for_each(|store| store.env = env.clone());
                let data_dirs = [&config.data_dir].into_iter().chain(&config.wal_dir);
                config.admin.master_keys.data_dirs = data_dirs.cloned().collect();
                Ok(Action::Serve(Box::new(Config { proxies, ..config }), warnings))
            }
        }
    }
}

/// Returns the socket of the service manager, if that expects notifications.
pub(crate) fn notify_socket() -> Option<std::ffi::OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())
}

#[cfg(test)]
mod tests;
