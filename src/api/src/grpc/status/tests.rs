//! Golden test of status codes and messages.

use std::time::Duration;

use super::*;
use orrery_requests::Consistency;
use orrery_state_machine::Rejection;
use orrery_tables::{membership, mvcc};
use orrery_types::{LeaseId, MemberId, Revision, Version};

/// The expected statuses, one `code: message` per line.
const GOLDEN: &str = include_str!("../../../../../tests/golden/errors.txt");

#[test]
fn statuses_match_golden_file() {
    let statuses = [
        node_errors(),
        rejections(),
        membership_errors(),
        auth_errors(),
        validation_errors(),
        rpc_errors(),
        consistency_errors(),
        lock_errors(),
    ];
    let lines: Vec<String> = statuses
        .into_iter()
        .flatten()
        .map(|status| format!("{:?}: {}", status.code(), status.message()))
        .collect();
    let golden: Vec<&str> = GOLDEN.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(lines, golden, "\n{}", lines.join("\n"));
}

fn node_errors() -> Vec<Status> {
    use orrery_requests::Error;
    let revision = Revision::EMPTY_STORE;
    let storage = || orrery_storage::Error::Engine("IO error: /secret/path".to_owned());
    [
        Error::Mvcc(mvcc::Error::Compacted(revision)),
        Error::Mvcc(mvcc::Error::FutureRevision(revision)),
        Error::Mvcc(mvcc::Error::Storage(storage())),
        Error::NoLeader,
        Error::LeaderChanged,
        Error::Timeout,
        Error::NotProposed,
        Error::TimeoutLeaderFail,
        Error::TimeoutConnectionLost,
        Error::TooManyRequests,
        Error::RequestTooLarge,
        Error::TooStale(None),
        Error::TooStale(Some(Duration::from_millis(5200))),
        Error::SessionNotAvailable { requested: revision.next(), current: revision },
        Error::Stopped,
        Error::Unhealthy,
        Error::NotLeader,
        Error::BadTransferee,
        Error::TransferTimeout,
        Error::LearnerNotReady,
        Error::NoSpaceToDefragment,
        Error::InvalidToken,
        Error::PasswordTooLong,
        Error::VerifyOnly,
        Error::Storage(storage()),
    ]
    .map(Status::from)
    .to_vec()
}

fn consistency_errors() -> Vec<Status> {
    let value = || "x".to_owned();
    [
        ConsistencyError::NotText("x-consistency"),
        ConsistencyError::BadLevel { header: "x-consistency", value: value() },
        ConsistencyError::BadNumber { header: "x-max-staleness-ms", value: value() },
        ConsistencyError::BadToken { header: "x-min-revision", value: value() },
        ConsistencyError::Conflict("x-consistency"),
        ConsistencyError::NoBound,
        ConsistencyError::StrayBound("prefix"),
        ConsistencyError::Exceeds { requested: Consistency::Strong, default: Consistency::Session },
        ConsistencyError::OtherCluster,
        ConsistencyError::OtherEpoch,
    ]
    .map(Status::from)
    .to_vec()
}

fn rejections() -> Vec<Status> {
    let lease = LeaseId::from_wire(7).unwrap();
    let revision = Revision::EMPTY_STORE;
    [
        Rejection::KeyNotFound,
        Rejection::Compacted(revision),
        Rejection::FutureRevision(revision),
        Rejection::LeaseNotFound(lease),
        Rejection::LeaseExists(lease),
        Rejection::LeaseTtlTooLarge(9_000_000_001),
        Rejection::NoSpace,
        Rejection::Corrupt,
        Rejection::Malformed("no operation"),
    ]
    .map(|rejection| Status::from(orrery_requests::Error::Rejected(rejection)))
    .to_vec()
}

fn membership_errors() -> Vec<Status> {
    use membership::Rejection as Reason;
    [
        Reason::NotFound(MemberId(1)),
        Reason::IdExists(MemberId(1)),
        Reason::PeerUrlExists,
        Reason::NotEnoughStarted,
        Reason::TooManyLearners,
        Reason::NotLearner(MemberId(1)),
        Reason::NotPromotable(MemberId(1)),
        Reason::NoDataVoter,
        Reason::VersionUnknown,
        Reason::InvalidDowngradeTarget(Version::OLDEST),
        Reason::DowngradeInProgress,
        Reason::NoDowngrade,
    ]
    .map(|err| Status::from(orrery_requests::Error::Rejected(Rejection::Cluster(err))))
    .to_vec()
}

fn auth_errors() -> Vec<Status> {
    use orrery_tables::auth::Rejection as Reason;
    [
        Reason::RootUserNotFound,
        Reason::RootRoleNotGranted,
        Reason::NotEnabled,
        Reason::UserEmpty,
        Reason::UserExists,
        Reason::UserNotFound,
        Reason::RoleEmpty,
        Reason::RoleExists,
        Reason::RoleNotFound,
        Reason::RoleNotGranted,
        Reason::PermissionNotGiven,
        Reason::PermissionNotGranted,
        Reason::PermissionDenied,
        Reason::OldRevision,
        Reason::InvalidManagement,
        Reason::AuthenticationFailed,
        Reason::NoPasswordUser,
    ]
    .map(|err| Status::from(orrery_requests::Error::Rejected(Rejection::Auth(err))))
    .to_vec()
}

#[test]
fn watch_cancel_reason_includes_code() {
    let denied = orrery_tables::auth::Rejection::PermissionDenied;
    let status = Status::from(orrery_requests::Error::Rejected(Rejection::Auth(denied)));
    let expected = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(cancel_reason(&status), expected);
}

fn validation_errors() -> Vec<Status> {
    [
        Invalid::EmptyKey,
        Invalid::EmptyOperation,
        Invalid::ValueProvided,
        Invalid::LeaseProvided,
        Invalid::TooManyOperations,
        Invalid::DuplicateKey,
        Invalid::SortOption,
        Invalid::StreamSorted,
        Invalid::StreamFiltered,
        Invalid::RequestTooLarge,
        Invalid::NoLease,
        Invalid::LeaseTtlTooLarge,
        Invalid::MemberUrls,
        Invalid::DowngradeVersion,
        Invalid::UnknownMethod,
    ]
    .map(Status::from)
    .to_vec()
}

fn rpc_errors() -> Vec<Status> {
    let unknown = |method: Option<&str>| RpcError::UnknownMethod {
        service: "etcdserverpb.KV".to_owned(),
        method: method.map(str::to_owned),
    };
    [
        RpcError::NoLeader,
        RpcError::NotSupportedForLearner,
        RpcError::Witness,
        RpcError::ClientApiVersion,
        RpcError::Stopped,
        RpcError::MessageTooLarge { size: 104_857_600, limit: 2_097_152 },
        unknown(None),
        unknown(Some("Get")),
    ]
    .map(Status::from)
    .to_vec()
}

fn lock_errors() -> Vec<Status> {
    let mut statuses = [
        LockError::SessionExpired,
        LockError::NotLeader,
        LockError::NoLeader,
        LockError::LeaderMissing,
    ]
    .map(Status::from)
    .to_vec();
    statuses.push(strip_code(Invalid::NoLease.into()));
    statuses
}
