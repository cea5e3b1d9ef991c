//! The flags that are not [`Settings`], with their defaults: those whose values are more than a
//! number or a switch, those without effect, and those of TLS, which are read by name because
//! clients and peers have one set each.

use Effect::{Acts, Inert};
use Kind::{
    Bool, Choice, Choices, Count, Duration, Gates, Label, List, Number, Origins, Role, Text, Urls,
};
use Section::{Auth, Care, Clustering, Features, Logging, Member, Monitoring, Security, Tracing};

use super::{removed::REMOVED, timing};
pub(crate) use crate::settings::{Effect, Flag, Kind, Section};
use crate::settings::{Settings, flag};

/// What `--help` lists.
pub(crate) fn all() -> impl Iterator<Item = &'static Flag> {
    FLAGS.iter().chain(Settings::FLAGS).chain(OWN)
}

/// The flag of that name, including removed ones and those of files.
pub(crate) fn find(name: &str) -> Option<&'static Flag> {
    let removed = REMOVED.iter().map(|removed| &removed.flag);
    all().chain(removed).chain(FILE_ONLY).find(|flag| flag.name == name)
}

/// Settings that etcd has in its file but not as flags.
pub(crate) const FILE_ONLY: &[Flag] = &[flag(
    Security,
    "client-cert-allowed-cn",
    List,
    "",
    Effect::FileOnly,
    "Common names, one of which a client's certificate must have.",
)];

