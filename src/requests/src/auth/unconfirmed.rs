//! Changes of users and roles that a member may have served, but has not applied again.
//!
//! A member applies such a change only once its log durably has it as committed. Releases up to
//! 0.3.0 did not, so the end of their log may have a change that clients have seen.

use std::{io, sync::atomic::Ordering};

use super::Authenticator;
use crate::Error;
use orrery_diagnosis::UNCONFIRMED_ACCESS;
use orrery_raft::{Formats, changes_access, decode_entry};
use orrery_raft_log::LogReader;

/// Maximum bytes of entries that are read at once.
const READ_BYTES_MAX: usize = 4 << 20;

/// Returns the index of the last change of access after the log's saved commit position.
/// An entry that cannot be read may be one.
pub fn last_unconfirmed_change(log: &LogReader, formats: &Formats) -> Option<u64> {
    scan(log, formats).unwrap_or_else(|_| log.state().last.map(|id| id.index))
}

fn scan(log: &LogReader, formats: &Formats) -> io::Result<Option<u64>> {
    let state = log.state();
    let mut next = state.committed.max(state.purged).map_or(0, |id| id.index + 1);
    let mut last = None;
    loop {
        let entries = log.entries(next..u64::MAX, READ_BYTES_MAX)?;
        if entries.is_empty() {
            return Ok(last);
        }
        for entry in entries {
            let index = entry.id.index;
            if changes_access(&decode_entry(entry, formats)?) {
                last = Some(index);
            }
            next = index + 1;
        }
    }
}

impl Authenticator {
    /// Fails if the local users and roles may be older than some that this member has served.
    pub(super) async fn check_confirmed(&self) -> Result<(), Error> {
        let deps = self.deps();
        let is_applied = |index| index <= deps.raft.applied().index();
        if deps.unconfirmed_change.is_none_or(is_applied)
            || self.0.is_confirmed.load(Ordering::Relaxed)
        {
            return Ok(());
        }
        if deps.raft.leader().borrow().is_some() {
            self.catch_up().await?;
            // The change may have been truncated, so that its index is not reached for long.
            self.0.is_confirmed.store(true, Ordering::Relaxed);
            return Ok(());
        }
        Err(Error::Refused(UNCONFIRMED_ACCESS.to_owned()))
    }
}
