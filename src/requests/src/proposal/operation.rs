//! Maps each write request to its command and response type.

use orrery_proto::{
    command::command,
    etcdserverpb::{
        AlarmRequest, AlarmResponse, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest,
        AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
        AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, CompactionRequest, DeleteRangeRequest,
        DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, PutRequest,
        PutResponse, TxnRequest, TxnResponse,
    },
};
use orrery_state_machine::Reply;
use orrery_types::Revision;

/// A write request that can be proposed.
pub trait Operation {
    type Reply;

    fn into_operation(self) -> command::Operation;

    /// Extracts the typed response. `revision` is the store revision after the command.
    ///
    /// Returns `None` if `reply` is the wrong variant, which indicates a bug.
    fn reply(reply: Reply, revision: Revision) -> Option<Self::Reply>;
}

macro_rules! operation {
    ($request:ty => $variant:ident => $response:ty) => {
        impl Operation for $request {
            type Reply = $response;

            fn into_operation(self) -> command::Operation {
                command::Operation::$variant(self)
            }

            fn reply(reply: Reply, _: Revision) -> Option<$response> {
                match reply {
                    Reply::$variant(response) => Some(response),
                    _ => None,
                }
            }
        }
    };
}

operation!(PutRequest => Put => PutResponse);
operation!(DeleteRangeRequest => DeleteRange => DeleteRangeResponse);
operation!(TxnRequest => Txn => TxnResponse);
operation!(AlarmRequest => Alarm => AlarmResponse);
operation!(LeaseGrantRequest => LeaseGrant => LeaseGrantResponse);

macro_rules! header_only_operations {
    ($($request:ty => $variant:ident),* $(,)?) => {$(
        /// The reply is the store revision, for the response header.
        impl Operation for $request {
            type Reply = Revision;

            fn into_operation(self) -> command::Operation {
                command::Operation::$variant(self)
            }

            fn reply(reply: Reply, revision: Revision) -> Option<Revision> {
                matches!(reply, Reply::Done).then_some(revision)
            }
        }
    )*};
}

header_only_operations!(
    LeaseRevokeRequest => LeaseRevoke,
    AuthEnableRequest => AuthEnable,
    AuthDisableRequest => AuthDisable,
    AuthUserAddRequest => UserAdd,
    AuthUserDeleteRequest => UserDelete,
    AuthUserChangePasswordRequest => UserChangePassword,
    AuthUserGrantRoleRequest => UserGrantRole,
    AuthUserRevokeRoleRequest => UserRevokeRole,
    AuthRoleAddRequest => RoleAdd,
    AuthRoleDeleteRequest => RoleDelete,
    AuthRoleGrantPermissionRequest => RoleGrantPermission,
    AuthRoleRevokePermissionRequest => RoleRevokePermission,
);

/// The reply is the store revision, for the response header.
impl Operation for CompactionRequest {
    type Reply = Revision;

    fn into_operation(self) -> command::Operation {
        command::Operation::Compact(self)
    }

    fn reply(reply: Reply, revision: Revision) -> Option<Revision> {
        matches!(reply, Reply::Compact(_)).then_some(revision)
    }
}

/// An untyped operation, for callers that only forward it.
impl Operation for command::Operation {
    type Reply = (Reply, Revision);

    fn into_operation(self) -> command::Operation {
        self
    }

    fn reply(reply: Reply, revision: Revision) -> Option<(Reply, Revision)> {
        Some((reply, revision))
    }
}
