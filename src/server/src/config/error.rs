//! Configuration errors. Where etcd rejects the same input, the message is etcd's verbatim.

use super::url;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    // Errors of Go's `flag` package.
    #[error("flag provided but not defined: -{0}")]
    UnknownFlag(String),
    #[error("bad flag syntax: {0}")]
    BadSyntax(String),
    #[error("flag needs an argument: -{0}")]
    NoValue(String),
    #[error("invalid boolean value {value:?} for -{flag}: {reason}")]
    BadBool { flag: &'static str, value: String, reason: String },
    #[error("invalid value {value:?} for flag -{flag}: {reason}")]
    BadFlag { flag: &'static str, value: String, reason: String },

    #[error("{0:?} is not a valid flag")]
    NotAFlag(String),
    #[error("an argument is not valid UTF-8: {0}")]
    NotUtf8(String),
    #[error("invalid value {value:?} for {variable}: {reason}")]
    BadEnvVar { variable: String, value: String, reason: String },
    #[error(
        "conflicting environment variable is shadowed by corresponding command-line flag (either \
         unset environment variable or disable flag))"
    )]
    Shadowed(String),
    #[error("--{0} or its variable differs from the value in --config-file; remove one of them")]
    DiffersFromFile(&'static str),
    #[error(
        "{0} is not a top-level key of --config-file; set `allowed-uri` or `identity` in the \
         transport security section"
    )]
    OutsideSection(&'static str),
    #[error("both {0}.orrery and {0}.etcd have a member of Orrery; choose one with --data-dir")]
    TwoDataDirs(String),

    #[error("{op} {path}: {reason}")]
    ReadFile { op: &'static str, path: String, reason: String },
    #[error("error converting YAML to JSON: yaml: {0}")]
    NotYaml(String),
    #[error("error converting YAML to JSON: {0}")]
    NotJson(String),
    #[error("{section}: unknown key {key:?}; valid keys: {known}")]
    UnknownTlsKey { section: &'static str, key: String, known: String },
    #[error("error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {0}")]
    WrongType(String),
    #[error("{reason}")]
    BadInFile { key: &'static str, reason: String },
    #[error("unexpected error setting up {key}: {reason}")]
    BadUrlsInFile { key: &'static str, reason: String },
    #[error("auth: invalid auth options")]
    BadAuthToken(&'static str),
    #[error("invalid value {value:?} for {setting}: {reason}")]
    BadValue { setting: String, value: String, reason: String },
    #[error("{reason}")]
    BadUrls { flag: &'static str, reason: url::Error },
    #[error("--initial-advertise-peer-urls {value:?} must be \"host:port\" ({reason})")]
    BadPeerUrls { value: String, reason: url::Error },
    #[error(
        "--advertise-client-urls {value:?} must be in the format \"host:port\", \
         \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" ({reason})"
    )]
    BadClientUrls { value: String, reason: url::Error },
    #[error(
        "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {0}"
    )]
    ListenerConflict(String),
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    NoAdvertiseClientUrls,
    #[error("--{0} must be >0 (set to 0ms)")]
    ZeroInterval(&'static str),
    #[error("--compact-hash-check-time must be >0 (set to 0s)")]
    ZeroHashCheckTime,
    #[error(
        "--election-timeout[{election_ms}ms] should be at least as 5 times as \
         --heartbeat-interval[{heartbeat_ms}ms]"
    )]
    ElectionTooShort { election_ms: u64, heartbeat_ms: u64 },
    #[error(
        "--election-timeout[{0}ms] is too long, and should be set less than {max}ms",
        max = super::flags::ELECTION_MS_MAX
    )]
    ElectionTooLong(u64),
    #[error("invalid value {value:?} for --{flag}: {reason}")]
    BadConsistency { flag: &'static str, value: String, reason: String },
    #[error("--{flag} {value} is out of range: {reason}")]
    OutOfRange { flag: &'static str, value: String, reason: &'static str },
    #[error(
        "--backup-to needs --backup-key-file; generate a key with `openssl rand -hex 32` and keep a copy elsewhere"
    )]
    NoBackupKey,
    #[error("--join and --force-new-cluster are mutually exclusive")]
    JoinForced,
    #[error("--{flag}: {reason}")]
    Members { flag: &'static str, reason: String },
    #[error("undefined auto-compaction-mode")]
    NoCompactionMode,
    #[error("unknown auto-compaction-mode {0:?}")]
    UnknownCompactionMode(String),
    #[error("error parsing CompactionRetention: {0}")]
    BadRetention(String),
    /// A negative `--max-learners`, which etcd reports as too many learners.
    #[error("membership: too many learner members in cluster")]
    NegativeLearners,

    #[error("--zone={0} requires --region")]
    ZoneWithoutRegion(String),
    #[error(
        "--role=read: initial members must vote; add this member with `etcdctl member add \
         --learner` and start it with --initial-cluster-state=existing"
    )]
    ReaderBootstrap,
    #[error("--role=witness: a witness holds no keys, and --initial-cluster has no other member")]
    WitnessAlone,
    #[error("--force-new-cluster with --role=witness: a witness holds no keys to recover")]
    WitnessForced,
    #[error(
        "--force-new-cluster with --role=read: the only member of a cluster must vote; omit --role"
    )]
    ReaderForced,
    #[error("unexpected clusterState {0:?}")]
    UnknownClusterState(String),
    #[error("error setting up initial cluster: {0}")]
    BadCluster(url::Error),
    #[error("couldn't find local name {name:?} in the initial cluster configuration")]
    NameNotInCluster { name: String, cluster: String },
    #[error(
        "--initial-cluster has {missing} but missing from --initial-advertise-peer-urls={set} \
         ({diff})"
    )]
    NotAdvertised { missing: String, set: String, diff: String },
    #[error("--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={set}")]
    NotInCluster { missing: String, set: String },
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(String),
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
         \"discovery-endpoints\" or \"discovery-srv\""
    )]
    ConflictingBootstrap,
    #[error("both --discovery-token and --discovery-endpoints must be set")]
    IncompleteDiscovery,
    #[error("discovery URL should not be set when joining existing initial cluster")]
    DiscoveryWhenJoining,
    #[error("--discovery-endpoints must not contain empty endpoints")]
    EmptyDiscoveryEndpoint,
    #[error("v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"")]
    FallbackToProxy,

    #[error(
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
    )]
    NoMetricsCertificate,
    #[error("TLS key/cert ({flags}) must be provided for {kind} {url} with HTTPS scheme")]
    NoCertificate { kind: &'static str, url: String, flags: String },
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    PartialKeyPair { cert_flag: &'static str, key_flag: &'static str, cert: String, key: String },
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: \
         {cert}]"
    )]
    PartialClientKeyPair {
        cert_flag: &'static str,
        key_flag: &'static str,
        cert: String,
        key: String,
    },
    #[error(
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns={names}, hostnames={hosts})"
    )]
    AllowListConflict { names: String, hosts: String },
    #[error("--{flag} {value:?}: {reason}")]
    InvalidUri { flag: &'static str, value: String, reason: &'static str },
    #[error("--{0} and --{1} are mutually exclusive")]
    UriListConflict(&'static str, &'static str),
    #[error("--{flag} has no effect without an https URL in --{listen}, a certificate and --{ca}")]
    UriWithoutCa { flag: &'static str, listen: &'static str, ca: &'static str },
    #[error("--audit-log-stdout needs --audit-log-dir, where the member keeps its position")]
    NoAuditDir,
    #[error("{0}")]
    Encryption(String),
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    NoValidity,
    #[error("unexpected TLS version {0:?} (must be one of: TLS1.2, TLS1.3)")]
    UnknownTlsVersion(String),
    #[error("min version ({min}) is greater than max version ({max})")]
    TlsVersions { min: String, max: String },
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    SuitesWithoutTls12,
    #[error("unexpected TLS cipher suite {0:?}")]
    UnknownSuite(String),

    #[error(
        "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint"
    )]
    CheckpointPersist,
    #[error("distributed tracing configurition is not valid: ({0})")]
    Tracing(&'static str),

    #[error("--logger=capnslog is removed in v3.5")]
    Capnslog,
    #[error("unknown logger option {0:?}")]
    UnknownLogger(String),
    #[error("unrecognized level: {0:?}")]
    UnknownLevel(String),
    #[error("unknown log format: {0}, supported values json, console")]
    UnknownLogFormat(String),
    #[error("multi logoutput for \"default\" is not supported yet")]
    DefaultAndOthers,
    #[error(
        "running with systemd/journal but other '--log-outputs' values ({0}) are configured with \
         'default'; override 'default' value with something else"
    )]
    JournalAndOthers(String),
    #[error("--log-outputs requires a single file path when --log-rotate-config-json is defined")]
    RotationWithoutOneFile,
    #[error("improperly formatted log rotation config: {0}")]
    RotationNotJson(String),
    #[error("invalid log rotation config: json: cannot unmarshal {0}")]
    RotationType(String),
}

impl Error {
    /// Returns whether this is an error of Go's `flag` package, for which etcd prints the usage and
    /// exits with status 2.
    pub fn is_usage(&self) -> bool {
        matches!(
            self,
            Error::UnknownFlag(_)
                | Error::BadSyntax(_)
                | Error::NoValue(_)
                | Error::BadBool { .. }
                | Error::BadFlag { .. }
        )
    }

    /// Returns the offending setting, if etcd's message does not name it.
    pub fn setting(&self) -> Option<String> {
        Some(match self {
            Error::Shadowed(variable) => variable.clone(),
            Error::BadUrls { flag, .. } => format!("--{flag}"),
            Error::BadInFile { key, .. } => (*key).to_owned(),
            Error::NameNotInCluster { cluster, .. } => format!("--initial-cluster={cluster}"),
            Error::BadAuthToken(reason) => format!("--auth-token: {reason}"),
            Error::PartialKeyPair { cert_flag, key_flag, .. }
            | Error::PartialClientKeyPair { cert_flag, key_flag, .. } => {
                format!("--{cert_flag}, --{key_flag}")
            }
            _ => return None,
        })
    }
}
