//! Role-dependent startup checks and configuration (voter, read replica or witness).

use futures::{FutureExt, future::BoxFuture};

use crate::{
    Options,
    election::witness,
    integrity::corruption::CorruptionConfig,
    log_retention::{self, LogRetention},
};
use orrery_raft::{Raft, StartError};
use orrery_raft_log::LogReader;
use orrery_storage::{Scope, Storage};
use orrery_tables::membership::{Members, Role};

/// Checks that the configured role is consistent with the membership list. A mismatch that a stale
/// list hides is rejected later by the cluster (`membership/publish.rs`).
pub(crate) fn check(options: &Options, members: &Members) -> Result<(), StartError> {
    let is_voter =
        || members.get(options.identity.member).is_some_and(|row| !row.member.is_learner);
    match options.labels.role() {
        // A voter cannot demote itself.
        Role::Read if is_voter() => Err(StartError::AlreadyVoter),
        Role::Read | Role::Voter | Role::Witness => Ok(()),
    }
}

/// Returns the part of the replicated state that the member stores.
pub(crate) fn scope(options: &Options) -> Scope {
    match options.labels.role() {
        Role::Voter | Role::Read => Scope::Everything,
        Role::Witness => Scope::Cluster,
    }
}

/// Adjusts the options for the member's role.
pub(crate) fn adjust_options(mut options: Options) -> Options {
    if options.labels.role() == Role::Witness {
        // Keep the witness out of clients' endpoint discovery.
        options.client_urls.clear();
        // A witness has no keys to compare.
        options.corruption = CorruptionConfig::default();
        // A witness cannot decide locally which log entries to purge.
        options.settings.snapshot_catchup_entries = u64::MAX;
    }
    options
}

/// Returns the log retention task for the member's role.
pub(crate) fn retain_log(
    options: &Options,
    raft: Raft,
    storage: Storage,
    log: LogReader,
    quota: &orrery_requests::Quota,
) -> BoxFuture<'static, ()> {
    let (bytes_max, quota) = match options.labels.role() {
        Role::Voter | Role::Read => {
            (log_retention::log_bytes_max(options.disk_paths.last()), Some(quota.clone()))
        }
        Role::Witness => (witness::log_bytes_max(options), None),
    };
    let log_dir = options.disk_paths.last().cloned();
    let settings = options.settings;
    LogRetention { raft, storage, log, log_dir, settings, bytes_max, quota }.run().boxed()
}
