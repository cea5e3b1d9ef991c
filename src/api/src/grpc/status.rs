//! Maps the errors of the API to gRPC statuses. Only this module and [`orrery_requests::status`] create a
//! status, and the rules stated there apply here too.

use tonic::{Code, Status, metadata::MetadataMap};

use crate::grpc::{
    consistency::ConsistencyError,
    error::{LockError, RpcError},
    validate::Invalid,
};
use orrery_requests::status::{
    KEY_NOT_FOUND, LEASE_NOT_FOUND, LEASE_TTL_TOO_LARGE, REDIRECTED, REQUEST_TOO_LARGE, STOPPED,
    TIMEOUT,
};
use orrery_watch_hub::EncodeError;

/// Returns the status of a request that exceeds a limit of the member's memory.
pub(crate) fn refused(refusal: orrery_memory::Refusal) -> Status {
    orrery_requests::Error::Memory(refusal).into()
}

/// Returns the cause of a status that [`refused`] has created.
pub(crate) fn refusal(status: &Status) -> Option<orrery_memory::Refusal> {
    std::error::Error::source(status)?.downcast_ref().copied()
}

/// Returns the status of a request whose body has not arrived in time.
pub(crate) fn unfinished() -> Status {
    RpcError::Unfinished.into()
}

/// Returns an OK status that ends a stream with `trailers`.
pub(crate) fn ok_with(trailers: MetadataMap) -> Status {
    Status::with_metadata(Code::Ok, "", trailers)
}

/// The status that ends a watch stream.
pub(crate) struct WatchStatus(pub(crate) Status);

impl From<EncodeError> for WatchStatus {
    fn from(error: EncodeError) -> WatchStatus {
        WatchStatus(from_watch(error))
    }
}

fn from_watch(error: EncodeError) -> Status {
    match error {
        EncodeError::Read(error) => orrery_requests::Error::from(error).into(),
        EncodeError::TooLarge(bytes) => response_too_large(bytes),
        // Clients resume their watches after this code.
        EncodeError::Evicted | EncodeError::Compacted => {
            Status::new(Code::Unavailable, format!("etcdserver: {error}"))
        }
    }
}

impl From<Invalid> for Status {
    fn from(invalid: Invalid) -> Status {
        let (code, text) = match invalid {
            Invalid::EmptyKey => (Code::InvalidArgument, "etcdserver: key is not provided"),
            Invalid::EmptyOperation => KEY_NOT_FOUND,
            Invalid::ValueProvided => (Code::InvalidArgument, "etcdserver: value is provided"),
            Invalid::LeaseProvided => (Code::InvalidArgument, "etcdserver: lease is provided"),
            Invalid::TooManyOperations => {
                (Code::InvalidArgument, "etcdserver: too many operations in txn request")
            }
            Invalid::DuplicateKey => {
                (Code::InvalidArgument, "etcdserver: duplicate key given in txn request")
            }
            Invalid::SortOption => (Code::InvalidArgument, "etcdserver: invalid sort option"),
            Invalid::StreamSorted => {
                (Code::Unimplemented, "RangeStream does not support custom sort orders")
            }
            Invalid::StreamFiltered => {
                (Code::Unimplemented, "RangeStream does not support revision filters")
            }
            Invalid::RequestTooLarge => REQUEST_TOO_LARGE,
            Invalid::NoLease => LEASE_NOT_FOUND,
            Invalid::LeaseTtlTooLarge => LEASE_TTL_TOO_LARGE,
            Invalid::DowngradeVersion => {
                (Code::InvalidArgument, "etcdserver: wrong downgrade target version format")
            }
            Invalid::UnknownMethod => (Code::Unknown, "etcdserver: unknown method"),
            Invalid::MemberUrls => {
                (Code::InvalidArgument, "etcdserver: given member URLs are invalid")
            }
        };
        Status::new(code, text)
    }
}

