//! Maps [`Error`] to gRPC statuses. `grpc/status.rs` maps the errors of the API itself.
//!
//! Codes and messages are part of the protocol (`tests/golden/errors.txt`). clientv3 identifies an
//! error by its message and retries by its code, so a write that may have been applied must never
//! look like one that was not.

mod auth;
mod migration;
mod region;

use std::time::Duration;

use tonic::{Code, Status};

use crate::Error;
use orrery_memory::Refusal;
use orrery_state_machine::Rejection;
use orrery_tables::{membership, mvcc};
use orrery_types::Revision;

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        let (code, text) = match error {
            Error::Rejected(rejection) => return from_rejection(&rejection),
            Error::Mvcc(error) => from_mvcc(&error),
            Error::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
            Error::LeaderChanged => (Code::Unavailable, "etcdserver: leader changed"),
            Error::Timeout => TIMEOUT,
            // Without a leader, etcd's Raft blocks the proposal until the context expires, and etcd
            // returns the plain context error.
            Error::NotProposed => (Code::DeadlineExceeded, "context deadline exceeded"),
            Error::Redirected => REDIRECTED,
            Error::TimeoutLeaderFail => (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            Error::TimeoutConnectionLost => (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to connection lost",
            ),
            // etcd has no equivalent.
            Error::UnsupportedByPeers => (
                Code::FailedPrecondition,
                "etcdserver: not all members know this kind of request; upgrade those of an older release",
            ),
            // etcd defines this as ResourceExhausted, but sends it without a code.
            Error::TooManyRequests => (Code::Unknown, "etcdserver: too many requests"),
            Error::Memory(refusal) => return from_refusal(refusal),
            Error::RequestTooLarge => REQUEST_TOO_LARGE,
            Error::TooStale(age) => return too_stale(age),
            Error::SessionNotAvailable { requested, current } => {
                return session_unavailable(requested, current);
            }
            Error::Stopped => STOPPED,
            Error::Unhealthy => (Code::Unavailable, "etcdserver: unhealthy cluster"),
            Error::NotLeader => (Code::FailedPrecondition, "etcdserver: not leader"),
            Error::BadTransferee => (Code::FailedPrecondition, "etcdserver: bad leader transferee"),
            // etcd maps this error to no status, so it is sent as Unknown.
            Error::TransferTimeout => {
                (Code::Unknown, "etcdserver: request timed out, leader transfer took too long")
            }
            Error::LearnerNotReady => (
                Code::FailedPrecondition,
                "etcdserver: can only promote a learner member which is in sync with leader",
            ),
            // etcd passes on the error of the failed system call.
            Error::NoSpaceToDefragment => (Code::Unknown, "no space left on device"),
            Error::InvalidToken => (Code::Unauthenticated, "etcdserver: invalid auth token"),
            // etcd maps these two errors to no status.
            Error::PasswordTooLong => (Code::Unknown, "bcrypt: password length exceeds 72 bytes"),
            Error::VerifyOnly => {
                (Code::Unknown, "auth: token signing attempted with verify-only key")
            }
            Error::Storage(error) => from_storage(&error),
            Error::NoSpaceToSave => {
                (Code::ResourceExhausted, "etcdserver: no room on the disk to save a snapshot")
            }
            Error::Save(error) => from_storage(&error),
            // etcd has no equivalent.
            Error::NotRecovered(reason) => {
                return Status::new(Code::FailedPrecondition, reason.to_string());
            }
            Error::Refused(reason) => return Status::new(Code::FailedPrecondition, reason),
            Error::Source(error) => return from_pair(migration::from_source(error)),
        };
        Status::new(code, text)
    }
}

/// etcd's `ErrGRPCRequestTooLarge`.
pub const REQUEST_TOO_LARGE: (Code, &str) =
    (Code::InvalidArgument, "etcdserver: request is too large");
