//! Role-based access control: the replicated user and role tables, and permission checks. Password
//! hashing and token issuance live elsewhere; this module has no clock and no secrets.
//!
//! A caller is checked twice. In the API layer, a table (`grpc/method.rs`) gives each method's
//! requirement: none, any user, root, or request-dependent. The second check happens where the data
//! is accessed. A read is authorized against the view that serves it, so a lagging member's
//! permissions always match the keys it returns. A command is authorized at apply time, using the
//! user and auth revision it carries. Commands that members propose internally are not checked.

mod key_set;
mod rules;
pub mod table;

pub use rules::{Access, AuthInfo, Rules};

use orrery_proto::authpb::User;

/// Name of the superuser and of its role.
pub const ROOT: &str = "root";

/// The reason a command or read was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// Authentication can be enabled only if some user is able to disable it.
    RootUserNotFound,
    RootRoleNotGranted,
    NotEnabled,
    /// Authentication is enabled and the caller has not authenticated, or a new user has no name.
    UserEmpty,
    UserExists,
    UserNotFound,
    RoleEmpty,
    RoleExists,
    RoleNotFound,
    RoleNotGranted,
    PermissionNotGiven,
    PermissionNotGranted,
    PermissionDenied,
    /// The caller was authenticated at a different auth revision.
    OldRevision,
    /// The change would lock root out, or the permission's key range is empty.
    InvalidManagement,
    /// Unknown user or wrong password, deliberately indistinguishable.
    AuthenticationFailed,
    /// The user can only authenticate with a certificate.
    NoPasswordUser,
}

/// An applied auth change that affects tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Enabled,
    Disabled,
    TokenIssued {
        user: String,
        /// SHA-256 of the token's first part; the second is `index`.
        secret_digest: bytes::Bytes,
        index: u64,
    },
    /// All tokens of this user are invalidated.
    TokensRevoked(String),
}

/// Returns whether the user can only authenticate with a certificate.
pub fn has_no_password(user: &User) -> bool {
    user.options.as_ref().is_some_and(|options| options.no_password)
}
