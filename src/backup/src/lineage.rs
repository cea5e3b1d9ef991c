//! Relations between histories: which one an unattended restore may take, and which revisions
//! their clients have seen.

use sha2::{Digest, Sha256};

use super::{BackupStore, Error, History, HistoryFilter, history::describe_all};
use orrery_proto::care::history_identity::Origin;
use orrery_state_machine::REVISION_BUMP;

impl History {
    /// Returns the history that `id` names, or else the only one that no other has replaced.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`], listing the candidates, unless there is exactly one.
    pub async fn select_latest(store: &BackupStore, id: Option<u64>) -> Result<History, Error> {
        let all = History::list(store, &HistoryFilter::default()).await?;
        let id = id.or_else(|| Some(all.iter().find(|h| h.replaces_all(&all))?.identity.id));
        let is_candidate = |history: &&History| match id {
            Some(id) => history.identity.id == id,
            None => !all.iter().any(|child| child.replaces(history)),
        };
        let (problem, listed) = match Vec::from_iter(all.iter().filter(is_candidate))[..] {
            [History { cluster, identity, .. }] => {
                let (cluster, id) = (Some(*cluster), Some(identity.id));
                return History::select(store, &HistoryFilter { cluster, id, owner: None }).await;
            }
            [] => ("only other", describe_all(&all)),
            ref several => ("several", describe_all(several.iter().copied())),
        };
        let url = store.url();
        Err(Error::NotFound(format!(
            "{url} has {problem} histories: {listed}; choose with --restore-history"
        )))
    }

    /// Returns a digest of where `histories` end, in any order. It is stored, and must not change.
    pub fn ends_digest<'a>(histories: impl IntoIterator<Item = &'a History>) -> u64 {
        let digest = |history: &History| {
            let end = [history.identity.id, history.newest.last].map(u64::to_be_bytes).concat();
            u64::from_be_bytes(*Sha256::digest(end).first_chunk().expect("it has 32 bytes"))
        };
        histories.into_iter().map(digest).fold(0, u64::wrapping_add)
    }

    /// Returns whether this history was restored beside the rest of `all`, and none has changed.
    fn replaces_all(&self, all: &[History]) -> bool {
        let others = all.iter().filter(|other| other.identity.id != self.identity.id);
        self.newest.last > 0 && self.identity.backup_ends == History::ends_digest(others)
    }

    /// Returns the amount by which `revision` must rise to exceed all revisions of `histories` by
    /// half a [`REVISION_BUMP`] or more. It is a multiple of that constant, so members get the same
    /// result even while one of the histories continues.
    pub fn revision_bump(histories: &[History], revision: i64) -> u64 {
        let highest = histories.iter().map(|history| history.newest.revision).max();
        let distance = highest.unwrap_or(0).max(revision).abs_diff(revision);
        let step = REVISION_BUMP.cast_unsigned();
        ((distance + step / 2) / step + 1) * step
    }

    /// Returns whether an operator has chosen this history over all that `parent` has backed up.
    /// That is not so if `parent` went on afterwards, as production does after a drill.
    pub fn replaces(&self, parent: &History) -> bool {
        let (first, end) = (&self.timelines[0], parent.newest);
        let has_ended = match self.identity.parent_end {
            0 => end.revision <= self.identity.revision && end.unix_ms <= first.start_ms,
            index => end.last <= index,
        };
        let is_chosen = self.identity.origin() == Origin::Restore && self.newest.last > 0;
        self.continues(parent)
            || self.identity.parent == parent.identity.id && is_chosen && has_ended
    }
}
