//! Points a tool's connection at a local cluster created by `orrery up`.

use std::path::Path;

use super::{DIRECTORY, Output, State};
use base::{tls::Pair, tool::client::Connection};

/// Targets the cluster in `dir`. If neither `dir` nor the connection specifies a cluster, targets
/// the one running in the default directory, if any.
///
/// # Errors
/// Fails if `dir` holds no cluster.
pub(crate) fn reach(connection: &mut Connection, dir: Option<&Path>) -> anyhow::Result<()> {
    let is_meant = dir.is_some() || !connection.names_a_cluster();
    if is_meant && let Some((output, state)) = made(dir)? {
        let urls: Vec<String> =
            state.serving().into_iter().map(|at| state.client_url(at)).collect();
        let client =
            Pair { cert: output.path("etcdclient.crt"), key: output.path("etcdclient.key") };
        connection.go_to(&urls, &output.path("ca.crt"), &client);
    }
    Ok(())
}

/// Loads the cluster in `dir`, or the one in the default directory if it is running.
fn made(dir: Option<&Path>) -> anyhow::Result<Option<(Output, State)>> {
    let Some(dir) = dir else { return Ok(running(Path::new(DIRECTORY))) };
    let output = Output::new(dir)?;
    let state = output.made()?;
    Ok(Some((output, state)))
}

fn running(dir: &Path) -> Option<(Output, State)> {
    let output = Output::new(dir).ok()?;
    let state = output.state().ok()??;
    let runs = output.all_running(state.processes()).is_ok_and(|running| !running.is_empty());
    runs.then_some((output, state))
}
