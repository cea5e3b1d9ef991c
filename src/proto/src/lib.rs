//! Protobuf messages and services generated from `proto/`, plus the hand-written [`SharedEvent`].

mod audit_text;
mod backup;
mod capacity_settings;
mod codec;
mod condition;
mod coverage;
mod encryption_state;
mod etcd_error;
mod failure_cause;
mod format;
pub mod mark;
mod migration;
pub mod rate_limit;
mod read_mode_name;
mod role;
pub mod server;
mod shareable;
mod shared_event;

pub use codec::{Codec, RawCodec};
pub use etcd_error::EtcdError;
pub use format::Format;
pub use shared_event::SharedEvent;

/// The descriptors of the client API: an encoded `google.protobuf.FileDescriptorSet`.
pub const CLIENT_API: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/client_api.bin"));

#[expect(missing_docs, clippy::all, reason = "generated")]
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

#[expect(missing_docs, clippy::all, reason = "generated")]
pub mod authpb {
    tonic::include_proto!("authpb");
}

#[expect(missing_docs, clippy::all, reason = "generated")]
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

#[expect(missing_docs, reason = "generated")]
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

#[expect(missing_docs, reason = "generated")]
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// etcd's on-disk messages.
#[expect(missing_docs, reason = "generated")]
pub mod etcddisk {
    tonic::include_proto!("etcddisk");
}

/// The client of a Kubernetes KMS v2 plugin.
#[expect(missing_docs, reason = "generated")]
pub mod kms {
    tonic::include_proto!("v2");
}

/// Raft log entries, and the rest of the `orrery` protobuf package.
#[expect(missing_docs, clippy::all, reason = "generated")]
pub mod command {
    tonic::include_proto!("orrery");
}

include!(concat!(env!("OUT_DIR"), "/each_command.rs"));

/// The generated peer messages refer to these types through `super`.
use command::{
    AdminPeerReply, AdminPeerRequest, HealthReport, Mark, MemberLog, MigrationReply,
    MigrationRequest, UsageReply, UsageRequest,
};

/// Peer RPCs above the Raft layer.
#[expect(missing_docs, reason = "generated")]
pub mod peer {
    tonic::include_proto!("orrery.peer");
}

/// The region service and its messages, re-exported from the `orrery` package.
pub mod region {
    pub use super::command::{
        Account, BackupEnd, Failback, Force, Location, MemberLeft, MemberLog, Recovery,
        RegionMember, RegionsChangeResponse, RegionsConfigureRequest, RegionsFailoverRequest,
        RegionsForceRecoverRequest, RegionsForceRecoverResponse, RegionsOfflineRequest,
        RegionsOnlineRequest, RegionsSetPrioritiesRequest, RegionsShowRequest, RegionsShowResponse,
        RegionsTiming, Role, regions_client, regions_server,
    };
}

/// The migration service and its commands, re-exported from the `orrery` package.
pub mod connect {
    pub use super::command::{
        CertificateEnd, ClusterReport, ClustersConnectRequest, ClustersDeleteRequest,
        ClustersListRequest, ClustersResponse, ClustersSwitchRequest, Connection, ConnectionRemove,
        ConnectionSet, Connectivity, CopiedRow, CopyEnd, CopyPart, HotKey, KindOfKeys,
        MigrationReply, MigrationRequest, Mirror, MirroredLease, MirroredLeases, MirroredRevision,
        MirroredUsers, PushedUsers, Source, SourceMember, SourcePosition, SourceRecords,
        SourceState, Stage, StageSet, Standby, StandbyReport, clusters_client, clusters_server,
        migration_request, mirror,
    };
}

/// The rate limit service and its command, re-exported from the `orrery` package.
pub mod throughput {
    pub use super::command::{
        Budgets, BudgetsSet, Container, Database, Limit, LimitUsage, MinuteOfUsage, PrefixUsage,
        TenantUsage, ThroughputResponse, ThroughputShowRequest, UsageReply, UsageRequest,
        throughput_client, throughput_server,
    };
}

/// The admin service and the backup and rejoin messages, re-exported from the `orrery` package.
pub mod care {
    pub use super::command::{
        AdminPeerReply, AdminPeerRequest, BackupCheckpoint, BackupChunk, BackupEntry, BackupOwner,
        BackupPart, BackupStatus, CareStatusRequest, CareStatusResponse, Clock, ClockRequest,
        CommandHeader, Coverage, CoverageRequest, DigestRequest, HistoryIdentity, HistoryRequest,
        HistoryResponse, JoinReply, JoinRequest, KeyVersion, KindDigest, LeaveRequest, Mark,
        MemberCare, Mismatch, ReportRequest, ResolveRequest, SetMembersRequest, SetMembersResponse,
        StalledDependency, Stamp, admin_peer_request, care_client, care_server, history_identity,
        stalled_dependency,
    };
}

/// The diagnosis service, re-exported from the `orrery` package.
pub mod diagnosis {
    pub use super::command::{
        DiagnoseRequest, DiagnoseResponse, Exposure, FailureCause, GrowthForecast, ListedMember,
        MemberReport, PeerLink, PrefixQuotaUse, diagnose_request::Depth, diagnosis_client,
        diagnosis_server,
    };
}

/// The health messages, re-exported from the `orrery` package.
pub mod health {
    pub use super::command::{HealthReport, MemberHealthState, member_health_state::Condition};
}

/// The audit messages, re-exported from the `orrery` package.
pub mod audit {
    pub use super::command::{
        AuditPosition, AuditRecord, AuditSet, AuditStatus, BlameRequest, BlameResponse, KeyBlame,
        Origin,
    };
}

/// The messages of encryption at rest, re-exported from the `orrery` package.
pub mod encryption {
    pub use super::command::{
        DataKeyStatus, EncryptionStatus, KeyRotation, RotateKeysRequest, RotateKeysResponse,
    };
}

/// The capacity messages, re-exported from the `orrery` package.
pub mod capacity {
    pub use super::command::{
        Capacity, CapacitySet, CompactionRetention, MemberCapacity, SetCapacityRequest,
        SetCapacityResponse,
    };
}

/// The messages of the read modes, re-exported from the `orrery` package.
pub mod read_mode {
    pub use super::command::{
        ClosedTimestamp, ClosedTimestampHeader, ReadMode, ReadModeSet, ReadModeStatus,
    };
}

/// The messages about a member's recent past, re-exported from the `orrery` package.
pub mod activity {
    pub use super::command::{
        ActivityEvent, ActivityPoint, ActivityRequest, MemberActivity,
        activity_event::Kind as EventKind,
    };
}
