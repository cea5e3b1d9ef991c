//! Backup and join settings, and flag advice for `orrery upgrade check`.

use std::path::{Path, PathBuf};

use super::{
    Error, Url,
    flags::{self, Effect},
    members::{self, MembersConfig},
    raw::{RawConfig, urls},
    removed::{self, Successor},
};
use orrery_audit::chain::Destination;
use orrery_backup::StoreConfig;
use orrery_key_store::MasterKeys;

#[derive(Clone, Debug, PartialEq)]
pub struct AdminConfig {
    pub backup: Option<StoreConfig>,
    pub audit_log: Option<Destination>,
    pub master_keys: MasterKeys,
    /// Peer URLs of the cluster that a member without data joins.
    pub join: Vec<Url>,
    /// Set if the member bootstraps or joins its cluster on its own.
    pub members: Option<MembersConfig>,
    /// The store that `--restore` reads, if that is not `backup`.
    pub restore_from: Option<StoreConfig>,
    pub join_token_file: Option<PathBuf>,
    pub rebuild_source_with: Option<PathBuf>,
    /// The names of all flags that were set.
    pub set_flags: Vec<String>,
}

impl AdminConfig {
    pub fn joins(&self) -> bool {
        !self.join.is_empty() || self.members.is_some()
    }
}

pub(super) fn check(raw: &RawConfig) -> Result<AdminConfig, Error> {
    let file = |flag| Some(raw.text(flag)).filter(|path| !path.is_empty()).map(PathBuf::from);
    let store = |flag| {
        Some(raw.text(flag)).filter(|url| !url.is_empty()).map(|url| StoreConfig {
            url: url.to_owned(),
            key_file: file("backup-key-file"),
            other_key_files: raw.list("backup-other-key-files").iter().map(PathBuf::from).collect(),
            credentials_file: file("backup-credentials-file"),
            metadata_service: raw.settings().backup_metadata_service,
            ..StoreConfig::default()
        })
    };
    let backup = store("backup-to");
    let restore_from = store("restore-from");
    if backup.as_ref().is_some_and(|backup| backup.key_file.is_none()) {
        return Err(Error::NoBackupKey);
    }
    let join = urls(raw, "join", Url::parse_advertised, Url::to_string)?;
    if !join.is_empty() && raw.settings().force_new_cluster {
        return Err(Error::JoinForced);
    }
    // Prefix `./` so that the executable is never looked up in PATH.
    let rebuild_source_with = file("rebuild-source-with").map(|path| Path::new(".").join(path));
    let join_token_file = file("join-token-file");
    let set_flags = raw.set_flags();
    let members = members::check(raw)?;
    let bytes_max = raw.settings().audit_log_bytes;
    let copies_to_stdout = raw.settings().audit_log_stdout;
    let audit_log =
        file("audit-log-dir").map(|dir| Destination { dir, bytes_max, copies_to_stdout });
    if copies_to_stdout && audit_log.is_none() {
        return Err(Error::NoAuditDir);
    }
    let [key_file, kms, with] =
        ["encryption-key-file", "encryption-kms", "encrypt-with"].map(|f| raw.text(f));
    let master_keys = MasterKeys::from_flags(key_file, kms, with).map_err(Error::Encryption)?;
    Ok(AdminConfig {
        backup,
        restore_from,
        audit_log,
        master_keys,
        join,
        members,
        join_token_file,
        rebuild_source_with,
        set_flags,
    })
}

/// Returns whether this binary accepts the flag.
pub fn is_flag(name: &str) -> bool {
    flags::find(name).is_some()
}

/// Returns advice for a flag that is accepted but renamed, removed from etcd, or without effect.
pub fn advice(name: &str) -> Option<String> {
    Some(match removed::find(name).map(|removed| removed.successor) {
        Some(Successor::Nothing) => format!("--{name} is no longer in etcd, and is ignored"),
        Some(Successor::Flag(flag)) => format!("--{name} is now --{flag}"),
        Some(Successor::Gate(gate)) => format!("--{name} is now --feature-gates {}", gate.name()),
        None if flags::find(name)?.effect == Effect::Inert => format!("--{name} has no effect"),
        None => return None,
    })
}
