//! Checks Kubernetes node readiness, if the cluster has a control plane.

use std::{
    fs,
    path::{Path, PathBuf},
};

use futures::future::join_all;

use super::{Check, Outcome};
use crate::{
    cluster_dir::{self, ClusterDir, State},
    kubectl::{self, Kubectl, Node},
};

const CHECK: &str = "kubectl get nodes";

/// Runs one check for each region that has a kubeconfig.
pub(super) async fn check_all(output: &ClusterDir, state: &State) -> Vec<Check> {
    let dir = output.path(cluster_dir::KUBECONFIG);
    let entries = fs::read_dir(&dir).into_iter().flatten().filter_map(Result::ok);
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.retain(|path| path.extension().is_some_and(|ext| ext == "json"));
    files.sort();
    if files.is_empty() {
        let outcome = Outcome::Skipped("no control plane".to_owned());
        return vec![Check { check: CHECK, region: String::new(), outcome }];
    }
    let check = async |path: &Path| {
        // kubeconfig.REGION.json
        let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let region = stem.trim_start_matches("kubeconfig.").to_owned();
        let outcome = outcome(Kubectl::new(output, state, path).nodes().await);
        Check { check: CHECK, region, outcome }
    };
    join_all(files.iter().map(|path| check(path))).await
}

fn outcome(nodes: anyhow::Result<Vec<Node>>) -> Outcome {
    let nodes = match nodes {
        Ok(nodes) => nodes,
        Err(error) => match error.downcast_ref() {
            Some(missing @ kubectl::Error::Missing) => {
                return Outcome::Skipped(missing.to_string());
            }
            Some(_) | None => return Err(error).into(),
        },
    };
    match (nodes.iter().filter(|node| node.is_ready).count(), nodes.len()) {
        (0, count) => Outcome::Failed(format!("none of {count} nodes is Ready")),
        (ready, count) => Outcome::Ok(format!("{ready} of {count} nodes are Ready")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_with_one_ready_node() {
        let nodes = |ready: &[bool]| {
            let node = |is_ready: &bool| Node { name: "n".to_owned(), is_ready: *is_ready };
            outcome(Ok(ready.iter().map(node).collect()))
        };
        assert_eq!(nodes(&[true, false]), Outcome::Ok("1 of 2 nodes are Ready".to_owned()));
        assert_eq!(nodes(&[false]), Outcome::Failed("none of 1 nodes is Ready".to_owned()));
        assert_eq!(nodes(&[]), Outcome::Failed("none of 0 nodes is Ready".to_owned()));
        let missing = outcome(Err(kubectl::Error::Missing.into()));
        assert_eq!(missing, Outcome::Skipped("kubectl not found".to_owned()));
        let failed = outcome(Err(kubectl::Error::Failed("refused".to_owned()).into()));
        assert_eq!(failed, Outcome::Failed("refused".to_owned()));
    }
}
