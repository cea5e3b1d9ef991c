//! The errors of etcd's API on which a client acts.
//!
//! The protocol identifies an error only by its message, since many share one gRPC code. This
//! module decodes the messages, so that other code matches on variants.

/// An error that etcd or Orrery returned. Most are named as in clientv3's `rpctypes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdError {
    AuthFailed,
    AuthNotEnabled,
    AuthOldRevision,
    Compacted,
    FutureRevision,
    InvalidAuthToken,
    LeaseExists,
    LeaseNotFound,
    PermissionDenied,
    TooManyOperations,
    TooManyRequests,
    UserEmpty,
    UserExists,
    UserNotFound,
    /// Orrery's quota of a key prefix.
    QuotaExceeded,
    /// A request or response exceeds a limit of the server or of gRPC.
    TooLarge,
    /// A request or response exceeds what one call may take of an Orrery member's memory.
    TooLargeForMemory,
}

/// The Go packages with whose names a message may start. They differ between versions.
const PACKAGES: [&str; 4] = ["etcdserver: ", "auth: ", "mvcc: ", "grpc: "];

/// How each message starts after its packages. The rest may quote a key or a name.
const MESSAGES: &[(&str, EtcdError)] = &[
    ("the keys under ", EtcdError::QuotaExceeded),
    ("authentication failed", EtcdError::AuthFailed),
    ("authentication is not enabled", EtcdError::AuthNotEnabled),
    ("revision of auth store is old", EtcdError::AuthOldRevision),
    ("required revision has been compacted", EtcdError::Compacted),
    ("required revision is a future revision", EtcdError::FutureRevision),
    ("invalid auth token", EtcdError::InvalidAuthToken),
    ("lease already exists", EtcdError::LeaseExists),
    ("requested lease not found", EtcdError::LeaseNotFound),
    ("lease not found", EtcdError::LeaseNotFound),
    ("permission denied", EtcdError::PermissionDenied),
    ("too many operations", EtcdError::TooManyOperations),
    ("too many requests", EtcdError::TooManyRequests),
    ("user name is empty", EtcdError::UserEmpty),
    ("user name already exists", EtcdError::UserExists),
    ("user name not found", EtcdError::UserNotFound),
    ("request is too large", EtcdError::TooLarge),
    ("received message larger than max", EtcdError::TooLarge),
    ("received message after decompression larger than max", EtcdError::TooLarge),
    ("trying to send message larger than max", EtcdError::TooLarge),
    ("the request or its response does not fit", EtcdError::TooLargeForMemory),
    // tonic's limits.
    ("Error, decoded message length too large", EtcdError::TooLarge),
    ("Error, encoded message length too large", EtcdError::TooLarge),
];

impl EtcdError {
    /// Decodes a server's message, or returns `None` for another error.
    pub fn parse(message: &str) -> Option<EtcdError> {
        // A watch's cancel reason, and an error that a proxy passes on, quote a whole status.
        let quoted =
            message.strip_prefix("rpc error: ").and_then(|rest| rest.split_once(" desc = "));
        let mut message = quoted.map_or(message, |(_, description)| description);
        for package in PACKAGES {
            message = message.strip_prefix(package).unwrap_or(message);
        }
        MESSAGES.iter().find(|(text, _)| message.starts_with(text)).map(|(_, error)| *error)
    }

    /// Decodes the message of `status`.
    pub fn of(status: &tonic::Status) -> Option<EtcdError> {
        EtcdError::parse(status.message())
    }

    /// Returns whether the request had no effect, and may succeed with a new token.
    pub fn needs_login(self) -> bool {
        matches!(self, Self::InvalidAuthToken | Self::UserEmpty | Self::AuthOldRevision)
    }

    /// Returns whether the caller's credentials or permissions are insufficient.
    pub fn is_denial(self) -> bool {
        matches!(
            self,
            Self::PermissionDenied | Self::AuthFailed | Self::UserEmpty | Self::UserNotFound
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_messages_of_all_versions() {
        let quota = "etcdserver: the keys under /too large would exceed their limit of 2 keys";
        for (message, expected) in [
            ("etcdserver: permission denied", Some(EtcdError::PermissionDenied)),
            ("auth: permission denied", Some(EtcdError::PermissionDenied)),
            ("grpc: received message larger than max (9 vs. 8)", Some(EtcdError::TooLarge)),
            (quota, Some(EtcdError::QuotaExceeded)),
            ("etcdserver: mvcc: required revision has been compacted", Some(EtcdError::Compacted)),
            (
                "rpc error: code = Unknown desc = auth: invalid auth token",
                Some(EtcdError::InvalidAuthToken),
            ),
            ("etcdserver: too large lease TTL", None),
            ("etcdserver: this cluster keeps the keys that begin with /large/", None),
            ("etcdserver: this cluster keeps the keys that begin with permission denied", None),
        ] {
            assert_eq!(EtcdError::parse(message), expected, "{message}");
        }
    }
}
