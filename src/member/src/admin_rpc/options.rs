//! Options for backup, integrity checks and joining.

use std::{path::PathBuf, sync::Arc};

use super::{JoinPolicy, KeyFile, ListenerTls};
use orrery_audit::chain::Destination;
use orrery_backup::BackupStore;
use orrery_key_store::KeyStore;
use orrery_proto::{capacity::CompactionRetention, diagnosis::Exposure};
use orrery_tls::ServerTls;

/// Configuration for backup, integrity checks and joining.
#[derive(Clone, Default)]
pub struct Options {
    pub backup: Option<BackupStore>,
    /// Where the member writes its audit log.
    pub audit_log: Option<Destination>,
    /// `None` unless files may be encrypted.
    pub keys: Option<KeyStore>,
    /// Whether the member can request to join. If so, it gets itself promoted, and rejoins if its
    /// data is corrupt.
    pub can_join: bool,
    pub join_policy: JoinPolicy,
    /// Decides whether a certificate can be a client's.
    pub listener_tls: Option<ListenerTls>,
    /// The value of `--auto-compaction-retention`.
    pub retention: CompactionRetention,
    /// The TLS settings of the client and peer listeners.
    pub tls: Vec<ServerTls>,
    /// The join token and the JWT keys.
    pub key_files: Vec<KeyFile>,
    /// The value of `--data-dir`, which holds the data that was set aside.
    pub data_dir: PathBuf,
    /// Directories with this member's data from before forced recoveries that excluded it.
    pub excluded_data: Vec<PathBuf>,
    /// What the flags leave open.
    pub exposure: Exposure,
    /// Names of the explicitly set flags.
    pub flags: Vec<String>,
    /// Checks that the data directory still exists.
    pub is_intact: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
    /// Number of starts on this data directory, including this one; 0 if unknown.
    pub start_number: u64,
    /// The binary that rebuilds a source cluster from a snapshot.
    pub rebuild_source_with: Option<PathBuf>,
    /// Scratch directory for restore tests and for that snapshot.
    pub scratch: Option<PathBuf>,
}

impl Options {
    /// Describes the backup key and the join token, if they are not known to be secret.
    pub(crate) fn weak_secrets(&self) -> Vec<String> {
        let key = self.backup.as_ref().and_then(BackupStore::key_weakness);
        let token = self.join_policy.token.as_ref().and_then(|token| token.weakness);
        let all = [("--backup-key-file", key), ("--join-token-file", token)].into_iter();
        all.filter_map(|(flag, weakness)| Some(format!("{flag} is weak: {}", weakness?))).collect()
    }
}
