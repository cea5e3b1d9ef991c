//! Numeric, boolean and duration settings. One row per setting defines its flag, environment
//! variable, config file key and help text. Other code reads the fields of its member's
//! [`Settings`].

mod flag;
pub mod number;

use std::time::Duration;

pub use flag::{Effect, Flag, Kind, Section, flag};
use orrery_input::duration;

/// A type that a setting can have.
trait Scalar: Default + PartialEq {
    const KIND: Kind;

    fn read(text: &str) -> Option<Self>;
}

/// Generates [`Settings`] and its flags. A row is `name: type = "default" [or "meaning of 0"],
/// "help";`. The flag is the name with `-` for `_`, and the default is etcd's where etcd has the
/// flag.
macro_rules! settings {
    ($($section:ident {
        $($name:ident: $type:ty = $default:literal $(or $zero:literal)?, $help:literal;)*
    })*) => {
        /// The numeric, boolean and duration settings of a member.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct Settings {
            $($(#[doc = $help] pub $name: $type,)*)*
        }

        impl Settings {
            pub const FLAGS: &[Flag] = &[$($(
                flag(
                    Section::$section,
                    {
                        const NAME: [u8; stringify!($name).len()] = dashed(stringify!($name));
                        match str::from_utf8(&NAME) {
                            Ok(name) => name,
                            Err(_) => panic!("identifiers are UTF-8"),
                        }
                    },
                    <$type as Scalar>::KIND,
                    $default,
                    Effect::Active,
                    $help,
                ),
            )*)*];

            /// Builds the settings. `text` must return a validated value for each flag.
            pub fn read<'a>(text: impl Fn(&str) -> &'a str) -> Settings {
                let mut flags = Settings::FLAGS.iter().map(|flag| text(flag.name));
                Settings {
                    $($($name: value(flags.next(), None$(.or(Some($zero)))?),)*)*
                }
            }
        }
    };
}