/// clientv3 resends a write only after this message, which grpc-go once used for unsent calls.
pub const REDIRECTED: (Code, &str) = (Code::Unavailable, "there is no connection available");
/// etcd's `ErrGRPCTimeout`.
pub const TIMEOUT: (Code, &str) = (Code::Unavailable, "etcdserver: request timed out");
/// etcd's `ErrGRPCStopped`.
pub const STOPPED: (Code, &str) = (Code::Unavailable, "etcdserver: server stopped");
/// etcd's `ErrGRPCLeaseNotFound`.
pub const LEASE_NOT_FOUND: (Code, &str) = (Code::NotFound, "etcdserver: requested lease not found");
/// etcd's `ErrGRPCLeaseTTLTooLarge`.
pub const LEASE_TTL_TOO_LARGE: (Code, &str) = (Code::OutOfRange, "etcdserver: too large lease TTL");
const NO_SPACE: (Code, &str) =
    (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
/// etcd's `ErrGRPCKeyNotFound`.
pub const KEY_NOT_FOUND: (Code, &str) = (Code::InvalidArgument, "etcdserver: key not found");
const COMPACTED: (Code, &str) =
    (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted");
const FUTURE_REVISION: (Code, &str) =
    (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision");

/// Unavailable, so that the client retries on another member, which may be fresher.
fn too_stale(age: Option<Duration>) -> Status {
    let reason = match age {
        Some(age) => format!("this member's state may be {} ms old", age.as_millis()),
        None => "this member does not know how old its state is".to_owned(),
    };
    Status::new(Code::Unavailable, format!("etcdserver: bounded read not available: {reason}"))
}

/// Also counts the refusal, because each one that a client gets passes through here.
fn from_refusal(refusal: Refusal) -> Status {
    orrery_memory::ACCOUNT.count_refusal();
    let code = match refusal {
        // Clients retry after this code, and etcd's Go client does so at another member.
        Refusal::Busy => Code::Unavailable,
        Refusal::TooLarge(_) | Refusal::TooMany { .. } | Refusal::TooMuch { .. } => {
            Code::ResourceExhausted
        }
    };
    let mut status = Status::new(code, format!("etcdserver: {refusal}"));
    status.set_source(std::sync::Arc::new(refusal));
    status
}

fn from_pair((code, text): (Code, String)) -> Status {
    Status::new(code, text)
}

fn session_unavailable(requested: Revision, current: Revision) -> Status {
    let text = format!(
        "etcdserver: read session not available: revision {requested} was asked for, and this member \
         is at {current}"
    );
    Status::new(Code::Unavailable, text)
}

fn from_rejection(rejection: &Rejection) -> Status {
    let (code, text) = match rejection {
        Rejection::KeyNotFound => KEY_NOT_FOUND,
        Rejection::Compacted(_) => COMPACTED,
        Rejection::FutureRevision(_) => FUTURE_REVISION,
        Rejection::LeaseNotFound(_) => LEASE_NOT_FOUND,
        Rejection::LeaseExists(_) => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        Rejection::LeaseTtlTooLarge(_) => LEASE_TTL_TOO_LARGE,
        Rejection::Cluster(rejection) => from_cluster(rejection),
        Rejection::NoSpace => NO_SPACE,
        Rejection::Corrupt => (Code::DataLoss, "etcdserver: corrupt cluster"),
        Rejection::Auth(rejection) => auth::from_rejection(*rejection),
        Rejection::Region(rejection) => {
            return Status::new(region::code(rejection), rejection.to_string());
        }
        Rejection::QuotaExceeded { prefix, amount } => {
            return Status::resource_exhausted(format!(
                "etcdserver: the keys under {prefix} would exceed their limit of {amount}; \
                 deletions are admitted"
            ));
        }
        Rejection::OriginMissing => {
            (Code::Aborted, "etcdserver: the audit settings have changed meanwhile")
        }
        Rejection::RateLimitsChanged => {
            (Code::Aborted, "etcdserver: the budgets have changed meanwhile")
        }
        Rejection::Connection(rejection) => return from_pair(migration::from_rejection(rejection)),
        Rejection::Malformed(detail) => {
            tracing::error!(reason = detail, "malformed command passed validation");
            (Code::Internal, "etcdserver: malformed command")
        }
    };
    Status::new(code, text)
}

fn from_cluster(rejection: &membership::Rejection) -> (Code, &'static str) {
    use membership::Rejection;
    match rejection {
        Rejection::NotFound(_) => (Code::NotFound, "etcdserver: member not found"),
        Rejection::IdExists(_) => (Code::FailedPrecondition, "etcdserver: member ID already exist"),
        Rejection::PeerUrlExists => {
            (Code::FailedPrecondition, "etcdserver: Peer URLs already exists")
        }
        // etcd defines this as FailedPrecondition, but sends it without a code.
        Rejection::NotEnoughStarted => {
            (Code::Unknown, "etcdserver: re-configuration failed due to not enough started members")
        }
        Rejection::TooManyLearners => {
            (Code::FailedPrecondition, "etcdserver: too many learner members in cluster")
        }
        Rejection::NotLearner(_) => {
            (Code::FailedPrecondition, "etcdserver: can only promote a learner member")
        }
        Rejection::NotPromotable(_) => (
            Code::FailedPrecondition,
            "etcdserver: a member with --role=read never votes; start it with --role=voter to promote \
             it",
        ),
        Rejection::NoDataVoter => (
            Code::FailedPrecondition,
            "etcdserver: no other voter holds keys, only witnesses; add one that does, and wait until \
             it has started",
        ),
        // Only members' own proposals get these. etcd has no equivalents.
        Rejection::AlreadyVoter(_) => (Code::FailedPrecondition, "etcdserver: the member votes"),
        Rejection::WrongIncarnation(_) => {
            (Code::FailedPrecondition, "etcdserver: the member's data directory is another one")
        }
        // Only the leader's own proposals get these.
        Rejection::VersionChanged => {
            (Code::FailedPrecondition, "etcdserver: the cluster version has changed")
        }
        Rejection::TimingChanged => {
            (Code::FailedPrecondition, "etcdserver: the timing of elections has changed")
        }
        Rejection::FormatUnconfirmed => {
            (Code::FailedPrecondition, "etcdserver: not all members were asked for their format")
        }
        Rejection::VersionUnknown => {
            (Code::FailedPrecondition, "etcdserver: cluster version not found during downgrade")
        }
        Rejection::InvalidDowngradeTarget(_) => {
            (Code::InvalidArgument, "etcdserver: invalid downgrade target version")
        }
        Rejection::DowngradeInProgress => {
            (Code::FailedPrecondition, "etcdserver: cluster has a downgrade job in progress")
        }
        Rejection::NoDowngrade => {
            (Code::FailedPrecondition, "etcdserver: no inflight downgrade job")
        }
    }
}

fn from_mvcc(error: &mvcc::Error) -> (Code, &'static str) {
    match error {
        mvcc::Error::Compacted(_) => COMPACTED,
        mvcc::Error::FutureRevision(_) => FUTURE_REVISION,
        _ if *error == mvcc::Error::TOO_LARGE => (
            Code::ResourceExhausted,
            "etcdserver: the response does not fit into the member's memory; select fewer keys, or give the member more memory",
        ),
        mvcc::Error::Storage(error) => from_storage(error),
    }
}

/// Not retryable, since other members may have the same failure. The details are only logged.
fn from_storage(error: &dyn std::fmt::Display) -> (Code, &'static str) {
    tracing::error!(%error, "request failed with a storage error");
    (Code::Internal, "etcdserver: storage failure")
}