/// The flags of etcd 3.7.
#[rustfmt::skip] // a table: one flag, two lines
const FLAGS: &[Flag] = &[
    flag(Member, "name", Text, "default", Acts,
        "Human-readable name of this member."),
    flag(Member, "data-dir", Text, "${name}.orrery", Acts,
        "Directory that holds this member's data."),
    flag(Member, "wal-dir", Text, "", Acts,
        "Directory for the Raft log, to keep it on a disk of its own."),
    flag(Member, "listen-peer-urls", Urls, "http://localhost:2380", Acts,
        "URLs to listen on for other members."),
    flag(Member, "listen-client-urls", Urls, "http://localhost:2379", Acts,
        "URLs to listen on for clients: gRPC and HTTP."),
    flag(Member, "listen-client-http-urls", Urls, "", Acts,
        "URLs to listen on for clients that speak HTTP only."),
    flag(Member, "max-snapshots", Count, "5", Inert,
        "Snapshot files to keep; none are written here."),
    flag(Member, "max-wals", Count, "5", Inert,
        "Log files to keep; here snapshot-catchup-entries decides."),
    flag(Member, "backend-bbolt-freelist-type", Text, "map", Inert,
        "Free list of bbolt, which is not used here."),
    flag(Member, "backend-batch-interval", Duration, "0s", Inert,
        "Longest time between two commits of bbolt, which is not used here."),
    flag(Member, "backend-batch-limit", Number, "0", Inert,
        "Most operations in one commit of bbolt, which is not used here."),
    flag(Member, "grpc-keepalive-min-time", Duration, "5s", Inert,
        "Shortest time that a client must leave between two pings."),
    flag(Member, "raft-read-timeout", Duration, "5s", Inert,
        "How long a connection to a peer may be silent; here the election timeout."),
    flag(Member, "raft-write-timeout", Duration, "5s", Inert,
        "How long a write to a peer may stand still; here the election timeout."),
    flag(Member, "feature-gates", Gates, "", Acts,
        "Features to switch, as Name=true,Name=false."),

    flag(Clustering, "initial-advertise-peer-urls", Urls, "http://localhost:2380", Acts,
        "URLs under which the other members reach this one."),
    flag(Clustering, "initial-cluster", Text, "default=http://localhost:2380", Acts,
        "Founding members as name=peer-url,..."),
    flag(Clustering, "initial-cluster-state", Choice(&["new", "existing"]), "new", Acts,
        "'new' to found a cluster, 'existing' to join one; ignored once there is data."),
    flag(Clustering, "initial-cluster-token", Text, "etcd-cluster", Acts,
        "Distinguishes clusters that are founded with the same URLs."),
    flag(Clustering, "advertise-client-urls", Urls, "http://localhost:2379", Acts,
        "URLs under which clients reach this member."),
    flag(Clustering, "discovery-token", Text, "", Acts,
        "Discovery: token of the cluster."),
    flag(Clustering, "discovery-endpoints", List, "", Acts,
        "Discovery: endpoints of the service."),
    flag(Clustering, "discovery-cert", Text, "", Acts,
        "Discovery: certificate to show."),
    flag(Clustering, "discovery-key", Text, "", Acts,
        "Discovery: key of the certificate."),
    flag(Clustering, "discovery-cacert", Text, "", Acts,
        "Discovery: authority to check the server with."),
    flag(Clustering, "discovery-user", Text, "", Acts,
        "Discovery: user name."),
    flag(Clustering, "discovery-password", Text, "", Acts,
        "Discovery: password."),
    flag(Clustering, "discovery-fallback", Choice(&["exit", "proxy"]), "exit", Acts,
        "What to do when discovery fails."),
    flag(Clustering, "discovery-srv", Text, "", Acts,
        "DNS domain that lists the founding members."),
    flag(Clustering, "discovery-srv-name", Text, "", Acts,
        "Service name in that domain."),
    flag(Clustering, "pre-vote", Bool, "true", Inert,
        "Check before an election whether it can be won; always on here."),
    flag(Clustering, "auto-compaction-retention", Text, "0", Acts,
        "How much history to keep: a duration (or hours), or revisions; 0 for all of it."),
    flag(Clustering, "auto-compaction-mode", Text, "periodic", Acts,
        "Meaning of auto-compaction-retention: periodic (time) or revision (count)."),
    flag(Clustering, "v2-deprecation", Choices(V2_DEPRECATION), "write-only", Inert,
        "Handling of data of etcd's v2 API, which is not served here."),

    flag(Security, "cert-file", Text, "", Acts,
        "Certificate presented to clients."),
    flag(Security, "key-file", Text, "", Acts,
        "Key of that certificate."),
    flag(Security, "client-cert-auth", Bool, "false", Acts,
        "Accept only clients with a certificate of the trusted authority."),
    flag(Security, "client-cert-file", Text, "", Acts,
        "Client certificate of this member for calls to itself; checked, never used."),
    flag(Security, "client-key-file", Text, "", Acts,
        "Key of that certificate."),
    flag(Security, "client-crl-file", Text, "", Acts,
        "Revoked certificates of clients (DER)."),
    flag(Security, "client-cert-allowed-hostname", List, "", Acts,
        "Host names, one of which a client's certificate must hold."),
    flag(Security, "trusted-ca-file", Text, "", Acts,
        "Authority that signs clients' certificates."),
    flag(Security, "auto-tls", Bool, "false", Acts,
        "Make a certificate for clients' connections."),
    flag(Security, "peer-cert-file", Text, "", Acts,
        "Certificate presented to other members."),
    flag(Security, "peer-key-file", Text, "", Acts,
        "Key of that certificate."),
    flag(Security, "peer-client-cert-auth", Bool, "false", Acts,
        "Accept only members with a certificate of the trusted authority."),
    flag(Security, "peer-client-cert-file", Text, "", Acts,
        "Certificate presented when connecting to other members, if it differs."),
    flag(Security, "peer-client-key-file", Text, "", Acts,
        "Key of that certificate."),
    flag(Security, "peer-trusted-ca-file", Text, "", Acts,
        "Authority that signs members' certificates."),
    flag(Security, "peer-cert-allowed-cn", List, "", Acts,
        "Common names, one of which a member's certificate must have."),
    flag(Security, "peer-cert-allowed-hostname", List, "", Acts,
        "Host names, one of which a member's certificate must hold."),
    flag(Security, "peer-auto-tls", Bool, "false", Acts,
        "Make a certificate for connections between members, which then do not check each other."),
    flag(Security, "peer-crl-file", Text, "", Acts,
        "Revoked certificates of members (DER)."),
    flag(Security, "cipher-suites", List, "", Acts,
        "Cipher suites of TLS 1.2 to offer, by their names in Go."),
    flag(Security, "cors", Origins, "*", Acts,
        "Origins that browsers may send requests from."),
    flag(Security, "host-whitelist", Text, "*", Acts,
        "Host names that HTTP requests without TLS may name."),
    flag(Security, "tls-min-version", Text, "TLS1.2", Acts,
        "Lowest version of TLS: TLS1.2 or TLS1.3."),
    flag(Security, "tls-max-version", Text, "", Acts,
        "Highest version of TLS: TLS1.2 or TLS1.3."),

    flag(Auth, "auth-token", Text, "simple", Acts,
        "Kind of token: simple or jwt, with options."),

    flag(Monitoring, "metrics", Text, "basic", Acts,
        "'extensive' for histograms of every gRPC method."),
    flag(Monitoring, "listen-metrics-urls", Urls, "", Acts,
        "URLs to listen on for /metrics and /health."),

    flag(Logging, "logger", Text, "zap", Acts,
        "Format of the log fields; only zap."),
    flag(Logging, "log-outputs", List, "default", Acts,
        "Destinations of log lines: default, stderr, stdout, systemd/journal or files."),
    flag(Logging, "log-level", Text, "info", Acts,
        "Lowest level to log: debug, info, warn, error, panic or fatal."),
    flag(Logging, "log-format", Text, "json", Acts,
        "Format of log lines: json or console."),
    flag(Logging, "log-rotation-config-json", Text, LOG_ROTATION, Acts,
        "Rotation of log files, as JSON."),

    flag(Tracing, "distributed-tracing-address", Text, "localhost:4317", Acts,
        "Address of the trace collector."),
    flag(Tracing, "distributed-tracing-service-name", Text, "etcd", Acts,
        "Name of the service in traces."),
    flag(Tracing, "distributed-tracing-instance-id", Text, "", Acts,
        "Name of this member in traces."),

    flag(Features, "peer-skip-client-san-verification", Bool, "false", Acts,
        "Do not check a member's address against its certificate."),
];

