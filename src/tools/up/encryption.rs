//! `up --encrypt`: the master key of a local cluster.

use anyhow::{Context, ensure};

use crate::cluster_dir::{ClusterDir, DATA, MASTER_KEY, State};
use base::{data_dir::KEYS_FILE, encryption::random_bytes};

/// Checks that `state` can be switched to encryption, which members do when they start.
///
/// # Errors
/// Fails if a member runs, or if the members are not Orrery.
pub(super) fn check_can_enable(output: &ClusterDir, state: &State) -> anyhow::Result<()> {
    ensure!(state.plan.server.is_none(), "--encrypt conflicts with --server: etcd cannot encrypt");
    for member in &state.plan.members {
        ensure!(
            output.running(&member.name)?.is_none(),
            "--encrypt takes effect when the members start; run orrery down --keep-data first"
        );
    }
    Ok(())
}

/// Creates the master key if the cluster is encrypted and has none yet.
///
/// # Errors
/// Fails if the key is missing although a member has used it. A new one would not open its data.
pub(super) fn create_key(output: &ClusterDir, state: &State) -> anyhow::Result<()> {
    let path = output.path(MASTER_KEY);
    if !state.is_encrypted || path.try_exists().with_context(|| path.display().to_string())? {
        return Ok(());
    }
    let has_keys = |name: &str| output.path(DATA).join(name).join(KEYS_FILE).exists();
    ensure!(
        !state.plan.members.iter().any(|member| has_keys(&member.name)),
        "{} is missing, and the members' data is encrypted with it",
        path.display()
    );
    let key: String = random_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
    output.write_secret(MASTER_KEY, &(key + "\n"))
}
