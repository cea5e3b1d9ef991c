//! The role of a member: whether it can have it, and what differs.

use futures::{FutureExt, future::BoxFuture};

use crate::{
    membership::{Members, Role},
    node::{
        Options,
        election::witness,
        integrity::corruption::CorruptionRules,
        log_retention::{self, Retainer},
    },
    raft::{Raft, StartError},
    storage::{Scope, Storage},
};
use base::log::Meter;

/// Whether a member with this list can start in its role. A list that is behind may let it through;
/// then the cluster refuses it (`introduce.rs`).
pub(crate) fn check(options: &Options, members: &Members) -> Result<(), StartError> {
    let votes = || members.get(options.identity.member).is_some_and(|row| !row.member.is_learner);
    match options.labels.role() {
        // A voter can't stop voting by itself.
        Role::Read if votes() => Err(StartError::Votes),
        Role::Read | Role::Voter | Role::Witness => Ok(()),
    }
}

/// How much of the replicated state the member has.
pub(crate) fn scope(options: &Options) -> Scope {
    match options.labels.role() {
        Role::Voter | Role::Read => Scope::Everything,
        Role::Witness => Scope::Cluster,
    }
}

/// The options, adapted to the role.
pub(crate) fn settle(mut options: Options) -> Options {
    if options.labels.role() == Role::Witness {
        // Clients that ask the cluster where to go need not try here.
        options.client_urls.clear();
        // There is nothing to compare.
        options.corruption = CorruptionRules::default();
        // This member alone can't decide which entries of the log may go.
        options.settings.snapshot_catchup_entries = u64::MAX;
    }
    options
}

/// Has the log purged when it is due.
pub(crate) fn keep_log(
    options: &Options,
    raft: Raft,
    storage: Storage,
    log: Meter,
    space: &crate::node::Space,
) -> BoxFuture<'static, ()> {
    let (bytes_max, space) = match options.labels.role() {
        Role::Voter | Role::Read => {
            (log_retention::log_bytes_max(options.places.last()), Some(space.clone()))
        }
        Role::Witness => (witness::log_bytes_max(options), None),
    };
    let (log_dir, settings) = (options.places.last().cloned(), options.settings);
    Retainer { raft, storage, log, log_dir, settings, bytes_max, space }.run().boxed()
}
