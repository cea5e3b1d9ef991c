//! Table of the flags that are not in [`Settings`]: flags with string or structured values, flags
//! without effect, and the TLS flags, which are looked up by name because clients and peers each
//! have a set.

use Effect::{Active, Inert};
use Kind::{
    Bool, Choice, Choices, Duration, Gates, Int, Label, List, Origins, Role, Text, Uint, Urls,
};
use Section::{
    Auth, Clustering, Features, Logging, Member, Monitoring, Recovery, Security, Tracing,
};

use super::removed::REMOVED;
pub(crate) use orrery_settings::{Effect, Flag, Kind, Section};
use orrery_settings::{Settings, flag};

/// etcd's maximum `--election-timeout`, in milliseconds.
pub(super) const ELECTION_MS_MAX: u64 = 50_000;

/// Valid values of `--timing`.
pub(crate) const TIMING_PRESETS: &[&str] = &["auto", "lan", "regional", "global"];

/// Returns all flags listed by `--help`.
pub(crate) fn all() -> impl Iterator<Item = &'static Flag> {
    ETCD_FLAGS.iter().chain(Settings::FLAGS).chain(ORRERY_FLAGS)
}

/// Looks up a flag by name, including removed and file-only ones.
pub(crate) fn find(name: &str) -> Option<&'static Flag> {
    let removed = REMOVED.iter().map(|removed| &removed.flag);
    all().chain(removed).chain(FILE_ONLY).find(|flag| flag.name == name)
}

/// Returns the flags that etcd does not have.
pub(crate) fn own() -> impl Iterator<Item = &'static Flag> {
    Settings::FLAGS.iter().filter(|flag| !ETCD_SETTINGS.contains(&flag.name)).chain(ORRERY_FLAGS)
}

/// The flags in [`Settings`] that etcd 3.7 has too.
#[rustfmt::skip] // table layout
const ETCD_SETTINGS: &[&str] = &[
    "heartbeat-interval", "election-timeout", "socket-reuse-address", "enable-grpc-gateway",
    "snapshot-count", "initial-election-tick-advance", "memory-mlock", "quota-backend-bytes",
    "max-txn-ops", "max-request-bytes", "max-concurrent-streams", "grpc-keepalive-interval",
    "grpc-keepalive-timeout", "socket-reuse-port", "discovery-dial-timeout",
    "discovery-request-timeout", "discovery-keepalive-time", "discovery-keepalive-timeout",
    "discovery-insecure-transport", "discovery-insecure-skip-tls-verify", "strict-reconfig-check",
    "self-signed-cert-validity", "bcrypt-cost", "auth-token-ttl", "enable-pprof",
    "enable-log-rotation", "warning-unary-request-duration", "enable-distributed-tracing",
    "distributed-tracing-sampling-rate", "corrupt-check-time", "compact-hash-check-time",
    "compaction-batch-limit", "compaction-sleep-interval", "watch-progress-notify-interval",
    "warning-apply-duration", "bootstrap-defrag-threshold-megabytes", "max-learners",
    "downgrade-check-time", "snapshot-catchup-entries", "force-new-cluster", "unsafe-no-fsync",
];

/// Settings that etcd accepts only in its config file.
pub(crate) const FILE_ONLY: &[Flag] = &[flag(
    Security,
    "client-cert-allowed-cn",
    List,
    "",
    Effect::FileOnly,
    "Comma-separated common names; a client certificate must have one of them.",
)];