impl From<RpcError> for Status {
    fn from(error: RpcError) -> Status {
        let (code, text) = match error {
            RpcError::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
            RpcError::NotSupportedForLearner => {
                (Code::FailedPrecondition, "etcdserver: rpc not supported for learner")
            }
            RpcError::Witness => (
                Code::Unavailable,
                "etcdserver: this member is a witness, which holds no keys; ask another one",
            ),
            RpcError::Diverged => (
                Code::Unavailable,
                "etcdserver: the data of this member differs from the cluster's; ask another one",
            ),
            RpcError::Starting => (
                Code::Unavailable,
                "etcdserver: this member has not caught up with its cluster yet; ask another one",
            ),
            RpcError::SnapshotUnconfirmed => (
                Code::Unavailable,
                "etcdserver: no quorum confirms that this member has all acknowledged writes; ask \
                 another one, or use `orrery snapshot save --allow-stale`",
            ),
            RpcError::ClientApiVersion => {
                (Code::InvalidArgument, "etcdserver: invalid client api version")
            }
            // Clients reopen a watch stream after this code, and log in again to do so.
            RpcError::CredentialsRevoked => (
                Code::Unavailable,
                "etcdserver: the credentials of this stream are no longer valid; open a new one",
            ),
            RpcError::Stopped => STOPPED,
            RpcError::Redirected => REDIRECTED,
            RpcError::MessageTooLarge { size, limit } => {
                let text = format!("grpc: received message larger than max ({size} vs. {limit})");
                return Status::new(Code::ResourceExhausted, text);
            }
            RpcError::DeadlineExceeded => (Code::DeadlineExceeded, "context deadline exceeded"),
            RpcError::Unfinished => (
                Code::Unavailable,
                "etcdserver: the request has not arrived in time: the limit is 60 s, or a pause of \
                 3 s while the member is short of memory",
            ),
            RpcError::UnknownEncoding(name) => {
                let text =
                    format!("grpc: Decompressor is not installed for grpc-encoding {name:?}");
                return Status::new(Code::Unimplemented, text);
            }
            RpcError::DecompressedTooLarge { limit } => {
                let text =
                    format!("grpc: received message after decompression larger than max {limit}");
                return Status::new(Code::ResourceExhausted, text);
            }
            RpcError::Decompress(reason) => {
                let text = format!("grpc: failed to read decompressed data: {reason}");
                return Status::new(Code::Internal, text);
            }
            RpcError::UnknownMethod { service, method: None } => {
                return Status::new(Code::Unimplemented, format!("unknown service {service}"));
            }
            RpcError::UnknownMethod { service, method: Some(method) } => {
                let text = format!("unknown method {method} for service {service}");
                return Status::new(Code::Unimplemented, text);
            }
        };
        Status::new(code, text)
    }
}

/// etcd has no consistency headers, and so no equivalent errors.
impl From<ConsistencyError> for Status {
    fn from(error: ConsistencyError) -> Status {
        let code = match error {
            ConsistencyError::NotText(_)
            | ConsistencyError::BadLevel { .. }
            | ConsistencyError::BadNumber { .. }
            | ConsistencyError::BadToken { .. }
            | ConsistencyError::Conflict(_)
            | ConsistencyError::NoBound
            | ConsistencyError::StrayBound(_)
            | ConsistencyError::Exceeds { .. } => Code::InvalidArgument,
            ConsistencyError::OtherCluster | ConsistencyError::OtherEpoch => {
                Code::FailedPrecondition
            }
        };
        Status::new(code, format!("etcdserver: {error}"))
    }
}

/// etcd maps these errors to no status, so they are sent as Unknown.
impl From<LockError> for Status {
    fn from(error: LockError) -> Status {
        let text = match error {
            LockError::SessionExpired => "mutex: session is expired",
            LockError::NotLeader => "election: not leader",
            LockError::NoLeader => "election: no leader",
            LockError::LeaderMissing => "\"leader\" field must be provided",
        };
        Status::new(Code::Unknown, text)
    }
}

/// Converts an error that Lock or Election got from another service. etcd calls those through an
/// in-process client, which keeps the message but loses the code. A refusal for memory is not one of
/// etcd's errors, and keeps its code.
pub(crate) fn strip_code(status: Status) -> Status {
    if refusal(&status).is_some() {
        return status;
    }
    Status::new(Code::Unknown, status.message())
}

/// Returns the statuses that can stand for `status` after an effect, from the most similar one.
/// Without its code, etcd's Go client still reports an error of etcd as the same error.
pub(crate) fn after_effect(status: &Status) -> [Status; 3] {
    let (code, text) = match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => TIMEOUT,
        code => (code, status.message()),
    };
    let explained =
        format!("etcdserver: the request may have been applied, but then failed: {text}");
    [(code, text), (Code::Unknown, text), (Code::Unknown, &explained)]
        .map(|(code, text)| Status::with_metadata(code, text, status.metadata().clone()))
}

/// Returns the outcome that is logged for a call that was cancelled, as etcd words it.
pub(crate) fn cancelled() -> Status {
    Status::new(Code::Cancelled, "context canceled")
}

/// Formats `status` as a watch's `cancel_reason`. As in etcd, it includes the code.
pub(crate) fn cancel_reason(status: &Status) -> String {
    let code = match status.code() {
        Code::InvalidArgument => "InvalidArgument",
        Code::Unauthenticated => "Unauthenticated",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::ResourceExhausted if refusal(status).is_some() => "ResourceExhausted",
        _ => "PermissionDenied",
    };
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// Converts a request body error: a rejection by the interceptor, or a connection error.
pub fn from_body(error: axum::Error) -> Status {
    Status::from_error(error.into_inner())
}

/// Returns the error for a response that exceeds gRPC's maximum message size. Matches tonic's.
pub(crate) fn response_too_large(bytes: usize) -> Status {
    let text = format!("Cannot return body with more than 4GB of data but got {bytes} bytes");
    Status::new(Code::ResourceExhausted, text)
}

/// Returns the error for a read task that panicked. That is a bug, and the panic has been logged.
pub(crate) fn read_panicked() -> Status {
    Status::new(Code::Internal, "etcdserver: the read failed")
}

#[cfg(test)]
mod tests;
