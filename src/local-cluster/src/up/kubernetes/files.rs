//! Kubeconfig and kwok configuration files.

use std::{fs, path::PathBuf};

use anyhow::Context;
use serde_json::{Value, json};

use super::{ControlPlane, Master};
use crate::cluster_dir::{ClusterDir, KUBECONFIG, KUBERNETES, State};
use orrery_fs::ignore_not_found;

/// Path of the kwok configuration, relative to the cluster directory.
pub(super) const KWOK: &str = "kubernetes/kwok.yaml";

/// The kwok stages that simulate a kubelet.
const STAGES: &str = include_str!("../../../../../deploy/kubernetes/kwok.yaml");

/// Returns the relative path of a region's kubeconfig, named as in aks-engine.
pub(crate) fn kubeconfig(region: &str) -> PathBuf {
    PathBuf::from(KUBECONFIG).join(format!("kubeconfig.{region}.json"))
}

pub(super) fn write(
    output: &ClusterDir,
    state: &State,
    plane: &ControlPlane,
) -> anyhow::Result<()> {
    for dir in [KUBECONFIG, KUBERNETES] {
        let dir = output.path(dir);
        fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    }
    output.write(KWOK, STAGES)?;
    for region in state.plan.regions() {
        let local: Vec<&Master> = plane.masters.iter().filter(|m| m.region == region).collect();
        if !local.is_empty() {
            output.write_json(kubeconfig(&region), &content(&state.plan.cluster, &local))?;
        }
    }
    Ok(())
}

/// Builds a kubeconfig with one context per API server; the first is current. Paths are relative to
/// the file.
fn content(cluster: &str, masters: &[&Master]) -> Value {
    let name = |master: &Master| format!("{cluster}-{}", master.name);
    let admin = format!("{cluster}-admin");
    let clusters = masters.iter().map(|master| {
        let cluster = json!({"server": master.url(), "certificate-authority": "../ca.crt"});
        json!({"name": name(master), "cluster": cluster})
    });
    let contexts = masters.iter().map(
        |master| json!({"name": name(master), "context": {"cluster": name(master), "user": admin}}),
    );
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": clusters.collect::<Vec<_>>(),
        "contexts": contexts.collect::<Vec<_>>(),
        "current-context": masters.first().map(|master| name(master)),
        "users": [{
            "name": admin,
            "user": {
                "client-certificate": "../kubectlClient.crt",
                "client-key": "../kubectlClient.key",
            },
        }],
    })
}

/// Removes the kubeconfigs of regions that no longer have an API server.
pub(super) fn remove_stale(
    output: &ClusterDir,
    before: &ControlPlane,
    after: &ControlPlane,
) -> anyhow::Result<()> {
    let has_master = |region: &str| after.masters.iter().any(|master| master.region == region);
    before.masters.iter().filter(|master| !has_master(&master.region)).try_for_each(|master| {
        let file = output.path(kubeconfig(&master.region));
        ignore_not_found(fs::remove_file(&file)).with_context(|| file.display().to_string())
    })
}

/// Removes all control plane files.
pub(crate) fn remove(output: &ClusterDir, state: &State) -> anyhow::Result<()> {
    let Some(plane) = &state.kubernetes else { return Ok(()) };
    let dir = output.path(KUBERNETES);
    ignore_not_found(fs::remove_dir_all(&dir)).with_context(|| dir.display().to_string())?;
    for master in &plane.masters {
        let file = output.path(kubeconfig(&master.region));
        ignore_not_found(fs::remove_file(&file)).with_context(|| file.display().to_string())?;
    }
    // The directory may contain the user's own files.
    let _ = fs::remove_dir(output.path(KUBECONFIG));
    Ok(())
}
