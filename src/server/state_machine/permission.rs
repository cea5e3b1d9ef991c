//! Authorization of requests against the auth rules and leases of one consistent state: the state a
//! command is applied to, or the view that serves a read.

use bytes::Bytes;

use super::{
    Failure, Rejection,
    command::{Right, about},
};
use crate::{
    auth::{Access, Asker, Rules},
    lease,
    storage::{self, Rows},
};
use base::{
    proto::{
        command::{Command, command::Operation},
        etcdserverpb::{
            DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
            request_op::Request,
        },
    },
    types::{KeyRange, LeaseId},
};

/// Number of seeks over a lease's keys that stop at the next permitted range, and so avoid its
/// tombstones. Later seeks run on to the next key, because a user may have thousands of ranges.
const BOUNDED_SEARCHES: usize = 4;

/// Bounds the work done for a lease listing before its rate limit applies.
const LEASED_KEYS_CHECKED: usize = 128;

/// Authorizes the requests of one caller.
#[derive(Clone, Copy)]
pub struct Judge<'a> {
    rules: &'a Rules,
    asker: Asker<'a>,
    rows: &'a dyn Rows,
}

/// A permission denial, or a storage error during the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denied {
    Rejected(Rejection),
    Storage(storage::Error),
}

impl<'a> Judge<'a> {
    pub fn new(rules: &'a Rules, asker: Asker<'a>, rows: &'a dyn Rows) -> Judge<'a> {
        Judge { rules, asker, rows }
    }

    /// Authorizes a command. Runs before the command's own validation.
    pub fn command(&self, operation: &Operation) -> Result<(), Denied> {
        match (about(operation).right, operation) {
            (Right::ToKeys, Operation::Put(request)) => self.put(request),
            (Right::ToKeys, Operation::DeleteRange(request)) => self.delete_range(request),
            (Right::ToKeys, Operation::Txn(request)) => self.txn(request),
            (Right::ToKeys, Operation::LeaseRevoke(request)) => {
                self.user()?;
                self.lease_keys(request.id, Access::Write)
            }
            (Right::User, _) => self.user(),
            // Fail closed: a key command not handled above requires root.
            (Right::Root | Right::ToKeys, _) => self.root(),
            (Right::Judged, _) => Ok(()),
        }
    }

    pub fn user(&self) -> Result<(), Denied> {
        Ok(self.rules.check_user(self.asker)?)
    }

    pub fn root(&self) -> Result<(), Denied> {
        Ok(self.rules.check_root(self.asker)?)
    }

    /// Requires root, or the user `name` itself.
    pub fn of_user(&self, name: &str) -> Result<(), Denied> {
        if self.asker.user == name { Ok(()) } else { self.root() }
    }

    /// Requires root, or a user with the role `name`.
    pub fn of_role(&self, name: &str) -> Result<(), Denied> {
        let denied = match self.root() {
            Ok(()) => return Ok(()),
            Err(denied) => denied,
        };
        let user = crate::auth::table::user(self.rows, self.asker.user)?;
        if user.is_some_and(|user| user.roles.iter().any(|role| role == name)) {
            return Ok(());
        }
        Err(denied)
    }

    pub fn range(&self, request: &RangeRequest) -> Result<(), Denied> {
        self.keys(Access::Read, &request.key, &request.range_end)
    }

    pub fn keys(&self, access: Access, key: &Bytes, range_end: &Bytes) -> Result<(), Denied> {
        let range = KeyRange::from_wire(key.clone(), range_end.clone());
        Ok(self.rules.check(self.asker, access, &range)?)
    }

    pub fn put(&self, request: &PutRequest) -> Result<(), Denied> {
        self.keys(Access::Write, &request.key, &Bytes::new())?;
        // A caller that attaches a key to a lease must be allowed to revoke the lease.
        self.lease_keys(request.lease, Access::Write)?;
        if request.prev_kv {
            self.keys(Access::Read, &request.key, &Bytes::new())?;
        }
        Ok(())
    }

    pub fn delete_range(&self, request: &DeleteRangeRequest) -> Result<(), Denied> {
        self.keys(Access::Write, &request.key, &request.range_end)?;
        if request.prev_kv {
            self.keys(Access::Read, &request.key, &request.range_end)?;
        }
        Ok(())
    }

    /// Checks all operations of both branches, at any depth, because even the choice of branch
    /// would leak information.
    pub fn txn(&self, request: &TxnRequest) -> Result<(), Denied> {
        for compare in &request.compare {
            self.keys(Access::Read, &compare.key, &compare.range_end)?;
        }
        request.success.iter().chain(&request.failure).try_for_each(|it| self.operation(it))
    }

    fn operation(&self, operation: &RequestOp) -> Result<(), Denied> {
        match &operation.request {
            Some(Request::RequestRange(range)) => self.range(range),
            Some(Request::RequestPut(put)) => self.put(put),
            Some(Request::RequestDeleteRange(delete)) => self.delete_range(delete),
            Some(Request::RequestTxn(txn)) => self.txn(txn),
            None => Ok(()),
        }
    }

    /// Checks that the caller may read the first [`LEASED_KEYS_CHECKED`] keys that have leases.
    pub fn first_leased_keys(&self) -> Result<(), Denied> {
        let keys = lease::table::first_attached(self.rows, LEASED_KEYS_CHECKED)?;
        keys.iter().try_for_each(|key| self.keys(Access::Read, key, &Bytes::new()))
    }

    /// Requires `access` to every key attached to the lease; root is exempt. Seeks only in the gaps
    /// between the caller's permitted ranges, so permitted keys cost nothing.
    pub fn lease_keys(&self, id: i64, access: Access) -> Result<(), Denied> {
        let Some(id) = LeaseId::from_wire(id) else { return Ok(()) };
        if self.rules.check_root(self.asker).is_ok() {
            return Ok(());
        }
        let (mut from, mut searches) = (Bytes::new(), 0);
        while let Some((start, end)) = self.rules.refused_from(self.asker, access, from) {
            searches += 1;
            let end = end.filter(|_| searches <= BOUNDED_SEARCHES);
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
pub(super) fn asker(command: &Command) -> Option<Asker<'_>> {
    let Command { user, auth_revision, by_member, .. } = command;
    (!by_member).then_some(Asker { user, auth_revision: *auth_revision })
}

impl From<crate::auth::Rejection> for Denied {
    fn from(rejection: crate::auth::Rejection) -> Denied {
        Denied::Rejected(Rejection::Auth(rejection))
    }
}

impl From<storage::Error> for Denied {
    fn from(error: storage::Error) -> Denied {
        Denied::Storage(error)
    }
}

impl From<Denied> for Failure {
    fn from(denied: Denied) -> Failure {
        match denied {
            Denied::Rejected(rejection) => Failure::Rejected(rejection),
            Denied::Storage(error) => Failure::Storage(error),
        }
    }
}
