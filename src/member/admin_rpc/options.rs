//! Options for backup, integrity checks and joining.

use std::{path::PathBuf, sync::Arc};

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::KeyFile;
use audit::chain::Destination;
use backup::BackupStore;
use base::{
    proto::{capacity::CompactionRetention, diagnosis::Exposure},
    tls::ServerTls,
};
use key_store::KeyStore;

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
    /// The value of `--auto-compaction-retention`.
    pub retention: CompactionRetention,
    /// The TLS settings of the client and peer listeners.
    pub tls: Vec<ServerTls>,
    /// The join token and the JWT keys.
    pub key_files: Vec<KeyFile>,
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

/// Authentication required to join through this member.
#[derive(Clone, Debug, Default)]
pub struct JoinPolicy {
    /// Whether the peer ports require a certificate from the peer CA.
    pub by_certificate: bool,
    /// The join token, hashed by [`JoinPolicy::digest`].
    pub token: Option<Bytes>,
}

impl JoinPolicy {
    /// Returns the hash that represents `token` in a join request.
    pub fn digest(token: &[u8]) -> Bytes {
        Bytes::copy_from_slice(&Sha256::digest(token))
    }

    pub(crate) fn check(&self, presented: &[u8]) -> Result<(), String> {
        // Hash both again so that the comparison's timing leaks nothing.
        let is_valid = |token: &Bytes| JoinPolicy::digest(token) == JoinPolicy::digest(presented);
        match &self.token {
            Some(token) if is_valid(token) => Ok(()),
            Some(_) => Err("--join-token-file does not match the members' token".to_owned()),
            None if self.by_certificate => Ok(()),
            None => Err("the contacted member has neither --peer-trusted-ca-file nor \
                 --join-token-file, and rejects all joins"
                .to_owned()),
        }
    }
}
