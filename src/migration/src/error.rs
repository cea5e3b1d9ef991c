//! Errors of migration tasks and admin requests. Each displays as one sentence for the operator.

use std::{io, time::Duration};

use orrery_requests::Error;
use orrery_state_machine::Rejection;
use orrery_tables::{migration, mvcc};

#[derive(Debug, thiserror::Error)]
pub(super) enum MigrationError {
    #[error("{0}")]
    Source(#[from] orrery_source_client::Error),
    #[error("{0}")]
    Local(Error),
    #[error("{0}")]
    Connection(#[from] migration::Rejection),
    #[error("{0}")]
    Panicked(#[from] orrery_concurrency::panics::PanicError),
    #[error("this Orrery has an alarm, and accepts no more data; see etcdctl alarm list")]
    Alarm,
    #[error("cannot receive a snapshot: {0}")]
    Disk(#[from] io::Error),
    #[error("cannot read the source's snapshot: {0}")]
    Snapshot(#[from] orrery_etcd_format::Error),
    #[error("the source has sent a snapshot that is older than the copy")]
    OldSnapshot,
    /// The watch cannot deliver the missing revisions, so a snapshot copy is needed.
    #[error("the source has compacted revisions that are missing here")]
    Gap,
    /// The two clusters have different histories.
    #[error("{0}")]
    Diverged(String),
    #[error("the two sides could not be compared; try again")]
    Inconclusive,
    #[error("{0} has not caught up within {1:?}{2}")]
    Behind(&'static str, Duration, String),
    #[error("this cluster has the source's id and has not reached its term {0} yet; try again")]
    Term(u64),
    #[error("users or roles are being changed; try again")]
    UsersChanging,
    #[error(
        "users or roles have changed since the cutover, and etcd 3.4 does not accept password \
         hashes"
    )]
    HashesUnsupported,
    #[error("{0}")]
    Blocked(String),
    #[error("{0}; if those clients have been moved, try again after --quiet-for")]
    DirectWrites(String),
    #[error("--quiet-for cannot be verified: {0}")]
    QuietUnverified(String),
    #[error("{0}; a rollback would overwrite that, and needs --force")]
    Conflict(String),
    #[error(
        "member {0} of this cluster is unresponsive, so the writes that it forwarded are unknown"
    )]
    MemberDown(String),
    #[error("aborted after {0:?}; writes continue on the original cluster")]
    FenceTimeout(Duration),
    #[error("invalid name {0:?}: use up to 63 letters, digits, dots, hyphens and underscores")]
    BadName(String),
    #[error("invalid prefix {0:?}: {1}")]
    BadPrefix(String, &'static str),
    #[error(
        "the source would need {0} writes to reach this cluster's revision; restore it from a \
         snapshot of its own with --bump-revision {0} --mark-compacted first"
    )]
    FarAhead(i64),
    #[error(
        "clients write other keys of {0} through this cluster, and would lose access to them; \
         point them at the source, or use --force"
    )]
    StillForwarding(String),
    #[error("no cluster is connected as {0}")]
    NotFound(String),
    #[error(
        "{0} is the name of another cluster; delete that connection, or replace it with --force"
    )]
    NameTaken(String),
    #[error("these endpoints are this cluster's own")]
    SameCluster,
    #[error("{0} is only monitored; connect it with --standby first")]
    NoStandby(String),
    #[error("another operation on this connection is in progress")]
    Busy,
    #[error("all members of this Orrery must be running a release that supports migration")]
    OldMembers,
    #[error(
        "clients write to {0} through this standby; cut over, point them back at the source, or \
         use --force"
    )]
    InUse(String),
    #[error(
        "the standby may lack the source's last writes ({0}); with --force it becomes \
         independent, at a raised revision"
    )]
    Unconfirmed(String),
}

impl From<Error> for MigrationError {
    fn from(error: Error) -> Self {
        match error {
            Error::Rejected(Rejection::NoSpace | Rejection::Corrupt) => Self::Alarm,
            Error::Rejected(Rejection::Connection(
                diff @ migration::Rejection::RevisionMismatch(_),
            )) => Self::Diverged(diff.to_string()),
            Error::Rejected(Rejection::Connection(rejection)) => Self::Connection(rejection),
            Error::UnsupportedByPeers => Self::OldMembers,
            error => Self::Local(error),
        }
    }
}

impl From<orrery_storage::Error> for MigrationError {
    fn from(error: orrery_storage::Error) -> Self {
        Self::Local(error.into())
    }
}

impl From<mvcc::Error> for MigrationError {
    fn from(error: mvcc::Error) -> Self {
        Self::Local(error.into())
    }
}