settings! {
    Member {
        heartbeat_interval: u64 = "100",
            "Interval between leader heartbeats, in milliseconds. Overrides --timing.";
        election_timeout: u64 = "1000",
            "Time without a leader before an election starts, in milliseconds. Overrides --timing.";
        socket_reuse_address: bool = "false",
            "Set SO_REUSEADDR on listeners. Orrery always sets it, whatever this flag says.";
        enable_grpc_gateway: bool = "true",
            "Enable the gRPC gateway, which serves the v3 API as JSON over HTTP.";
        snapshot_count: u64 = "10000" or "10000",
            "Number of applied entries after which the Raft log may be truncated.";
        initial_election_tick_advance: bool = "true",
            "Shorten the first election timeout after startup, to elect a leader sooner.";
        memory_mlock: bool = "false",
            "Lock the process's memory to prevent swapping.";
        quota_backend_bytes: i64 = "0" or "2147483648",
            "Store size in bytes that raises the NOSPACE alarm. 0 means 2 GiB; a negative value \
             disables the quota.";
        memory_budget_bytes: u64 = "0",
            "Memory for caches and write buffers, 32 MiB or more. 0 derives it from the store size \
             and cgroup limit.";
        disk_reserve_bytes: i64 = "0",
            "Raise NOSPACE below this many free disk bytes. 0 means 1/8 of the disk, up to 512 MiB; negative disables it.";
        auto_disarm_nospace: bool = "false",
            "Disarm this member's NOSPACE alarm automatically once space is available.";
        adopt_etcd_data: bool = "false",
            "Take over an etcd data directory at --data-dir in place, keeping its member and \
             cluster IDs.";
        client_redirection: bool = "true",
            "While this member is degraded, make Go clients retry their calls and streams on \
             another endpoint.";
        max_txn_ops: usize = "128",
            "Maximum number of operations in a transaction.";
        max_request_bytes: usize = "1572864",
            "Maximum size of a client request, in bytes.";
        max_concurrent_streams: u32 = "4294967295",
            "Maximum number of concurrent streams per client connection.";
        grpc_keepalive_interval: Duration = "2h",
            "Interval between server-to-client keepalive pings.";
        grpc_keepalive_timeout: Duration = "20s",
            "Time to wait for a keepalive response before closing the connection.";
        socket_reuse_port: bool = "false",
            "Set SO_REUSEPORT on listeners.";
    }
    Clustering {
        discovery_dial_timeout: Duration = "2s",
            "v3 discovery: dial timeout.";
        discovery_request_timeout: Duration = "5s",
            "v3 discovery: request timeout.";
        discovery_keepalive_time: Duration = "2s",
            "v3 discovery: interval between keepalive pings.";
        discovery_keepalive_timeout: Duration = "6s",
            "v3 discovery: time to wait for a keepalive response.";
        discovery_insecure_transport: bool = "true",
            "v3 discovery: use plaintext for endpoints without a scheme, unless TLS files are set.";
        discovery_insecure_skip_tls_verify: bool = "false",
            "v3 discovery: skip verification of the server certificate (insecure).";
        strict_reconfig_check: bool = "true",
            "Reject membership changes that would cause quorum loss.";
        clock_error_bound: Duration = "0s",
            "Largest error of this machine's clock, for the read mode commit-wait. 0 takes it from \
             chronyd.";
    }
    Security {
        self_signed_cert_validity: u64 = "1",
            "Validity of --auto-tls and --peer-auto-tls certificates, in years.";
        close_on_cert_expiry: bool = "false",
            "Close a client or peer connection when the certificate of its other side expires.";
        audit_log_bytes: u64 = "1073741824",
            "Size of each stream in --audit-log-dir beyond which its oldest files are deleted. 0 keeps all.";
        audit_log_stdout: bool = "false",
            "Also print the lines of --audit-log-dir to standard output.";
    }
    Auth {
        bcrypt_cost: u64 = "10",
            "bcrypt cost for hashing passwords, from 4 to 31.";
        auth_token_ttl: u64 = "300" or "300",
            "Lifetime of a simple auth token, in seconds.";
    }
    Monitoring {
        enable_pprof: bool = "false",
            "Serve profiling data at /debug/pprof/ on the client URLs.";
    }
    Logging {
        enable_log_rotation: bool = "false",
            "Rotate the log file. --log-outputs must contain exactly one file path.";
        warning_unary_request_duration: Duration = "300ms" or "300ms",
            "Log a warning for unary requests that take longer than this.";
    }
    Tracing {
        enable_distributed_tracing: bool = "false",
            "Export OpenTelemetry traces to --distributed-tracing-address.";
        distributed_tracing_sampling_rate: i64 = "0",
            "Number of traces to sample per million, from 0 to 1000000.";
    }
    Features {
        corrupt_check_time: Duration = "0s",
            "Interval between corruption checks that compare the members' hashes. 0 disables them.";
        compact_hash_check_time: Duration = "1m",
            "Interval between comparisons of the members' compaction hashes. Needs the \
             CompactHashCheck gate.";
        compaction_batch_limit: i64 = "1000",
            "Maximum number of revisions deleted per compaction batch.";
        compaction_sleep_interval: Duration = "0s" or "10ms",
            "Least time that a compaction takes for each batch of revisions. 0 means 10ms.";
        watch_progress_notify_interval: Duration = "10m" or "10m",
            "Interval between progress notifications on idle watches.";
        warning_apply_duration: Duration = "100ms",
            "Log a warning if applying an entry takes longer than this.";
        bootstrap_defrag_threshold_megabytes: u64 = "0",
            "Defragment at startup if that frees at least this many MiB. 0 disables it.";
        max_learners: i64 = "1",
            "Maximum number of learners in the cluster, not counting --role=read members.";
        downgrade_check_time: Duration = "5s",
            "Interval between checks for downgrade completion. 0 disables them.";
        snapshot_catchup_entries: u64 = "5000",
            "Number of entries kept when the Raft log is truncated, so that slow followers can \
             catch up.";
    }
    Recovery {
        backup_retention_days: u64 = "7",
            "Point-in-time restore window of the backup, in days. The latest state is always kept.";
        backup_checkpoint_bytes: u64 = "67108864",
            "Minimum bytes of Raft log between full checkpoints in the backup.";
        backup_trial_interval: Duration = "24h" or "24h",
            "Interval between the leader's automatic restore tests (trials) of the backup.";
        backup_metadata_service: bool = "false",
            "Fetch object store credentials from the cloud instance metadata service.";
        join_replace_after: Duration = "10m",
            "How long a member must be unreachable before a joining member in its zone replaces \
             it. 0 disables this.";
        join_replace_interval: Duration = "1m",
            "Minimum interval between automatic replacements of voting members.";
        digest_interval: Duration = "1s",
            "Interval between corruption checks that compare digests of the members' recent \
             changes. 0 disables them.";
        scrub_interval: Duration = "24h",
            "Interval between scrubs, which check all files for corruption and compare all keys. \
             0 disables them.";
        enable_ui: bool = "false",
            "Serve the read-only web UI at /ui on the client URLs.";
    }
    Unsafe {
        force_new_cluster: bool = "false",
            "Force a new single-member cluster from this member's data, removing all other \
             members.";
        unsafe_disk_faults: bool = "false",
            "Let `orrery chaos` delay or block fsyncs through a file in the data directory.";
        unsafe_no_fsync: bool = "false",
            "Disable fsync. A machine crash or power failure can lose acknowledged writes.";
    }
}

