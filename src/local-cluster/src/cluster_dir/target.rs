//! Points a tool's connection at a local cluster created by `orrery up`.

use std::path::Path;

use super::{ClusterDir, DIRECTORY, State};
use orrery_cli::client::Connection;
use orrery_tls::CertPair;

/// Targets the cluster in `dir`. If neither `dir` nor the connection specifies a cluster, targets
/// the one running in the default directory, if any.
///
/// # Errors
/// Fails if `dir` holds no cluster.
pub fn use_local_cluster(connection: &mut Connection, dir: Option<&Path>) -> anyhow::Result<()> {
    let use_local = dir.is_some() || !connection.has_target();
    if use_local && let Some((output, state)) = find(dir)? {
        let urls: Vec<String> = state.serving().into_iter().map(|i| state.client_url(i)).collect();
        let client =
            CertPair { cert: output.path("etcdclient.crt"), key: output.path("etcdclient.key") };
        connection.set_target(&urls, &output.path("ca.crt"), &client);
    }
    Ok(())
}

/// Loads the cluster in `dir`, or the one in the default directory if it is running.
fn find(dir: Option<&Path>) -> anyhow::Result<Option<(ClusterDir, State)>> {
    let Some(dir) = dir else { return Ok(find_running(Path::new(DIRECTORY))) };
    let output = ClusterDir::new(dir)?;
    let state = output.load_state()?;
    Ok(Some((output, state)))
}

fn find_running(dir: &Path) -> Option<(ClusterDir, State)> {
    let output = ClusterDir::new(dir).ok()?;
    let state = output.state().ok()??;
    let is_running = output.all_running(state.processes()).is_ok_and(|running| !running.is_empty());
    is_running.then_some((output, state))
}
