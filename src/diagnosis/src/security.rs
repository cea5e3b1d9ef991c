//! Findings about what is open to anyone who can reach the members.

use super::{
    Code, Finding,
    Severity::{Note, Warning},
    cluster::Cluster,
};
use orrery_proto::{diagnosis::Exposure, encryption::EncryptionStatus, etcdserverpb::Member};

/// One kind of exposure: its code, its test, its message, and the advice.
type Check = (Code, fn(&Exposure) -> bool, &'static str, &'static str);

const CHECKS: [Check; 4] = [
    (
        Code::NoTls,
        |open| open.clients_without_tls || open.peers_without_tls,
        "Traffic is not encrypted",
        "The order of the steps matters. Follow docs/operate/change-tls.md#enable-tls",
    ),
    (
        Code::NoAuthentication,
        |open| open.is_auth_disabled && (open.clients_without_tls || open.clients_unverified),
        "Every client may read and change all keys",
        "Give all clients credentials, then follow docs/operate/security.md#enable-authentication",
    ),
    (
        Code::PeersUnverified,
        |open| !open.peers_without_tls && open.peers_unverified,
        "Peers are not authenticated",
        "Follow docs/operate/change-tls.md#replace-automatic-peer-certificates",
    ),
    (
        Code::SharedCa,
        |open| open.clients_may_join,
        "One CA signs for clients and peers, or may do so, and a client can then act as a member",
        "Restart the members one at a time with `--peer-cert-allowed-cn=NAMES`, the common names of \
         all peer certificates.",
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
    // It has the same cause and advice as the note about the shared CA.
    let joins = joins_without_token(cluster);
    let replaced = joins.as_ref().map(|warning| warning.code);
    CHECKS
        .into_iter()
        .filter(|(code, ..)| Some(*code) != replaced)
        .filter_map(finding)
        .chain(audit_failures(cluster))
        .chain(audit_ended(cluster))
        .chain(encryption(cluster))
        .chain(former_keys(cluster))
        .chain(key_files(cluster))
        .chain(weak_secrets(cluster))
        .chain(joins)
        .collect()
}

/// Reports members that are set to replace each other automatically, but reject all joins.
fn joins_without_token(cluster: &Cluster<'_>) -> Option<Finding> {
    let affected = cluster.reporting().filter(|(_, report)| {
        let has = |flag: &str| report.care.iter().flat_map(|care| &care.flags).any(|f| f == flag);
        report.exposure.is_some_and(|open| open.clients_may_join)
            && ["members", "members-file", "join"].into_iter().any(has)
            && !has("join-token-file")
    });
    let names = Vec::from_iter(affected.map(|(member, _)| &*member.name)).join(", ");
    let message = format!("{names}: joins need a token, because a client may pass as a peer.");
    let fix = "Restart the members one at a time with `--peer-cert-allowed-cn=NAMES`, the common \
               names of all peer certificates, or with `--join-token-file=FILE`.";
    (!names.is_empty()).then(|| Finding::new(Warning, Code::SharedCa, message, fix))
}

/// Reports data that was set aside, and that a master key from before a rotation still opens.
fn former_keys(cluster: &Cluster<'_>) -> impl Iterator<Item = Finding> {
    cluster.reporting().flat_map(|(member, report)| {
        let status = report.care.iter().flat_map(|care| &care.encryption);
        status.flat_map(|status| &status.former_key_errors).map(move |error| {
            let message = format!("{} cannot finish a key rotation: {error}.", member.name);
            let fix = "Move that directory to encrypted storage, or give the member the old master \
                       key again, after the current one.";
            Finding::new(Warning, Code::EncryptionStalled, message, fix)
        })
    })
}

/// Members often share a file, so there is one finding per description.
fn key_files(cluster: &Cluster<'_>) -> impl Iterator<Item = Finding> {
    cluster.group_by(|report| &report.changed_key_files).map(|(change, names)| {
        let fix = "Put the earlier file back. To change the key, give all members the new file, \
                   and restart them one at a time.";
        Finding::new(Warning, Code::KeyFileChanged, format!("{names}: {change}."), fix)
    })
}

fn weak_secrets(cluster: &Cluster<'_>) -> impl Iterator<Item = Finding> {
    cluster.group_by(|report| &report.weak_secrets).map(|(weakness, names)| {
        let fix = match weakness.starts_with("--backup-key-file") {
            true => "Rotate the key: docs/operate/backup.md#rotate-the-key",
            false => {
                "Give all members a token from `openssl rand -hex 32`, and restart them one at a \
                 time."
            }
        };
        Finding::new(Warning, Code::SecretWeak, format!("{names}: {weakness}."), fix)
    })
}

fn audit_failures(cluster: &Cluster<'_>) -> impl Iterator<Item = Finding> {
    cluster.reporting().filter_map(|(member, report)| {
        let error = &report.care.as_ref()?.audit.as_ref()?.error;
        let message = format!("The audit log of {} fails: {error}.", member.name);
        let fix = "Free space in --audit-log-dir, or check its permissions and its volume. Until \
                   then, the member keeps compacted revisions.";
        (!error.is_empty()).then(|| Finding::new(Warning, Code::AuditFailing, message, fix))
    })
}

/// Reports a member that has an audit log from before a restore, in a cluster without auditing.
fn audit_ended(cluster: &Cluster<'_>) -> Option<Finding> {
    let mut statuses = cluster.reporting().filter_map(|(_, r)| r.care.as_ref()?.audit.as_ref());
    statuses.any(|status| status.has_ended()).then(|| {
        let message = "Auditing has ended: the members have audit logs of an earlier history.";
        let fix = "Run `orrery audit enable`, or start the members without `--audit-log-dir`.";
        Finding::new(Warning, Code::AuditEnded, message.to_owned(), fix)
    })
}

/// Reports problems with keys, and plaintext in a cluster where any member encrypts.
fn encryption(cluster: &Cluster<'_>) -> Vec<Finding> {
    let members: Vec<(&str, EncryptionStatus)> = (cluster.reporting())
        .filter_map(|(m, report)| {
            Some((&*m.name, report.care.as_ref()?.encryption.clone().unwrap_or_default()))
        })
        .collect();
    let is_wanted = members.iter().any(|(_, status)| status.is_enabled);
    let mut findings = Vec::new();
    for (name, status) in &members {
        let mut add = |severity, code, message, fix| {
            findings.push(Finding::new(severity, code, message, fix))
        };
        if !status.master_key_error.is_empty() {
            let message = format!("{name} could not restart: {}.", status.master_key_error);
            add(
                Warning,
                Code::MasterKeyUnavailable,
                message,
                "Restore the key or the KMS plugin before the member stops.",
            );
        }
        if !status.weak_master_key.is_empty() {
            let message = format!("{name} has a weak master key: {}.", status.weak_master_key);
            let fix = "Rotate the master key, in a file outside the data directory: \
                       docs/operate/encryption.md#rotate-keys";
            add(Warning, Code::MasterKeyWeak, message, fix);
        }
        if !status.rewrite_error.is_empty() {
            let message =
                format!("{name} cannot finish {}: {}.", status.state(), status.rewrite_error);
            add(
                Warning,
                Code::EncryptionStalled,
                message,
                "Free disk space. The member then continues.",
            );
        } else if status.is_rewriting {
            let message = format!(
                "{name} is {} its files.",
                status.state().replace("rotating", "rotating the key of")
            );
            add(Note, Code::EncryptionChanging, message, "`orrery encryption status --wait`");
        } else if is_wanted && !status.is_enabled {
            let message =
                format!("The data of {name} is not encrypted, unlike that of other members.");
            add(
                Warning,
                Code::NotEncrypted,
                message,
                "Restart it with `--encryption-key-file=FILE` or `--encryption-kms=SOCKET`.",
            );
        }
        for dir in &status.plaintext_dirs {
            let message = format!("{name} has earlier data that is not encrypted, in {dir}.");
            add(Note, Code::PlaintextLeft, message, "Move that directory to encrypted storage.");
        }
    }
    findings
}

/// Returns what the advertised URLs reveal about a member that gave no report, such as etcd.
fn from_urls(member: &Member) -> Exposure {
    let has_plain = |urls: &[String]| urls.iter().any(|url| url.starts_with("http://"));
    Exposure {
        clients_without_tls: has_plain(&member.client_ur_ls),
        peers_without_tls: has_plain(&member.peer_ur_ls),
        ..Exposure::default()
    }
}
