//! The server under test: Orrery, or etcd as a reference. Both accept the same flags.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

/// Snapshot interval and retained entries. Small, so that lagging members need a snapshot.
const SNAPSHOT_COUNT: u32 = 200;
const CATCHUP_ENTRIES: u32 = 100;

/// Server implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kind {
    Orrery,
    Etcd,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Orrery => "orrery",
            Kind::Etcd => "etcd",
        }
    }
}

#[derive(Clone, Debug)]
pub struct Server {
    pub kind: Kind,
    pub binary: PathBuf,
    /// Output of `--version`, joined into one line.
    pub version: String,
    /// Extra flags. Failpoints are passed in `environment`.
    pub flags: Vec<String>,
    pub environment: Vec<(String, String)>,
}

impl Server {
    /// # Errors
    /// Fails if the binary cannot be run.
    pub fn new(kind: Kind, binary: PathBuf) -> Result<Server> {
        let output = Command::new(&binary).arg("--version").output();
        let output = output.with_context(|| format!("{} --version", binary.display()))?;
        ensure!(output.status.success(), "{} --version failed", binary.display());
        let stdout = String::from_utf8_lossy(&output.stdout);
        let version = stdout.lines().collect::<Vec<_>>().join(", ");
        // No operator is present to disarm the NOSPACE alarm after a disk-full fault.
        let flags = match kind {
            Kind::Orrery => vec!["--auto-disarm-nospace=true".to_owned()],
            Kind::Etcd => Vec::new(),
        };
        Ok(Server { kind, binary, version, flags, environment: Vec::new() })
    }

    /// Returns a member's command-line arguments.
    pub(crate) fn args(&self, member: &MemberConfig<'_>) -> Vec<String> {
        let (client_url, peer_url) = (member.client_url.clone(), member.peer_url.clone());
        let flags = [
            ("name", member.name.clone()),
            ("data-dir", member.data_dir.display().to_string()),
            ("listen-client-urls", client_url.clone()),
            ("advertise-client-urls", client_url),
            ("listen-peer-urls", peer_url.clone()),
            ("initial-advertise-peer-urls", peer_url),
            ("initial-cluster", member.initial_cluster.to_owned()),
            ("initial-cluster-state", member.state.to_owned()),
            ("snapshot-count", SNAPSHOT_COUNT.to_string()),
            ("snapshot-catchup-entries", CATCHUP_ENTRIES.to_string()),
            ("watch-progress-notify-interval", "1s".to_owned()),
        ];
        let flags = flags.into_iter().map(|(name, value)| format!("--{name}={value}"));
        flags.chain(self.flags.iter().cloned()).collect()
    }
}

/// Per-member startup configuration.
pub(crate) struct MemberConfig<'a> {
    pub(crate) name: String,
    pub(crate) client_url: String,
    pub(crate) peer_url: String,
    pub(crate) data_dir: &'a Path,
    pub(crate) initial_cluster: &'a str,
    /// "new" or "existing".
    pub(crate) state: &'a str,
}
