//! What the member is told to be: etcd's flags, environment or file, parsed once into a [`Config`]
//! that is known to be valid. The only place that reads the environment.

mod admin;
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
mod proxies;
mod raw;
mod removed;
mod services;
mod timing;
mod url;
pub(crate) mod validate;
mod value;
mod warning;
mod yaml;

use std::path::PathBuf;

pub(crate) use self::help::version;
pub use admin::{Care, advice, is_flag};
pub use auth::{Auth, AuthToken};
pub use cluster::{ClusterState, Founding};
pub use consistency::Defaults;
pub use discovery::{Discovery, Domain, Endpoint, Registry, User};
pub use error::Error;
pub(crate) use features::Stage;
pub use features::{Features, Gate};
pub use help::USAGE;
pub use http::Http;
pub use services::Tracing;
pub use url::{Address, ListenUrl, Place, Url};
pub use warning::Warning;

use crate::{
    backup::Variables,
    membership::Labels,
    node::{CorruptionRules, TimingRules, auto_compaction::Retention},
    settings::Settings,
};
use base::{network::Proxies, telemetry, tls};

/// Everything that flags and environment, or a file, say about a member.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    pub name: String,
    /// Where the member stands.
    pub labels: Labels,
    pub data_dir: PathBuf,
    /// Where the Raft log is kept, if not in the data directory.
    pub wal_dir: Option<PathBuf>,
    pub peers: Listeners,
    pub clients: Listeners,
    /// Where `/metrics` and `/health` are served as well as on the clients' listeners.
    pub metrics_listen: Vec<ListenUrl>,
    /// The proxies to members that are not reached directly.
    pub proxies: Proxies,
    /// The cluster that a member without data founds or joins.
    pub founding: Founding,
    /// Where a member without data learns the founding members, if not from `founding`.
    pub discovery: Discovery,
    /// Whether `--initial-cluster-token` was set, so that it can be compared with existing data.
    pub token_is_set: bool,
    /// Whether `--initial-advertise-peer-urls` was set, and so says where the member is.
    pub peer_urls_are_set: bool,
    /// Everything that is a number or a switch.
    pub settings: Settings,
    pub timing: TimingRules,
    /// History that automatic compaction leaves; `None` if there is none.
    pub auto_compaction: Option<Retention>,
    pub corruption: CorruptionRules,
    pub care: Care,
    pub features: Features,
    pub auth: Auth,
    /// The consistency of reads that do not ask for any.
    pub consistency: Defaults,
    pub http: Http,
    pub log: telemetry::Options,
    /// `None` when no traces are sent.
    pub tracing: Option<Tracing>,
}

/// One kind of connection: where it is accepted, how others find the place, how it is secured.
#[derive(Clone, Debug, PartialEq)]
pub struct Listeners {
    /// Sorted by URL, each once, never empty.
    pub listen: Vec<ListenUrl>,
    /// Sorted, each once, never empty.
    pub advertise: Vec<Url>,
    pub tls: tls::Source,
}

/// What the command line asks for.
#[derive(Debug)]
pub enum Asked {
    /// Print this and stop.
    Print(String),
    Serve(Box<Config>, Vec<Warning>),
}

impl Config {
    /// Reads this process's arguments (those after the program's name) and environment.
    pub fn of_process(
        arguments: impl IntoIterator<Item = std::ffi::OsString>,
    ) -> Result<Asked, Error> {
        Config::read(arguments, std::env::vars_os())
    }

    /// The same from given arguments and environment.
    pub fn read(
        arguments: impl IntoIterator<Item = std::ffi::OsString>,
        environment: impl IntoIterator<Item = (std::ffi::OsString, std::ffi::OsString)>,
    ) -> Result<Asked, Error> {
        let environment: Vec<_> = environment.into_iter().collect();
        let proxies = proxies::of_environment(&environment);
        let variables = Variables::of(environment.iter().cloned());
        match raw::read(arguments, environment)? {
            raw::Asked::Help => Ok(Asked::Print(help::help())),
            raw::Asked::Version => Ok(Asked::Print(help::version())),
            raw::Asked::Serve(raw) => {
                let (mut config, warnings) = validate::check(raw)?;
                config.care.backup.iter_mut().for_each(|it| it.variables = variables.clone());
                Ok(Asked::Serve(Box::new(Config { proxies, ..config }), warnings))
            }
        }
    }
}

#[cfg(test)]
mod tests;