/// Allowance on top of `--max-request-bytes`, so that a slightly oversized request is decoded and
/// rejected with etcd's error.
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;

impl Settings {
    /// Returns the maximum size of a client message that the server will read.
    pub fn message_bytes_max(&self) -> usize {
        self.max_request_bytes + MESSAGE_OVERHEAD_BYTES
    }
}

impl Default for Settings {
    /// Returns the flag defaults.
    fn default() -> Settings {
        let default = |name: &str| Settings::FLAGS.iter().find(|flag| flag.name == name);
        Settings::read(|name| default(name).map_or("", |flag| flag.default))
    }
}

/// Converts a field name to a flag name.
const fn dashed<const LENGTH: usize>(name: &str) -> [u8; LENGTH] {
    let (mut dashed, mut i) = ([0; LENGTH], 0);
    while i < LENGTH {
        dashed[i] = if name.as_bytes()[i] == b'_' { b'-' } else { name.as_bytes()[i] };
        i += 1;
    }
    dashed
}

/// Parses a value, substituting `zero` if the result is 0.
fn value<T: Scalar>(text: Option<&str>, zero: Option<&str>) -> T {
    let read =
        |text| T::read(text).expect("values are checked when they are set, defaults by a test");
    match (read(text.unwrap_or_default()), zero) {
        (value, Some(zero)) if value == T::default() => read(zero),
        (value, _) => value,
    }
}

impl Scalar for bool {
    const KIND: Kind = Kind::Bool;

    fn read(text: &str) -> Option<bool> {
        number::bool(text)
    }
}

impl Scalar for u64 {
    const KIND: Kind = Kind::Uint;

    fn read(text: &str) -> Option<u64> {
        number::uint(text).ok()
    }
}

impl Scalar for usize {
    const KIND: Kind = Kind::Uint;

    fn read(text: &str) -> Option<usize> {
        u64::read(text)?.try_into().ok()
    }
}

impl Scalar for u32 {
    const KIND: Kind = Kind::Uint32;

    fn read(text: &str) -> Option<u32> {
        u64::read(text)?.try_into().ok()
    }
}

impl Scalar for i64 {
    const KIND: Kind = Kind::Int;

    fn read(text: &str) -> Option<i64> {
        number::int(text).ok()
    }
}

impl Scalar for Duration {
    const KIND: Kind = Kind::Duration;

    fn read(text: &str) -> Option<Duration> {
        duration::parse(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_define_flags_with_etcd_defaults() {
        let names: Vec<&str> = Settings::FLAGS.iter().map(|flag| flag.name).collect();
        assert!(names.contains(&"watch-progress-notify-interval"), "{names:?}");
        let settings = Settings::default();
        assert_eq!(settings.max_request_bytes, 1_572_864);
        assert_eq!(settings.warning_apply_duration, Duration::from_millis(100));
        assert!(settings.strict_reconfig_check && !settings.force_new_cluster);
    }

    #[test]
    fn zero_selects_fallback_value() {
        let is_bool = |name: &str| {
            Settings::FLAGS.iter().any(|flag| flag.name == name && flag.kind == Kind::Bool)
        };
        let settings = Settings::read(|name| if is_bool(name) { "false" } else { "0" });
        assert_eq!(settings.quota_backend_bytes, 2 << 30);
        assert_eq!(settings.compaction_sleep_interval, Duration::from_millis(10));
        assert_eq!(settings.downgrade_check_time, Duration::ZERO);
    }
}
