//! Grouping of timelines into histories, and selection of the history to restore.

use super::{BackupStore, BackupTimeline, Error, ObjectName};
use orrery_proto::{
    care::{BackupOwner, HistoryIdentity},
    mark::format_time,
};
use orrery_types::ClusterId;

/// The timelines of one history.
pub struct History {
    pub cluster: ClusterId,
    pub identity: HistoryIdentity,
    /// Oldest first; never empty.
    pub timelines: Vec<BackupTimeline>,
    /// The last object of the last timeline, restorable or not.
    pub newest: ObjectName,
}

/// Criteria for selecting a history.
#[derive(Clone, Debug, Default)]
pub struct HistoryFilter {
    pub cluster: Option<ClusterId>,
    pub id: Option<u64>,
    /// The running cluster that the history must belong to.
    pub owner: Option<BackupOwner>,
}

impl BackupTimeline {
    /// Returns whether `owner` wrote this timeline in its current history.
    pub fn belongs_to(&self, owner: &BackupOwner) -> bool {
        let (own, recorded) = (owner.history.unwrap_or_default(), self.history.unwrap_or_default());
        match own.shares_members() || recorded.shares_members() {
            true => own.id == recorded.id,
            // Earlier releases also record incarnations, so this works during an upgrade.
            false => owner.incarnations.contains(&self.incarnation),
        }
    }

    /// Derives an identity for a history that starts with this timeline and has none recorded.
    pub fn implied_history(&self) -> HistoryIdentity {
        let id = self.incarnation ^ self.start_ms.cast_unsigned();
        HistoryIdentity { id, ..Default::default() }
    }
}

impl History {
    /// Returns the histories that match `filter`. Needs no encryption key.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if none matches.
    pub async fn list(store: &BackupStore, filter: &HistoryFilter) -> Result<Vec<History>, Error> {
        let (mut all, allowed) = History::load(store, filter).await?;
        all.retain(|history| allowed.contains(&history.identity.id));
        Ok(all)
    }

    /// Returns the single history that `filter` selects, including the timelines of ancestors that
    /// it continues without data loss.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if none matches or the selection is ambiguous.
    pub async fn select(store: &BackupStore, filter: &HistoryFilter) -> Result<History, Error> {
        let (url, (mut all, allowed)) = (store.url(), History::load(store, filter).await?);
        fail::fail_point!("history-ignored", |_| all.pop().ok_or(Error::NotFound(String::new())));
        let allowed = || all.iter().enumerate().filter(|(_, h)| allowed.contains(&h.identity.id));
        let is_last = |parent: &History| !allowed().any(|(_, child)| child.continues(parent));
        let (indexes, candidates): (Vec<usize>, Vec<&History>) =
            allowed().filter(|(_, h)| is_last(h)).unzip();
        let mut clusters: Vec<String> = candidates.iter().map(|h| h.cluster.to_string()).collect();
        clusters.dedup();
        let [index] = indexes[..] else {
            return Err(Error::NotFound(match clusters.join(", ") {
                names if clusters.len() > 1 => {
                    format!("{url} has backups of several clusters: {names}; choose with --cluster")
                }
                name => format!(
                    "{url} has several histories of cluster {name}: {}; choose with --history",
                    describe_all(candidates)
                ),
            }));
        };
        let mut lineage = vec![all.swap_remove(index)];
        while let Some(parent) = all.iter().position(|h| lineage[lineage.len() - 1].continues(h)) {
            lineage.push(all.swap_remove(parent));
        }
        let timelines = lineage.iter().rev().flat_map(|h| h.timelines.clone()).collect();
        Ok(History { timelines, ..lineage.swap_remove(0) })
    }

    /// Returns all histories in `store`, which may be none.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn all(store: &BackupStore) -> Result<Vec<History>, Error> {
        match History::list(store, &HistoryFilter::default()).await {
            Err(Error::NotFound(_)) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Returns all histories of the selected clusters, and the IDs of those that match `filter`.
    async fn load(
        store: &BackupStore,
        filter: &HistoryFilter,
    ) -> Result<(Vec<History>, Vec<u64>), Error> {
        let (url, clusters) = (store.url(), BackupTimeline::clusters(store).await?);
        let mut all = Vec::new();
        for cluster in clusters.iter().filter(|c| filter.cluster.is_none_or(|id| id == **c)) {
            all.extend(History::for_cluster(store, *cluster).await?);
        }
        let is_allowed = |history: &&History| {
            let is_own = |owner| history.timelines.iter().any(|t| t.belongs_to(owner));
            filter.id.is_none_or(|id| id == history.identity.id)
                && filter.owner.as_ref().is_none_or(is_own)
        };
        let allowed: Vec<u64> = all.iter().filter(is_allowed).map(|h| h.identity.id).collect();
        let names = clusters.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        Err(Error::NotFound(match filter.cluster {
            _ if !allowed.is_empty() => return Ok((all, allowed)),
            _ if !all.is_empty() => {
                let others = describe_all(&all);
                format!("{url} has only other histories: {others}; choose with --history")
            }
            Some(wanted) if !clusters.is_empty() => format!(
                "{url} has no backup of cluster {wanted}, only of {names}; choose with --cluster"
            ),
            Some(_) | None => format!("{url} has no backup"),
        }))
    }

    async fn for_cluster(store: &BackupStore, cluster: ClusterId) -> Result<Vec<History>, Error> {
        let mut all: Vec<History> = Vec::new();
        for timeline in BackupTimeline::list(store, cluster).await? {
            let (first, newest) = timeline.extent().await?;
            let is_same = |history: &&mut History| match (timeline.history, history.newest) {
                (Some(identity), _) => identity.id == history.identity.id,
                // Earlier releases recorded no identity, but a restore or bootstrap restarts the
                // log.
                (None, last) => {
                    first.last >= last.last
                        && first.revision >= last.revision
                        && timeline.start_ms >= last.unix_ms
                }
            };
            match all.iter_mut().rfind(is_same) {
                Some(history) => {
                    history.newest = history.newest.max(newest);
                    history.timelines.push(timeline);
                }
                None => {
                    let identity = timeline.history.unwrap_or_else(|| timeline.implied_history());
                    all.push(History { cluster, identity, timelines: vec![timeline], newest });
                }
            }
        }
        Ok(all)
    }

    /// Returns whether this history branched from `parent` after its last backed-up entry.
    pub(super) fn continues(&self, parent: &History) -> bool {
        (self.cluster, self.identity.parent) == (parent.cluster, parent.identity.id)
            && parent.newest.last < self.identity.index
    }
}

pub(super) fn describe_all<'a>(histories: impl IntoIterator<Item = &'a History>) -> String {
    let describe = |History { identity, timelines, newest, .. }: &History| {
        let (name, origin, from) =
            (identity.name(), identity.describe_origin(), format_time(timelines[0].start_ms));
        format!("{name} ({origin}, from {from} to {})", newest.mark())
    };
    histories.into_iter().map(describe).collect::<Vec<_>>().join(", ")
}