/// The flags of etcd 3.7.
#[rustfmt::skip] // table layout
const ETCD_FLAGS: &[Flag] = &[
    flag(Member, "name", Text, "default", Active,
        "Human-readable name of this member."),
    flag(Member, "data-dir", Text, "${name}.orrery", Active,
        "Path to the data directory. The default is etcd's, ${name}.etcd, if only that has data."),
    flag(Member, "wal-dir", Text, "", Active,
        "Path to a dedicated Raft log directory, such as on a separate disk."),
    flag(Member, "listen-peer-urls", Urls, "http://localhost:2380", Active,
        "Comma-separated URLs to listen on for peer traffic."),
    flag(Member, "listen-client-urls", Urls, "http://localhost:2379", Active,
        "Comma-separated URLs to listen on for client gRPC and HTTP traffic."),
    flag(Member, "listen-client-http-urls", Urls, "", Active,
        "URLs to listen on for client HTTP traffic. If set, --listen-client-urls serves only gRPC."),
    flag(Member, "max-snapshots", Uint, "5", Inert,
        "Maximum number of snapshot files to retain. Orrery keeps none."),
    flag(Member, "max-wals", Uint, "5", Inert,
        "Maximum number of WAL files to retain. Use --snapshot-catchup-entries instead."),
    flag(Member, "backend-bbolt-freelist-type", Text, "map", Inert,
        "bbolt freelist type. Orrery does not use bbolt."),
    flag(Member, "backend-batch-interval", Duration, "0s", Inert,
        "Maximum time before a bbolt commit. Orrery does not use bbolt."),
    flag(Member, "backend-batch-limit", Int, "0", Inert,
        "Maximum operations per bbolt commit. Orrery does not use bbolt."),
    flag(Member, "grpc-keepalive-min-time", Duration, "5s", Inert,
        "Minimum interval that a client must wait between keepalive pings."),
    flag(Member, "raft-read-timeout", Duration, "5s", Inert,
        "Read timeout of peer connections. Orrery uses the election timeout."),
    flag(Member, "raft-write-timeout", Duration, "5s", Inert,
        "Write timeout of peer connections. Orrery uses the election timeout."),
    flag(Member, "feature-gates", Gates, "", Active,
        "Comma-separated feature gates, as Name=true,Name=false."),

    flag(Clustering, "initial-advertise-peer-urls", Urls, "http://localhost:2380", Active,
        "This member's peer URLs, as advertised to the rest of the cluster."),
    flag(Clustering, "initial-cluster", Text, "default=http://localhost:2380", Active,
        "Initial cluster members for bootstrapping, as NAME=PEER_URL,..."),
    flag(Clustering, "initial-cluster-state", Choice(&["new", "existing"]), "new", Active,
        "'new' to bootstrap a cluster, 'existing' to join one. Ignored once the member has data."),
    flag(Clustering, "initial-cluster-token", Text, "etcd-cluster", Active,
        "Bootstrap token. Gives distinct IDs to clusters that are created with the same URLs."),
    flag(Clustering, "advertise-client-urls", Urls, "http://localhost:2379", Active,
        "This member's client URLs, as advertised to clients in the member list."),
    flag(Clustering, "discovery-token", Text, "", Active,
        "v3 discovery: token of the cluster to bootstrap."),
    flag(Clustering, "discovery-endpoints", List, "", Active,
        "v3 discovery: comma-separated gRPC endpoints of the discovery service."),
    flag(Clustering, "discovery-cert", Text, "", Active,
        "v3 discovery: path to the client TLS certificate."),
    flag(Clustering, "discovery-key", Text, "", Active,
        "v3 discovery: path to the private key of --discovery-cert."),
    flag(Clustering, "discovery-cacert", Text, "", Active,
        "v3 discovery: path to the CA bundle for verifying the discovery service."),
    flag(Clustering, "discovery-user", Text, "", Active,
        "v3 discovery: user name for authentication."),
    flag(Clustering, "discovery-password", Text, "", Active,
        "v3 discovery: password of --discovery-user."),
    flag(Clustering, "discovery-fallback", Choice(&["exit", "proxy"]), "exit", Active,
        "Action when discovery fails. Only 'exit' is supported."),
    flag(Clustering, "discovery-srv", Text, "", Active,
        "DNS domain whose SRV records list the initial cluster members."),
    flag(Clustering, "discovery-srv-name", Text, "", Active,
        "Suffix of the SRV service name queried in the --discovery-srv domain."),
    flag(Clustering, "pre-vote", Bool, "true", Inert,
        "Enable the Raft pre-vote phase. Always enabled in Orrery."),
    flag(Clustering, "auto-compaction-retention", Text, "0", Active,
        "History kept by auto-compaction: a duration or hours (periodic), or a revision count. 0 \
         disables it."),
    flag(Clustering, "auto-compaction-mode", Text, "periodic", Active,
        "How --auto-compaction-retention is interpreted: 'periodic' (time) or 'revision' (count)."),
    flag(Clustering, "v2-deprecation", Choices(V2_DEPRECATION), "write-only", Inert,
        "Deprecation stage of the v2 store. Orrery does not serve the v2 API."),

    flag(Security, "cert-file", Text, "", Active,
        "Path to the TLS server certificate for client connections."),
    flag(Security, "key-file", Text, "", Active,
        "Path to the private key of --cert-file."),
    flag(Security, "client-cert-auth", Bool, "false", Active,
        "Require clients to present a certificate signed by --trusted-ca-file."),
    flag(Security, "client-cert-file", Text, "", Active,
        "Client certificate for the member's connections to itself. Validated but never used."),
    flag(Security, "client-key-file", Text, "", Active,
        "Path to the private key of --client-cert-file."),
    flag(Security, "client-crl-file", Text, "", Active,
        "Path to the revocation list (CRL, in DER) for client certificates."),
    flag(Security, "client-cert-allowed-hostname", List, "", Active,
        "Comma-separated host names; a client certificate must be valid for one of them."),
    flag(Security, "trusted-ca-file", Text, "", Active,
        "Path to the CA bundle for verifying client certificates."),
    flag(Security, "auto-tls", Bool, "false", Active,
        "Use a generated self-signed certificate for client connections."),
    flag(Security, "peer-cert-file", Text, "", Active,
        "Path to the TLS certificate for peer connections."),
    flag(Security, "peer-key-file", Text, "", Active,
        "Path to the private key of --peer-cert-file."),
    flag(Security, "peer-client-cert-auth", Bool, "false", Active,
        "Require peers to present a certificate signed by --peer-trusted-ca-file."),
    flag(Security, "peer-client-cert-file", Text, "", Active,
        "Path to the certificate for outgoing peer connections, if not --peer-cert-file."),
    flag(Security, "peer-client-key-file", Text, "", Active,
        "Path to the private key of --peer-client-cert-file."),
    flag(Security, "peer-trusted-ca-file", Text, "", Active,
        "Path to the CA bundle for verifying peer certificates."),
    flag(Security, "peer-cert-allowed-cn", List, "", Active,
        "Comma-separated common names; a peer certificate must have one of them."),
    flag(Security, "peer-cert-allowed-hostname", List, "", Active,
        "Comma-separated host names; a peer certificate must be valid for one of them."),
    flag(Security, "peer-auto-tls", Bool, "false", Active,
        "Use a generated self-signed certificate for peer connections. Peers are not verified."),
    flag(Security, "peer-crl-file", Text, "", Active,
        "Path to the revocation list (CRL, in DER) for peer certificates."),
    flag(Security, "cipher-suites", List, "", Active,
        "Comma-separated TLS 1.2 cipher suites, by their Go names. Empty selects the defaults."),
    flag(Security, "cors", Origins, "*", Active,
        "Comma-separated origins allowed for cross-origin (CORS) requests. '*' allows all."),
    flag(Security, "host-whitelist", Text, "*", Active,
        "Comma-separated Host header values accepted over plain HTTP. '*' allows all."),
    flag(Security, "tls-min-version", Text, "TLS1.2", Active,
        "Minimum TLS version: TLS1.2 or TLS1.3."),
    flag(Security, "tls-max-version", Text, "", Active,
        "Maximum TLS version: TLS1.2 or TLS1.3. Empty means TLS1.3."),

    flag(Auth, "auth-token", Text, "simple", Active,
        "Auth token type: 'simple', or 'jwt,sign-method=ALG,pub-key=FILE,priv-key=FILE,ttl=5m'."),

    flag(Monitoring, "metrics", Text, "basic", Active,
        "Level of metric detail: 'basic', or 'extensive' to add histograms per gRPC method."),
    flag(Monitoring, "listen-metrics-urls", Urls, "", Active,
        "Additional URLs to listen on for /metrics and /health."),

    flag(Logging, "logger", Text, "zap", Active,
        "Logger type. Only 'zap' is supported."),
    flag(Logging, "log-outputs", List, "default", Active,
        "Comma-separated log targets: default, stderr, stdout, systemd/journal or file paths."),
    flag(Logging, "log-level", Text, "info", Active,
        "Minimum log level: debug, info, warn, error, panic or fatal."),
    flag(Logging, "log-format", Text, "json", Active,
        "Log format: json or console."),
    flag(Logging, "log-rotation-config-json", Text, LOG_ROTATION, Active,
        "Settings for --enable-log-rotation, as JSON. maxsize is in MiB and maxage in days."),

    flag(Tracing, "distributed-tracing-address", Text, "localhost:4317", Active,
        "Address (host:port) of the OpenTelemetry collector."),
    flag(Tracing, "distributed-tracing-service-name", Text, "etcd", Active,
        "Service name in traces."),
    flag(Tracing, "distributed-tracing-instance-id", Text, "", Active,
        "Service instance ID of this member in traces."),

    flag(Features, "peer-skip-client-san-verification", Bool, "false", Active,
        "Do not verify a peer's address against the SANs of its client certificate."),
];

