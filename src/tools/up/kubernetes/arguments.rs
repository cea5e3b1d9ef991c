//! What each program of a control plane is called with.

use std::{ffi::OsString, path::PathBuf};

use super::{Component, Plane, binaries::Program, files};
use crate::{
    cluster_dir::{Output, State},
    supervisor,
};

/// Addresses that API servers advertise: loopback is refused, and nothing connects to these.
const ADVERTISED: &str = "192.0.2";

/// The certificate of API servers, whose key signs the tokens of service accounts too.
const API_SERVER: &str = "apiserver";

/// When another kwok takes over a node whose own is gone; Kubernetes gives the node up after 50 s.
const NODE_LEASE_SECS: u32 = 20;

/// The arguments that have this program keep that one running.
pub(super) fn of(
    output: &Output,
    state: &State,
    plane: &Plane,
    component: Component<'_>,
) -> Vec<OsString> {
    let flags = match component.program {
        Program::ApiServer => api_server(output, state, plane, component),
        Program::ControllerManager => {
            let mut flags = client(output, component);
            flags.push(("root-ca-file", certificate(output, "ca")));
            flags.push(("service-account-private-key-file", key(output, API_SERVER)));
            flags.push(("secure-port", "0".into()));
            flags
        }
        Program::Scheduler => {
            let mut flags = client(output, component);
            flags.push(("secure-port", "0".into()));
            flags
        }
        Program::Kwok => {
            let mut flags = client(output, component);
            flags.push(("config", output.path(files::KWOK).into()));
            flags.push(("manage-all-nodes", "true".into()));
            flags.push(("node-lease-duration-seconds", NODE_LEASE_SECS.to_string().into()));
            flags
        }
        Program::Kubectl => Vec::new(),
    };
    let program = plane.programs.path(component.program).into();
    let flags = flags.into_iter().map(|(flag, value)| {
        let mut argument = OsString::from(format!("--{flag}="));
        argument.push(value);
        argument
    });
    [supervisor::WORD.into(), program].into_iter().chain(flags).collect()
}

type Flags = Vec<(&'static str, OsString)>;

/// API servers take the machine's name for their own, so several on one machine log that each takes
/// a lease from the others. Nothing reads that lease.
fn api_server(
    output: &Output,
    state: &State,
    plane: &Plane,
    Component { master, .. }: Component<'_>,
) -> Flags {
    // Clients of etcd go to all endpoints in turn, so there is none of another region.
    let endpoints = state.endpoints(&master.region);
    let own = endpoints.into_iter().filter(|endpoint| endpoint.member_region == master.region);
    let own = own.map(|endpoint| endpoint.url).collect::<Vec<_>>().join(",");
    let number = plane.masters.iter().position(|it| it == master).unwrap_or_default() + 1;
    vec![
        ("etcd-servers", own.into()),
        ("etcd-cafile", certificate(output, "ca")),
        ("etcd-certfile", certificate(output, output.strong_client())),
        ("etcd-keyfile", key(output, output.strong_client())),
        ("bind-address", "127.0.0.1".into()),
        ("secure-port", master.port.to_string().into()),
        ("advertise-address", format!("{ADVERTISED}.{number}").into()),
        ("tls-cert-file", certificate(output, API_SERVER)),
        ("tls-private-key-file", key(output, API_SERVER)),
        ("client-ca-file", certificate(output, "ca")),
        ("authorization-mode", "Node,RBAC".into()),
        // The certificate has the first address of it.
        ("service-cluster-ip-range", "10.0.0.0/16".into()),
        ("service-account-issuer", "https://kubernetes.default.svc".into()),
        ("service-account-key-file", certificate(output, API_SERVER)),
        ("service-account-signing-key-file", key(output, API_SERVER)),
        ("allow-privileged", "true".into()),
    ]
}

/// How the others reach the API server on their master.
fn client(output: &Output, Component { master, .. }: Component<'_>) -> Flags {
    let kubeconfig = output.path(files::kubeconfig(&master.region));
    vec![("kubeconfig", kubeconfig.into()), ("master", master.url().into())]
}

fn certificate(output: &Output, name: &str) -> OsString {
    file(output, name, "crt").into()
}

fn key(output: &Output, name: &str) -> OsString {
    file(output, name, "key").into()
}

fn file(output: &Output, name: &str, extension: &str) -> PathBuf {
    output.path(format!("{name}.{extension}"))
}
