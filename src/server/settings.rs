//! Settings that are plain values: each has one row, from which its flag, its variable, its key in
//! the configuration file and its help text follow. Code that needs one takes its member's
//! [`Settings`] and reads the field.

mod flag;
pub(crate) mod number;

use std::time::Duration;

use base::duration;
pub(crate) use flag::{Effect, Flag, Kind, Section, flag};

/// Types of plain values.
trait Plain: Default + PartialEq {
    const KIND: Kind;

    fn read(text: &str) -> Option<Self>;
}

/// Each row: the flag with `_` for `-`, its type, etcd's default, what 0 stands for if it is not 0,
/// and the help.
macro_rules! settings {
    ($($section:ident {
        $($name:ident: $type:ty = $default:literal $(or $meant:literal)?, $help:literal;)*
    })*) => {
        /// The plain settings of a member.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct Settings {
            $($(#[doc = $help] pub $name: $type,)*)*
        }

        impl Settings {
            pub(crate) const FLAGS: &[Flag] = &[$($(
                flag(
                    Section::$section,
                    {
                        const NAME: [u8; stringify!($name).len()] = dashed(stringify!($name));
                        match str::from_utf8(&NAME) {
                            Ok(name) => name,
                            Err(_) => panic!("a name in Rust is text"),
                        }
                    },
                    <$type as Plain>::KIND,
                    $default,
                    Effect::Acts,
                    $help,
                ),
            )*)*];

            /// `text` returns the value of each flag, known to be of its kind.
            pub(crate) fn read<'a>(text: impl Fn(&str) -> &'a str) -> Settings {
                let mut flags = Settings::FLAGS.iter().map(|flag| text(flag.name));
                Settings {
                    $($($name: value(flags.next(), None$(.or(Some($meant)))?),)*)*
                }
            }
        }
    };
}

settings! {
    Member {
        heartbeat_interval: u64 = "100",
            "Milliseconds between two heartbeats of a leader.";
        election_timeout: u64 = "1000",
            "Milliseconds without a leader until an election starts.";
        socket_reuse_address: bool = "false",
            "Set SO_REUSEADDR on listeners.";
        enable_grpc_gateway: bool = "true",
            "Serve the JSON gateway.";
        snapshot_count: u64 = "10000" or "10000",
            "Applied entries after which older log entries may be dropped.";
        initial_election_tick_advance: bool = "true",
            "Shorten the first election after a start.";
        memory_mlock: bool = "false",
            "Keep the process in memory that is never swapped.";
        quota_backend_bytes: i64 = "0" or "2147483648",
            "Size of the store that raises the NOSPACE alarm; 0 for 2 GiB, negative for no limit.";
        disk_reserve_bytes: i64 = "0",
            "Free bytes on the data disk that raise NOSPACE; 0 for 1/8 of it or 512 MiB, negative for none.";
        auto_disarm_nospace: bool = "false",
            "Deactivate this member's NOSPACE alarm once there is space again.";
        store_format: u64 = "2",
            "Format of the store, to which it is converted at the start; release 0.1.0 needs 1.";
        adopt_etcd_data: bool = "false",
            "Go on with what etcd has left in data-dir, as the same member of the same cluster.";
        max_txn_ops: usize = "128",
            "Most operations in one transaction.";
        max_request_bytes: usize = "1572864",
            "Largest request of a client, in bytes.";
        max_concurrent_streams: u32 = "4294967295",
            "Most streams that one client may have open.";
        grpc_keepalive_interval: Duration = "2h",
            "Time between two pings from server to client.";
        grpc_keepalive_timeout: Duration = "20s",
            "Time to wait for the answer to a ping before a connection is closed.";
        socket_reuse_port: bool = "false",
            "Set SO_REUSEPORT on listeners.";
    }
    Clustering {
        discovery_dial_timeout: Duration = "2s",
            "Discovery: time to connect.";
        discovery_request_timeout: Duration = "5s",
            "Discovery: time for a request.";
        discovery_keepalive_time: Duration = "2s",
            "Discovery: time between two pings.";
        discovery_keepalive_timeout: Duration = "6s",
            "Discovery: time to wait for the answer to a ping.";
        discovery_insecure_transport: bool = "true",
            "Discovery: connect without TLS.";
        discovery_insecure_skip_tls_verify: bool = "false",
            "Discovery: do not check the server's certificate.";
        strict_reconfig_check: bool = "true",
            "Refuse changes of membership that would cost the quorum.";
    }
    Security {
        self_signed_cert_validity: u64 = "1",
            "Years for which made certificates are valid.";
    }
    Auth {
        bcrypt_cost: u64 = "10",
            "Cost of hashing a password.";
        auth_token_ttl: u64 = "300" or "300",
            "Seconds for which a simple token is valid.";
    }
    Monitoring {
        enable_pprof: bool = "false",
            "Serve profiles under /debug/pprof/.";
    }
    Logging {
        enable_log_rotation: bool = "false",
            "Rotate the file of log-outputs.";
        warning_unary_request_duration: Duration = "300ms" or "300ms",
            "Time after which a request is logged as slow.";
    }
    Tracing {
        enable_distributed_tracing: bool = "false",
            "Send traces.";
        distributed_tracing_sampling_rate: i64 = "0",
            "Traces sent per million.";
    }
    Features {
        corrupt_check_time: Duration = "0s",
            "Time between two comparisons of the members' data; 0 for never.";
        compact_hash_check_time: Duration = "1m",
            "Time between two comparisons of the members' compaction hashes.";
        compaction_batch_limit: i64 = "1000",
            "Most revisions deleted in one batch of a compaction.";
        compaction_sleep_interval: Duration = "0s" or "10ms",
            "Pause between two batches of a compaction.";
        watch_progress_notify_interval: Duration = "10m" or "10m",
            "Time between two progress notifications of an idle watch.";
        warning_apply_duration: Duration = "100ms",
            "Time after which applying an entry is logged as slow.";
        bootstrap_defrag_threshold_megabytes: u64 = "0",
            "Megabytes to regain for which a start defragments; 0 for never.";
        max_learners: i64 = "1",
            "Most learners that the cluster may have.";
        downgrade_check_time: Duration = "5s",
            "Time between two checks whether a downgrade is complete; 0 for none.";
        snapshot_catchup_entries: u64 = "5000",
            "Log entries kept beyond the newest droppable one, for slow members.";
    }
    Care {
        backup_retention_days: u64 = "7",
            "Days back to which the backup can be restored; its newest state is always kept.";
        backup_checkpoint_bytes: u64 = "67108864",
            "Bytes of log between two checkpoints of the backup, at least.";
        backup_trial_interval: Duration = "24h" or "24h",
            "Time between two trial restores of the backup.";
        backup_metadata_service: bool = "false",
            "Ask the cloud's metadata service for the object store's credentials.";
        join_replace_after: Duration = "10m",
            "Silence after which a member gives way to one that joins in its zone; 0 for never.";
        join_replace_interval: Duration = "1m",
            "Least time between two replacements of a voter.";
        digest_interval: Duration = "1s",
            "Time between two comparisons of what has changed at the members; 0 for no comparisons.";
        scrub_interval: Duration = "24h",
            "Time between two readings of all files, and comparisons of all keys; 0 for never.";
        enable_ui: bool = "false",
            "Serve a page for people at /ui of the client URLs.";
    }
    Unsafe {
        force_new_cluster: bool = "false",
            "Make a cluster of this member alone.";
        unsafe_no_fsync: bool = "false",
            "Do not wait for the disk: a machine that crashes loses acknowledged writes.";
    }
}

