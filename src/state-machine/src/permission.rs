//! Authorization of requests against the auth rules and leases of one consistent state: the state a
//! command is applied to, or the view that serves a read.

use bytes::Bytes;

use super::{
    ApplyError, Rejection,
    command::{RequiredPermission, command_info},
};
use orrery_proto::{
    command::{Command, command::Operation},
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
    },
};
use orrery_storage::Rows;
use orrery_tables::{
    auth::{Access, AuthInfo, Rules},
    lease,
};
use orrery_types::{KeyRange, LeaseId};

/// Number of seeks over a lease's keys that stop at the next permitted range, and so avoid its
/// tombstones. Later seeks run on to the next key, because a user may have thousands of ranges.
const BOUNDED_SEEKS: usize = 4;

/// Bounds the work done for a lease listing before its rate limit applies.
const LEASED_KEYS_CHECKED: usize = 128;

/// Authorizes the requests of one caller.
#[derive(Clone, Copy)]
pub struct Authorizer<'a> {
    rules: &'a Rules,
    caller: AuthInfo<'a>,
    rows: &'a dyn Rows,
}

/// A permission denial, or a storage error during the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthzError {
    Rejected(Rejection),
    Storage(orrery_storage::Error),
}

impl<'a> Authorizer<'a> {
    pub fn new(rules: &'a Rules, caller: AuthInfo<'a>, rows: &'a dyn Rows) -> Authorizer<'a> {
        Authorizer { rules, caller, rows }
    }

    /// Authorizes a command. Runs before the command's own validation.
    pub fn command(&self, operation: &Operation) -> Result<(), AuthzError> {
        match (command_info(operation).permission, operation) {
            (RequiredPermission::KeyWrite, Operation::Put(req)) => self.put(req),
            (RequiredPermission::KeyWrite, Operation::DeleteRange(req)) => self.delete_range(req),
            (RequiredPermission::KeyWrite, Operation::Txn(req)) => self.txn(req),
            (RequiredPermission::KeyWrite, Operation::LeaseRevoke(req)) => {
                self.user()?;
                self.lease_keys(req.id, Access::Write)
            }
            (RequiredPermission::User, _) => self.user(),
            // Fail closed: a key command not handled above requires root.
            (RequiredPermission::Root | RequiredPermission::KeyWrite, _) => self.root(),
            (RequiredPermission::None, _) => Ok(()),
        }
    }

    pub fn user(&self) -> Result<(), AuthzError> {
        Ok(self.rules.check_user(self.caller)?)
    }

    pub fn root(&self) -> Result<(), AuthzError> {
        Ok(self.rules.check_root(self.caller)?)
    }

    /// Requires root, or the user `name` itself.
    pub fn self_or_root(&self, name: &str) -> Result<(), AuthzError> {
        if self.caller.user == name { Ok(()) } else { self.root() }
    }

    /// Requires root, or a user with the role `name`.
    pub fn role_or_root(&self, name: &str) -> Result<(), AuthzError> {
        let Err(err) = self.root() else { return Ok(()) };
        let user = orrery_tables::auth::table::user(self.rows, self.caller.user)?;
        if user.is_some_and(|user| user.roles.iter().any(|role| role == name)) {
            return Ok(());
        }
        Err(err)
    }

    pub fn range(&self, request: &RangeRequest) -> Result<(), AuthzError> {
        self.keys(Access::Read, &request.key, &request.range_end)
    }

    pub fn keys(&self, access: Access, key: &Bytes, range_end: &Bytes) -> Result<(), AuthzError> {
        let range = KeyRange::from_wire(key.clone(), range_end.clone());
        Ok(self.rules.check(self.caller, access, &range)?)
    }

    pub fn put(&self, request: &PutRequest) -> Result<(), AuthzError> {
        self.keys(Access::Write, &request.key, &Bytes::new())?;
        // A caller that attaches a key to a lease must be allowed to revoke the lease.
        self.lease_keys(request.lease, Access::Write)?;
        if request.prev_kv {
            self.keys(Access::Read, &request.key, &Bytes::new())?;
        }
        Ok(())
    }

    pub fn delete_range(&self, request: &DeleteRangeRequest) -> Result<(), AuthzError> {
        self.keys(Access::Write, &request.key, &request.range_end)?;
        if request.prev_kv {
            self.keys(Access::Read, &request.key, &request.range_end)?;
        }
        Ok(())
    }

    /// Checks all operations of both branches, at any depth, because even the choice of branch
    /// would leak information.
    pub fn txn(&self, request: &TxnRequest) -> Result<(), AuthzError> {
        for compare in &request.compare {
            self.keys(Access::Read, &compare.key, &compare.range_end)?;
        }
        request.success.iter().chain(&request.failure).try_for_each(|op| self.operation(op))
    }

    fn operation(&self, operation: &RequestOp) -> Result<(), AuthzError> {
        match &operation.request {
            Some(Request::RequestRange(range)) => self.range(range),
            Some(Request::RequestPut(put)) => self.put(put),
            Some(Request::RequestDeleteRange(delete)) => self.delete_range(delete),
            Some(Request::RequestTxn(txn)) => self.txn(txn),
            None => Ok(()),
        }
    }

    /// Checks that the caller may read the first [`LEASED_KEYS_CHECKED`] keys that have leases.
    pub fn first_leased_keys(&self) -> Result<(), AuthzError> {
        let keys = lease::table::first_attached(self.rows, LEASED_KEYS_CHECKED)?;
        keys.iter().try_for_each(|key| self.keys(Access::Read, key, &Bytes::new()))
    }

    /// Requires `access` to every key attached to the lease; root is exempt. Seeks only in the gaps
    /// between the caller's permitted ranges, so permitted keys cost nothing.
    pub fn lease_keys(&self, id: i64, access: Access) -> Result<(), AuthzError> {
        let Some(id) = LeaseId::from_wire(id) else { return Ok(()) };
        if self.rules.check_root(self.caller).is_ok() {
            return Ok(());
        }
        let mut from = Bytes::new();
        let mut seeks = 0;
        while let Some((start, end)) = self.rules.next_denied(self.caller, access, from) {
            seeks += 1;
            let end = end.filter(|_| seeks <= BOUNDED_SEEKS);
            from = match (lease::table::first_key(self.rows, id, &start, end.as_deref())?, end) {
                (Some(key), _) => {
                    self.keys(access, &key, &Bytes::new())?;
                    key
                }
                (None, Some(end)) => end,
                (None, None) => break,
            };
        }
        Ok(())
    }
}

/// Returns the user that proposed `command`, or `None` for an internal command.
pub(super) fn caller(command: &Command) -> Option<AuthInfo<'_>> {
    let Command { user, auth_revision, by_member, .. } = command;
    (!by_member).then_some(AuthInfo { user, auth_revision: *auth_revision })
}

impl From<orrery_tables::auth::Rejection> for AuthzError {
    fn from(rejection: orrery_tables::auth::Rejection) -> AuthzError {
        AuthzError::Rejected(Rejection::Auth(rejection))
    }
}

impl From<orrery_storage::Error> for AuthzError {
    fn from(error: orrery_storage::Error) -> AuthzError {
        AuthzError::Storage(error)
    }
}

impl From<AuthzError> for ApplyError {
    fn from(err: AuthzError) -> ApplyError {
        match err {
            AuthzError::Rejected(rejection) => ApplyError::Rejected(rejection),
            AuthzError::Storage(error) => ApplyError::Storage(error),
        }
    }
}
