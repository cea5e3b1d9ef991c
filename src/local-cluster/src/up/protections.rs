//! `up --encrypt` and `up --backup`: the protections of a local cluster, and their keys.

use std::{fs::DirBuilder, os::unix::fs::DirBuilderExt};

use anyhow::{Context, ensure};

use crate::cluster_dir::{BACKUP, BACKUP_KEY, ClusterDir, DATA, MASTER_KEY, State};
use orrery_data_dir::{KEYS_FILE, locate};
use orrery_encryption::random_bytes;

/// Checks that the protection of `flag` can be switched on, which members do when they start.
///
/// # Errors
/// Fails if a member runs, or if the members are not Orrery.
pub(super) fn check_can_enable(
    flag: &str,
    output: &ClusterDir,
    state: &State,
) -> anyhow::Result<()> {
    ensure!(state.plan.server.is_none(), "{flag} conflicts with --server: etcd cannot do that");
    for member in &state.plan.members {
        ensure!(
            output.running(&member.name)?.is_none(),
            "{flag} takes effect when the members start; run orrery down --keep-data first"
        );
    }
    Ok(())
}

/// Creates the keys that the cluster needs and does not have yet, and the backup's directory.
///
/// # Errors
/// Fails if a key is missing although it has been used. A new one would not open that data.
pub(super) fn prepare(output: &ClusterDir, state: &State) -> anyhow::Result<()> {
    if state.is_encrypted {
        let has_keys = |name: &str| locate(&output.path(DATA).join(name)).join(KEYS_FILE).exists();
        let is_used = state.plan.members.iter().any(|member| has_keys(&member.name));
        create_key(output, MASTER_KEY, is_used.then_some("the members' data"))?;
    }
    if state.has_backup {
        let dir = output.path(BACKUP);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        let entries = created.and_then(|()| dir.read_dir());
        let is_used = entries.with_context(|| dir.display().to_string())?.next().is_some();
        create_key(output, BACKUP_KEY, is_used.then_some("the backup"))?;
    }
    Ok(())
}

/// Creates the key file `name` unless it exists. `encrypted` names the data that has used it.
fn create_key(output: &ClusterDir, name: &str, encrypted: Option<&str>) -> anyhow::Result<()> {
    let path = output.path(name);
    if path.try_exists().with_context(|| path.display().to_string())? {
        return Ok(());
    }
    if let Some(data) = encrypted {
        anyhow::bail!("{} is missing, and {data} is encrypted with it", path.display());
    }
    let key: String = random_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
    output.write_secret(name, &(key + "\n"))
}