const V2_DEPRECATION: &[&str] =
    &["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];

const LOG_ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

/// Orrery's own flags.
#[rustfmt::skip] // table layout
const ORRERY_FLAGS: &[Flag] = &[
    flag(Member, "default-consistency", Text, "strong", Active,
        "Default read consistency: 'strong', 'bounded,max-staleness-ms=N', 'session', 'prefix' or 'eventual'."),
    flag(Member, "listen-consistency", Text, "", Active,
        "Default read consistency per listener, as URL=LEVEL,... with URLs from \
         --listen-client-urls."),
    flag(Member, "identity-consistency", Text, "", Active,
        "Default read consistency per user or client certificate name, as NAME=LEVEL,..."),
    flag(Clustering, "timing", Choice(TIMING_PRESETS), "auto", Active,
        "Cluster-wide heartbeat and election timeout preset: auto (from measured latency), lan, regional or global."),
    flag(Clustering, "region", Label, "", Active,
        "Region of this member, such as eastus. May contain a-z, 0-9 and -."),
    flag(Clustering, "zone", Label, "", Active,
        "Availability zone of this member. Requires --region."),
    flag(Clustering, "role", Role, "voter", Active,
        "Member role: voter, read (serves clients, never votes) or witness (votes, stores no \
         keys)."),
    flag(Clustering, "members", Text, "", Active,
        "All members, as NAME=PEER_URL,... An empty member bootstraps a cluster if all are empty, \
         and otherwise joins."),
    flag(Clustering, "members-file", Text, "", Active,
        "Path to a file with the value of --members. Read again while the member waits."),
    flag(Security, "client-cert-identity", Choice(&["cn", "uri"]), "cn", Active,
        "What names the user and tenant of a client certificate: its common name, or its only URI."),
    flag(Security, "client-cert-allowed-uri", List, "", Active,
        "Comma-separated URIs; a client certificate's only URI must be one of them, or below one."),
    flag(Security, "peer-cert-allowed-uri", List, "", Active,
        "Like --client-cert-allowed-uri, for peers. Replaces the checks of their host names and \
         addresses."),
    flag(Security, "audit-log-dir", Text, "", Active,
        "Directory for this member's audit log, which it writes after `orrery audit enable`."),
    flag(Security, "encryption-key-file", Text, "", Active,
        "Encrypt the data directory with master keys from this file: one per line, the current one \
         first."),
    flag(Security, "encryption-kms", Text, "", Active,
        "Encrypt the data directory with the Kubernetes KMS v2 plugin at unix:///PATH. Further ones \
         only decrypt."),
    flag(Security, "encrypt-with", Choice(&["auto", "key-file", "kms", "none"]), "auto", Active,
        "Source of the master key: key-file, kms, auto (the KMS if set), or none to decrypt the data \
         directory."),
    flag(Recovery, "backup-to", Text, "", Active,
        "Enable continuous backup to file:///DIR, s3://BUCKET/PATH, az://CONTAINER/PATH or gs://BUCKET/PATH."),
    flag(Recovery, "backup-key-file", Text, "", Active,
        "Path to the backup encryption key. Required with --backup-to, and for every restore."),
    flag(Recovery, "backup-other-key-files", List, "", Active,
        "Comma-separated paths of further backup keys, which only decrypt. For key rotation."),
    flag(Recovery, "backup-credentials-file", Text, "", Active,
        "Path to a file of NAME=VALUE object store credentials, if they are not in the \
         environment."),
    flag(Recovery, "restore", Text, "", Active,
        "Backup state to start from if all --members are empty: latest, a revision, a time, or \
         none. Unset: they wait."),
    flag(Recovery, "restore-history", Text, "", Active,
        "ID of the history for --restore, if the backup holds several."),
    flag(Recovery, "restore-from", Text, "", Active,
        "URL of a backup that --restore reads instead of --backup-to, as in a drill. Nothing is \
         written to it."),
    flag(Recovery, "restore-file", Text, "", Active,
        "Path to a file with the values of --restore and --restore-history. Read again while the \
         member waits."),
    flag(Recovery, "join", Urls, "", Active,
        "Peer URLs of a running cluster to join automatically whenever this member's data is missing or corrupt."),
    flag(Recovery, "join-token-file", Text, "", Active,
        "Path to a shared secret that members need to join, even with a peer certificate. Permits \
         joins by itself."),
    flag(Recovery, "rebuild-source-with", Text, "", Active,
        "Executable that restores a migration's source cluster from a snapshot if it diverges after cutover."),
];
