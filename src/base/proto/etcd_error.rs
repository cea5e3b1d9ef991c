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
}

/// The part of each message that all versions have in common. The first match counts.
const MESSAGES: &[(&str, EtcdError)] = &[
    // First, because it quotes a prefix, which may contain any of the others.
    ("exceed their limit", EtcdError::QuotaExceeded),
    ("authentication failed", EtcdError::AuthFailed),
    ("authentication is not enabled", EtcdError::AuthNotEnabled),
    ("revision of auth store is old", EtcdError::AuthOldRevision),
    ("has been compacted", EtcdError::Compacted),
    ("future revision", EtcdError::FutureRevision),
    ("invalid auth token", EtcdError::InvalidAuthToken),
    ("lease already exists", EtcdError::LeaseExists),
    ("lease not found", EtcdError::LeaseNotFound),
    ("permission denied", EtcdError::PermissionDenied),
    ("too many operations", EtcdError::TooManyOperations),
    ("too many requests", EtcdError::TooManyRequests),
    ("user name is empty", EtcdError::UserEmpty),
    ("user name already exists", EtcdError::UserExists),
    ("user name not found", EtcdError::UserNotFound),
    ("too large", EtcdError::TooLarge),
    ("larger than max", EtcdError::TooLarge),
];

impl EtcdError {
    /// Decodes a server's message, or returns `None` for another error.
    pub fn parse(message: &str) -> Option<EtcdError> {
        MESSAGES.iter().find(|(text, _)| message.contains(text)).map(|(_, error)| *error)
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
            ("etcdserver: this cluster keeps the keys that begin with /large/", None),
        ] {
            assert_eq!(EtcdError::parse(message), expected, "{message}");
        }
    }
}
