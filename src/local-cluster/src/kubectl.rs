//! Queries the Kubernetes API server through kubectl, so that users can reproduce the results.

use std::{
    io,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::Context;
use serde_json::Value;
use tokio::{io::AsyncWriteExt, process::Command};

use super::cluster_dir::{self, ClusterDir, State};

const REQUEST_TIMEOUT: &str = "--request-timeout=10s";

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("kubectl not found")]
    Missing,
    #[error("kubectl: {0}")]
    Io(#[from] io::Error),
    /// The last line of kubectl's stderr.
    #[error("{0}")]
    Failed(String),
}

/// A kubectl binary and the API server to query.
pub(super) struct Kubectl {
    binary: PathBuf,
    /// Cache directory, which would otherwise be in the user's home.
    cache: PathBuf,
    kubeconfig: PathBuf,
    /// Overrides the server in the kubeconfig.
    server: Option<String>,
}

/// A Kubernetes node and its Ready condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) is_ready: bool,
}

impl Kubectl {
    /// Uses the kubectl that came with the control plane binaries, or else the one in PATH.
    pub(super) fn new(output: &ClusterDir, state: &State, kubeconfig: &Path) -> Kubectl {
        let bundled = state.kubernetes.as_ref().map(|plane| plane.kubectl().to_owned());
        Kubectl {
            binary: bundled.unwrap_or("kubectl".into()),
            cache: output.path(cluster_dir::KUBERNETES).join("cache"),
            kubeconfig: kubeconfig.to_owned(),
            server: None,
        }
    }

    pub(super) fn with_server(self, server: String) -> Kubectl {
        Kubectl { server: Some(server), ..self }
    }

    /// Runs kubectl with `input` on stdin and returns its stdout.
    pub(super) async fn run(&self, arguments: &[&str], input: &[u8]) -> Result<Vec<u8>, Error> {
        let mut command = Command::new(&self.binary);
        command.arg("--kubeconfig").arg(&self.kubeconfig).arg("--cache-dir").arg(&self.cache);
        if let Some(server) = &self.server {
            command.args(["--server", server]);
        }
        command.arg(REQUEST_TIMEOUT).args(arguments).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::Missing,
            _ => Error::Io(error),
        })?;
        if let Some(mut stdin) = child.stdin.take() {
            // If kubectl exits without reading, its own error is reported below.
            let _ = stdin.write_all(input).await;
        }
        let output = child.wait_with_output().await?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        Err(Error::Failed(stderr.lines().last().unwrap_or("kubectl failed").to_owned()))
    }

    pub(super) async fn nodes(&self) -> anyhow::Result<Vec<Node>> {
        parse(&self.run(&["get", "nodes", "--output=json"], &[]).await?)
    }
}

fn parse(nodes: &[u8]) -> anyhow::Result<Vec<Node>> {
    let nodes: Value = serde_json::from_slice(nodes).context("invalid kubectl output")?;
    let node = |node: &Value| {
        let conditions = node["status"]["conditions"].as_array();
        let mut conditions = conditions.into_iter().flatten();
        Node {
            name: node["metadata"]["name"].as_str().unwrap_or_default().to_owned(),
            is_ready: conditions.any(|cond| cond["type"] == "Ready" && cond["status"] == "True"),
        }
    };
    Ok(nodes["items"].as_array().into_iter().flatten().map(node).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_node_readiness() {
        let node = |name: &str, status: &str| {
            let conditions = format!(r#"[{{"type":"Ready","status":"{status}"}}]"#);
            format!(r#"{{"metadata":{{"name":"{name}"}},"status":{{"conditions":{conditions}}}}}"#)
        };
        let new = r#"{"metadata":{"name":"new"}}"#.to_owned();
        let list = [node("a", "True"), node("b", "False"), node("c", "Unknown"), new];
        let actual = parse(format!(r#"{{"items":[{}]}}"#, list.join(",")).as_bytes()).unwrap();
        let expected = [("a", true), ("b", false), ("c", false), ("new", false)];
        let expected = expected.map(|(name, is_ready)| Node { name: name.to_owned(), is_ready });
        assert_eq!(actual, expected);
        assert_eq!(parse(br#"{"items":[]}"#).unwrap(), []);
        assert!(parse(b"No resources found").is_err());
    }
}
