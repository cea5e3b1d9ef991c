//! Flags that etcd has removed but that deployments still pass, with their successors, and flags
//! that etcd has deprecated.

use Kind::{Any, Bool, Duration, Int, Text, Uint};
use Successor::{Flag, Gate, Nothing};
use features::Gate::{
    CompactHashCheck, InitialCorruptCheck, LeaseCheckpoint, LeaseCheckpointPersist,
    SetMemberLocalAddr, StopGRPCServiceOnDefrag, TxnModeWriteWithSharedBuffer,
};

use super::features;
use orrery_settings::{Effect, Kind, Section};

/// The replacement of a removed flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Successor {
    Nothing,
    /// The value applies to this flag.
    Flag(&'static str),
    /// The value sets this feature gate.
    Gate(features::Gate),
}

pub(crate) struct RemovedFlag {
    pub(crate) flag: orrery_settings::Flag,
    pub(crate) successor: Successor,
}

/// Flags that etcd warns about whenever they are set, with its messages.
const DEPRECATED: &[(&str, &str)] = &[
    ("max-snapshots", "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
    (
        "v2-deprecation",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is \
         enforced, ignoring user input.",
    ),
];

pub(crate) fn deprecation(name: &str) -> Option<&'static str> {
    DEPRECATED.iter().find(|(flag, _)| *flag == name).map(|(_, message)| *message)
}

pub(crate) fn find(name: &str) -> Option<&'static RemovedFlag> {
    REMOVED.iter().find(|removed| removed.flag.name == name)
}

const fn removed(name: &'static str, kind: Kind, successor: Successor) -> RemovedFlag {
    let section = Section::Unsafe;
    let effect = Effect::Removed;
    let flag = orrery_settings::Flag { name, section, kind, default: "", effect, help: "" };
    RemovedFlag { flag, successor }
}

#[rustfmt::skip] // table layout
pub(crate) const REMOVED: &[RemovedFlag] = &[
    removed("discovery-proxy", Text, Nothing),
    removed("enable-v2", Bool, Nothing),
    removed("experimental-enable-v2v3", Text, Nothing),
    removed("proxy", Text, Nothing),
    removed("proxy-failure-wait", Uint, Nothing),
    removed("proxy-refresh-interval", Uint, Nothing),
    removed("proxy-dial-timeout", Uint, Nothing),
    removed("proxy-write-timeout", Uint, Nothing),
    removed("proxy-read-timeout", Uint, Nothing),
    removed("debug", Bool, Nothing),
    removed("log-package-levels", Text, Nothing),
    removed("experimental-initial-corrupt-check", Bool, Gate(InitialCorruptCheck)),
    removed("experimental-corrupt-check-time", Duration, Flag("corrupt-check-time")),
    removed("experimental-compact-hash-check-enabled", Bool, Gate(CompactHashCheck)),
    removed("experimental-compact-hash-check-time", Duration, Flag("compact-hash-check-time")),
    removed("experimental-watch-progress-notify-interval", Duration, Flag("watch-progress-notify-interval")),
    removed("experimental-warning-apply-duration", Duration, Flag("warning-apply-duration")),
    removed("experimental-warning-unary-request-duration", Duration, Flag("warning-unary-request-duration")),
    removed("experimental-peer-skip-client-san-verification", Bool, Flag("peer-skip-client-san-verification")),
    removed("experimental-memory-mlock", Bool, Flag("memory-mlock")),
    removed("experimental-max-learners", Int, Flag("max-learners")),
    removed("experimental-snapshot-catchup-entries", Uint, Flag("snapshot-catchup-entries")),
    removed("experimental-compaction-batch-limit", Int, Flag("compaction-batch-limit")),
    removed("experimental-compaction-sleep-interval", Duration, Flag("compaction-sleep-interval")),
    removed("experimental-bootstrap-defrag-threshold-megabytes", Uint, Flag("bootstrap-defrag-threshold-megabytes")),
    removed("experimental-enable-distributed-tracing", Bool, Flag("enable-distributed-tracing")),
    removed("experimental-distributed-tracing-address", Text, Flag("distributed-tracing-address")),
    removed("experimental-distributed-tracing-service-name", Text, Flag("distributed-tracing-service-name")),
    removed("experimental-distributed-tracing-instance-id", Text, Flag("distributed-tracing-instance-id")),
    removed("experimental-distributed-tracing-sampling-rate", Int, Flag("distributed-tracing-sampling-rate")),
    removed("experimental-downgrade-check-time", Duration, Flag("downgrade-check-time")),
    removed("experimental-enable-lease-checkpoint", Bool, Gate(LeaseCheckpoint)),
    removed("experimental-enable-lease-checkpoint-persist", Bool, Gate(LeaseCheckpointPersist)),
    removed("experimental-stop-grpc-service-on-defrag", Bool, Gate(StopGRPCServiceOnDefrag)),
    removed("experimental-txn-mode-write-with-shared-buffer", Bool, Gate(TxnModeWriteWithSharedBuffer)),
    removed("experimental-set-member-localaddr", Bool, Gate(SetMemberLocalAddr)),
    removed("experimental-wait-cluster-ready-timeout", Duration, Nothing),
    removed("experimental-backend-bbolt-freelist-type", Text, Flag("backend-bbolt-freelist-type")),
    removed("cluster-active-size", Any, Nothing),
    removed("cluster-remove-delay", Any, Nothing),
    removed("cluster-sync-interval", Any, Nothing),
    removed("config", Any, Nothing),
    removed("force", Any, Nothing),
    removed("max-result-buffer", Any, Nothing),
    removed("max-retry-attempts", Any, Nothing),
    removed("peer-heartbeat-interval", Any, Nothing),
    removed("peer-election-timeout", Any, Nothing),
    removed("retry-interval", Any, Nothing),
    removed("snapshot", Any, Nothing),
    removed("v", Any, Nothing),
    removed("vv", Any, Nothing),
];