const V2_DEPRECATION: &[&str] =
    &["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];

const LOG_ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

/// The flags that etcd does not have.
#[rustfmt::skip] // a table
const OWN: &[Flag] = &[
    flag(Member, "default-consistency", Text, "strong", Acts,
        "Consistency of reads that name none: strong, bounded (and ,max-staleness-ms=N), session, prefix, eventual."),
    flag(Member, "listen-consistency", Text, "", Acts,
        "The same by listener, as URL=LEVEL,... with URLs of listen-client-urls."),
    flag(Member, "identity-consistency", Text, "", Acts,
        "The same by user, or by the common name in a client's certificate, as NAME=LEVEL,..."),
    flag(Clustering, "timing", Choice(timing::WORDS), "auto", Acts,
        "Heartbeat interval and election timeout for all members: auto (as measured), lan, regional, global."),
    flag(Clustering, "region", Label, "", Acts,
        "Region of this member, such as eastus: a-z, 0-9 and -."),
    flag(Clustering, "zone", Label, "", Acts,
        "Zone of this member within its region."),
    flag(Clustering, "role", Role, "voter", Acts,
        "Role of this member: voter, read (serves, never votes) or witness (votes, holds no keys)."),
    flag(Care, "backup-to", Text, "", Acts,
        "Where the leader keeps a continuous backup: file:///DIR, s3://BUCKET/PATH, az://CONTAINER/PATH, gs://BUCKET/PATH."),
    flag(Care, "backup-key-file", Text, "", Acts,
        "Key that the backup is encrypted with. Without it, nothing can be restored."),
    flag(Care, "backup-credentials-file", Text, "", Acts,
        "The object store's keys as NAME=VALUE, if they are not in variables."),
    flag(Care, "join", Urls, "", Acts,
        "Peer URLs of a running cluster, which this member joins whenever it has no data, or damaged data."),
    flag(Care, "join-token-file", Text, "", Acts,
        "Secret that members share, and that one needs to join, with or without a certificate."),
    flag(Care, "rebuild-source-with", Text, "", Acts,
        "Program that restores a connected cluster from a snapshot, when that is out of step after a cutover."),
];
