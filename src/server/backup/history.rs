//! Grouping of timelines into histories, and selection of the history to restore.

use super::{Error, Line, Name, Target};
use base::{
    proto::{
        care::{BackupOwner, HistoryIdentity},
        mark::time,
    },
    types::ClusterId,
};

/// The timelines of one history.
pub struct History {
    pub cluster: ClusterId,
    pub identity: HistoryIdentity,
    /// Oldest first; never empty.
    pub lines: Vec<Line>,
    /// The last object of the last timeline, restorable or not.
    newest: Name,
}

/// Criteria for selecting a history.
#[derive(Clone, Debug, Default)]
pub struct Choice {
    pub cluster: Option<ClusterId>,
    pub id: Option<u64>,
    /// The running cluster that the history must belong to.
    pub owner: Option<BackupOwner>,
}

impl Line {
    /// Returns whether `owner` wrote this timeline in its current history.
    pub fn belongs_to(&self, owner: &BackupOwner) -> bool {
        let (own, of_line) = (owner.history.unwrap_or_default(), self.history.unwrap_or_default());
        match own.shares_members() || of_line.shares_members() {
            true => own.id == of_line.id,
            // Earlier releases also record incarnations, so this works during an upgrade.
            false => owner.incarnations.contains(&self.incarnation),
        }
    }

    /// Derives an identity for a history that starts with this timeline and has none recorded.
    pub fn implied_history(&self) -> HistoryIdentity {
        HistoryIdentity {
            id: self.incarnation ^ self.begun_ms.cast_unsigned(),
            ..Default::default()
        }
    }
}

impl History {
    /// Returns the histories that match `filter`. Needs no encryption key.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if none matches.
    pub async fn all(target: &Target, choice: &Choice) -> Result<Vec<History>, Error> {
        let (mut all, allowed) = History::load(target, choice).await?;
        all.retain(|history| allowed.contains(&history.identity.id));
        Ok(all)
    }

    /// Returns the single history that `filter` selects, including the timelines of ancestors that
    /// it continues without data loss.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if none matches or the selection is ambiguous.
    pub async fn choose(target: &Target, choice: &Choice) -> Result<History, Error> {
        let (url, (mut all, allowed)) = (target.url(), History::load(target, choice).await?);
        fail::fail_point!("history-ignored", |_| all.pop().ok_or(Error::Lacks(String::new())));
        let allowed = || all.iter().enumerate().filter(|(_, it)| allowed.contains(&it.identity.id));
        let is_last = |parent: &History| !allowed().any(|(_, child)| child.continues(parent));
        let (places, meant): (Vec<usize>, Vec<&History>) =
            allowed().filter(|(_, it)| is_last(it)).unzip();
        let mut clusters: Vec<String> = meant.iter().map(|it| it.cluster.to_string()).collect();
        clusters.dedup();
        let [place] = places[..] else {
            return Err(Error::Lacks(match clusters.join(", ") {
                names if clusters.len() > 1 => {
                    format!("{url} has backups of several clusters: {names}; choose with --cluster")
                }
                name => format!(
                    "{url} has several histories of cluster {name}: {}; choose with --history",
                    described(meant)
                ),
            }));
        };
        let mut lineage = vec![all.swap_remove(place)];
        while let Some(parent) = all.iter().position(|it| lineage[lineage.len() - 1].continues(it))
        {
            lineage.push(all.swap_remove(parent));
        }
        let lines = lineage.iter().rev().flat_map(|it| it.lines.clone()).collect();
        Ok(History { lines, ..lineage.swap_remove(0) })
    }

    /// Returns all histories of the selected clusters, and the IDs of those that match `filter`.
    async fn load(target: &Target, choice: &Choice) -> Result<(Vec<History>, Vec<u64>), Error> {
        let (url, clusters, mut all) = (target.url(), Line::clusters(target).await?, Vec::new());
        for cluster in clusters.iter().filter(|it| choice.cluster.is_none_or(|id| id == **it)) {
            all.extend(History::of_cluster(target, *cluster).await?);
        }
        let is_allowed = |history: &&History| {
            let is_own = |owner| history.lines.iter().any(|line| line.belongs_to(owner));
            choice.id.is_none_or(|id| id == history.identity.id)
                && choice.owner.as_ref().is_none_or(is_own)
        };
        let allowed: Vec<u64> = all.iter().filter(is_allowed).map(|it| it.identity.id).collect();
        let names = clusters.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        Err(Error::Lacks(match choice.cluster {
            _ if !allowed.is_empty() => return Ok((all, allowed)),
            _ if !all.is_empty() => {
                format!(
                    "{url} has only other histories: {}; choose with --history",
                    described(&all)
                )
            }
            Some(wanted) if !clusters.is_empty() => format!(
                "{url} has no backup of cluster {wanted}, only of {names}; choose with --cluster"
            ),
            Some(_) | None => format!("{url} has no backup"),
        }))
    }

    async fn of_cluster(target: &Target, cluster: ClusterId) -> Result<Vec<History>, Error> {
        let mut all: Vec<History> = Vec::new();
        for line in Line::all(target, cluster).await? {
            let (first, newest) = line.extent().await?;
            let is_its_history = |known: &&mut History| match (line.history, known.newest) {
                (Some(identity), _) => identity.id == known.identity.id,
                // Earlier releases recorded no identity, but a restore or bootstrap restarts the
                // log.
                (None, last) => {
                    first.last >= last.last
                        && first.revision >= last.revision
                        && line.begun_ms >= last.unix_ms
                }
            };
            match all.iter_mut().rfind(is_its_history) {
                Some(known) => {
                    known.newest = known.newest.max(newest);
                    known.lines.push(line);
                }
                None => {
                    let identity = line.history.unwrap_or_else(|| line.implied_history());
                    all.push(History { cluster, identity, lines: vec![line], newest });
                }
            }
        }
        Ok(all)
    }

    /// Returns whether this history branched from `parent` after its last backed-up entry.
    fn continues(&self, parent: &History) -> bool {
        (self.cluster, self.identity.parent) == (parent.cluster, parent.identity.id)
            && parent.newest.last < self.identity.index
    }
}

fn described<'a>(histories: impl IntoIterator<Item = &'a History>) -> String {
    let describe = |History { identity, lines, newest, .. }: &History| {
        let (name, beginning, from) =
            (identity.name(), identity.beginning(), time(lines[0].begun_ms));
        format!("{name} ({beginning}, from {from} to {})", newest.mark())
    };
    histories.into_iter().map(describe).collect::<Vec<_>>().join(", ")
}
