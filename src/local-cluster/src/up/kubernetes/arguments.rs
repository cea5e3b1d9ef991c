//! Command-line arguments of the control plane components.

use std::ffi::OsString;

use super::{Component, ControlPlane, Master, binaries::Binary, files};
use crate::{
    cluster_dir::{ClusterDir, State},
    supervisor,
};

/// Subnet that API servers advertise, because they reject loopback. Nothing connects to it.
const ADVERTISE_SUBNET: &str = "192.0.2";

/// Name of the API server certificate. Its key also signs service account tokens.
const API_SERVER: &str = "apiserver";

/// Time until the standby kwok takes over a node. Kubernetes declares a node lost after 50 s.
const NODE_LEASE_SECS: u32 = 20;

/// Returns the `orrery` arguments that run a component under the supervisor.
pub(super) fn for_component(
    output: &ClusterDir,
    state: &State,
    plane: &ControlPlane,
    Component { binary, master }: Component<'_>,
) -> Vec<OsString> {
    let flags = match binary {
        Binary::ApiServer => api_server(output, state, plane, master),
        Binary::ControllerManager => {
            let mut flags = client(output, master);
            flags.push(("root-ca-file", certificate(output, "ca")));
            flags.push(("service-account-private-key-file", key(output, API_SERVER)));
            flags.push(("secure-port", "0".into()));
            flags
        }
        Binary::Scheduler => {
            let mut flags = client(output, master);
            flags.push(("secure-port", "0".into()));
            flags
        }
        Binary::Kwok => {
            let mut flags = client(output, master);
            flags.push(("config", output.path(files::KWOK).into()));
            flags.push(("manage-all-nodes", "true".into()));
            flags.push(("node-lease-duration-seconds", NODE_LEASE_SECS.to_string().into()));
            flags
        }
        Binary::Kubectl => Vec::new(),
    };
    let binary = plane.programs.path(binary).into();
    let flags = flags.into_iter().map(|(flag, value)| {
        let mut argument = OsString::from(format!("--{flag}="));
        argument.push(value);
        argument
    });
    [supervisor::COMMAND.into(), binary].into_iter().chain(flags).collect()
}

type Flags = Vec<(&'static str, OsString)>;

/// Returns the API server flags. API servers identify themselves by hostname, so several on one
/// machine log that they take a lease from each other. This is harmless: nothing reads that lease.
fn api_server(output: &ClusterDir, state: &State, plane: &ControlPlane, master: &Master) -> Flags {
    // etcd clients round-robin over their endpoints, so list only the local region's.
    let endpoints = state.endpoints(&master.region);
    let local = endpoints.into_iter().filter(|endpoint| endpoint.member_region == master.region);
    let local = local.map(|endpoint| endpoint.url).collect::<Vec<_>>().join(",");
    let number = plane.masters.iter().position(|m| m == master).unwrap_or_default() + 1;
    vec![
        ("etcd-servers", local.into()),
        ("etcd-cafile", certificate(output, "ca")),
        ("etcd-certfile", certificate(output, output.strong_client())),
        ("etcd-keyfile", key(output, output.strong_client())),
        ("bind-address", "127.0.0.1".into()),
        ("secure-port", master.port.to_string().into()),
        ("advertise-address", format!("{ADVERTISE_SUBNET}.{number}").into()),
        ("tls-cert-file", certificate(output, API_SERVER)),
        ("tls-private-key-file", key(output, API_SERVER)),
        ("client-ca-file", certificate(output, "ca")),
        ("authorization-mode", "Node,RBAC".into()),
        // The certificate covers the first address of this range.
        ("service-cluster-ip-range", "10.0.0.0/16".into()),
        ("service-account-issuer", "https://kubernetes.default.svc".into()),
        ("service-account-key-file", certificate(output, API_SERVER)),
        ("service-account-signing-key-file", key(output, API_SERVER)),
        ("allow-privileged", "true".into()),
    ]
}

/// Returns the flags that connect a component to its master's API server.
fn client(output: &ClusterDir, master: &Master) -> Flags {
    let kubeconfig = output.path(files::kubeconfig(&master.region));
    vec![("kubeconfig", kubeconfig.into()), ("master", master.url().into())]
}

fn certificate(output: &ClusterDir, name: &str) -> OsString {
    output.path(format!("{name}.crt")).into()
}

fn key(output: &ClusterDir, name: &str) -> OsString {
    output.path(format!("{name}.key")).into()
}