/// Bytes that a message may have beyond the request limit, so that a request that is slightly too
/// large is refused with etcd's message.
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;

impl Settings {
    /// Largest message of a client that is read at all, in bytes.
    pub fn message_bytes_max(&self) -> usize {
        self.max_request_bytes + MESSAGE_OVERHEAD_BYTES
    }
}

impl Default for Settings {
    /// The defaults of etcd.
    fn default() -> Settings {
        let default = |name: &str| Settings::FLAGS.iter().find(|flag| flag.name == name);
        Settings::read(|name| default(name).map_or("", |flag| flag.default))
    }
}

/// The name of a field as a flag.
const fn dashed<const LENGTH: usize>(name: &str) -> [u8; LENGTH] {
    let (mut dashed, mut at) = ([0; LENGTH], 0);
    while at < LENGTH {
        dashed[at] = if name.as_bytes()[at] == b'_' { b'-' } else { name.as_bytes()[at] };
        at += 1;
    }
    dashed
}

/// `zero` is what 0 stands for.
fn value<T: Plain>(text: Option<&str>, zero: Option<&str>) -> T {
    let read =
        |text| T::read(text).expect("values are checked when they are set, defaults by a test");
    match (read(text.unwrap_or_default()), zero) {
        (value, Some(zero)) if value == T::default() => read(zero),
        (value, _) => value,
    }
}

impl Plain for bool {
    const KIND: Kind = Kind::Bool;

    fn read(text: &str) -> Option<bool> {
        number::bool(text)
    }
}

impl Plain for u64 {
    const KIND: Kind = Kind::Count;

    fn read(text: &str) -> Option<u64> {
        number::count(text).ok()
    }
}

impl Plain for usize {
    const KIND: Kind = Kind::Count;

    fn read(text: &str) -> Option<usize> {
        u64::read(text)?.try_into().ok()
    }
}

impl Plain for u32 {
    const KIND: Kind = Kind::Count32;

    fn read(text: &str) -> Option<u32> {
        u64::read(text)?.try_into().ok()
    }
}

impl Plain for i64 {
    const KIND: Kind = Kind::Number;

    fn read(text: &str) -> Option<i64> {
        number::number(text).ok()
    }
}

impl Plain for Duration {
    const KIND: Kind = Kind::Duration;

    fn read(text: &str) -> Option<Duration> {
        duration::parse(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_a_flag_with_etcds_default() {
        let names: Vec<&str> = Settings::FLAGS.iter().map(|flag| flag.name).collect();
        assert!(names.contains(&"watch-progress-notify-interval"), "{names:?}");
        let settings = Settings::default();
        assert_eq!(settings.max_request_bytes, 1_572_864);
        assert_eq!(settings.warning_apply_duration, Duration::from_millis(100));
        assert!(settings.strict_reconfig_check && !settings.force_new_cluster);
    }

    #[test]
    fn zero_may_stand_for_another_value() {
        let is_switch =
            |name: &str| Settings::FLAGS.iter().any(|it| it.name == name && it.kind == Kind::Bool);
        let settings = Settings::read(|name| if is_switch(name) { "false" } else { "0" });
        assert_eq!(settings.quota_backend_bytes, 2 << 30);
        assert_eq!(settings.compaction_sleep_interval, Duration::from_millis(10));
        assert_eq!(settings.downgrade_check_time, Duration::ZERO);
    }
}
