//! Findings about what is open to anyone who can reach the members.

use super::{
    Finding,
    Severity::{Note, Warning},
    cluster::Cluster,
};
use crate::proto::{diagnosis::Exposure, etcdserverpb::Member};

/// One kind of exposure: its code, its test, its message, and the advice.
type Check = (&'static str, fn(&Exposure) -> bool, &'static str, &'static str);

const CHECKS: [Check; 4] = [
    (
        "no-tls",
        |open| open.clients_without_tls || open.peers_without_tls,
        "Traffic is not encrypted",
        "Create certificates with `orrery certs`, and use https in all URLs.",
    ),
    (
        "no-authentication",
        |open| open.is_auth_disabled && (open.clients_without_tls || open.clients_unverified),
        "Every client may read and change all keys",
        "Require certificates with `--trusted-ca-file`, or run `etcdctl auth enable`.",
    ),
    (
        "peers-unverified",
        |open| !open.peers_without_tls && open.peers_unverified,
        "Peers are not authenticated",
        "Start the members with `--peer-trusted-ca-file`.",
    ),
    (
        "shared-ca",
        |open| open.clients_may_join,
        "One CA signs for clients and peers, so a client can act as a member",
        "Run `orrery certs --separate-peer-ca`, or set `--peer-cert-allowed-cn`.",
    ),
];

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let members: Vec<(&str, Exposure)> = (cluster.reporting())
        .map(|(m, report)| (&*m.name, report.exposure.unwrap_or_else(|| from_urls(&m.member))))
        .collect();
    let finding = |(code, applies, message, fix): Check| {
        let affected = members.iter().filter(|(_, exposure)| applies(exposure));
        let message = match &affected.map(|(name, _)| *name).collect::<Vec<_>>()[..] {
            [] => return None,
            all if all.len() == members.len() => format!("{message}."),
            some => format!("{message} at {}.", some.join(", ")),
        };
        Some(Finding::new(Note, code, message, fix))
    };
    CHECKS.into_iter().filter_map(finding).chain(audit_failures(cluster)).collect()
}

fn audit_failures(cluster: &Cluster<'_>) -> impl Iterator<Item = Finding> {
    cluster.reporting().filter_map(|(member, report)| {
        let error = &report.care.as_ref()?.audit.as_ref()?.error;
        let message = format!("The audit log of {} fails: {error}.", member.name);
        let fix = "Free space in --audit-log-dir, or correct its permissions. Until then, the member \
                   keeps compacted revisions.";
        (!error.is_empty()).then(|| Finding::new(Warning, "audit-failing", message, fix))
    })
}

/// Returns what the advertised URLs reveal about etcd or an earlier release.
fn from_urls(member: &Member) -> Exposure {
    let has_plain = |urls: &[String]| urls.iter().any(|url| url.starts_with("http://"));
    Exposure {
        clients_without_tls: has_plain(&member.client_ur_ls),
        peers_without_tls: has_plain(&member.peer_ur_ls),
        ..Exposure::default()
    }
}
