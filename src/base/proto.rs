//! The protocol's messages, generated from `proto/`, and the one of them that is written by hand.

mod backup;
mod codec;
mod coverage;
pub mod mark;
mod migration;
mod role;
mod shared_event;

pub use codec::Codec;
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

/// What etcd keeps in its data directory.
#[expect(missing_docs, reason = "generated")]
pub mod etcddisk {
    tonic::include_proto!("etcddisk");
}

/// The entries of the Raft log.
#[expect(missing_docs, clippy::all, reason = "generated")]
pub mod command {
    tonic::include_proto!("orrery");
}

include!(concat!(env!("OUT_DIR"), "/each_command.rs"));

/// By this path the messages of members refer to them.
use command::{
    CareAnswer, CareAsked, ClustersAnswer, ClustersAsked, MemberLog, UsageAsked, UsageReply,
};

/// What members ask of each other above Raft.
#[expect(missing_docs, reason = "generated")]
pub mod peer {
    tonic::include_proto!("orrery.peer");
}

/// The service of regions, which is in the same package as the log's entries.
pub mod region {
    pub use super::command::{
        Account, Failback, Force, Location, MemberLeft, MemberLog, Recovery, RegionMember,
        RegionsChangeResponse, RegionsConfigureRequest, RegionsFailoverRequest,
        RegionsForceRecoverRequest, RegionsForceRecoverResponse, RegionsOfflineRequest,
        RegionsOnlineRequest, RegionsSetPrioritiesRequest, RegionsShowRequest, RegionsShowResponse,
        RegionsTiming, Role, regions_client, regions_server,
    };
}

/// Connected clusters: their service and their commands, which are in the same package, too.
pub mod connect {
    pub use super::command::{
        CertificateEnd, ClusterReport, ClustersAnswer, ClustersAsked, ClustersConnectRequest,
        ClustersDeleteRequest, ClustersListRequest, ClustersResponse, ClustersSwitchRequest,
        Connection, ConnectionRemove, ConnectionSet, Connectivity, CopiedRow, CopyEnd, CopyPart,
        HotKey, KindOfKeys, Mirror, MirroredLease, MirroredLeases, MirroredRevision, MirroredUsers,
        PushedUsers, Recognised, Source, SourceMember, SourceNotes, SourcePosition, Stage,
        StageSet, Standby, StandbyReport, clusters_asked, clusters_client, clusters_server, mirror,
    };
}

/// Budgets of request units: their service and their command, which are in the same package, too.
pub mod throughput {
    pub use super::command::{
        Budgets, BudgetsSet, Container, Database, Limit, LimitUsage, MinuteOfUsage, PrefixUsage,
        TenantUsage, ThroughputResponse, ThroughputShowRequest, UsageAsked, UsageReply,
        throughput_client, throughput_server,
    };
}

/// Backups and healing: their service and their messages, which are in the same package, too.
pub mod care {
    pub use super::command::{
        BackupCheckpoint, BackupEntry, BackupOwner, BackupPart, BackupPiece, BackupStatus,
        CareAnswer, CareAsked, CareStatusRequest, CareStatusResponse, Clock, ClockAsked,
        CommandOutline, Coverage, CoverageAsked, Differs, DigestAsked, HistoryIdentity,
        HistoryRequest, HistoryResponse, JoinAnswer, JoinAsked, KeyVersion, KindSum, LeaveAsked,
        Mark, MemberCare, MomentRequest, ResolveRequest, Stamp, care_asked, care_client,
        care_server, history_identity,
    };
}
