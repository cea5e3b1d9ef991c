//! Backup timelines (gapless parts of a history): listing, appending and finding the end.

use std::collections::BTreeSet;

use futures::future::{join_all, try_join_all};

use super::{Error, Name, Target, entries, name};
use base::{
    proto::care::{BackupCheckpoint, BackupEntry, BackupPart, BackupPiece, HistoryIdentity, Mark},
    types::ClusterId,
};

/// Maximum concurrent log chunk uploads. Up to this many chunks at the end of a timeline may be
/// missing or corrupt.
pub const PIECES_UNDER_WAY: usize = 8;

/// Maximum concurrent directory listings.
const LISTINGS_AT_ONCE: usize = 16;

pub(super) const HISTORY: &str = "history";
pub(super) const LOG: &str = "log";
pub(super) const CHECKPOINTS: &str = "checkpoints";
pub(super) const PARTS: &str = "parts";
pub(super) const TRIALS: &str = "trials";

/// Handle to one timeline in a backup store.
#[derive(Clone)]
pub struct Line {
    pub(super) target: Target,
    pub cluster: ClusterId,
    pub begun_ms: i64,
    term: u64,
    /// Incarnation of the member that started the timeline. Distinguishes clusters bootstrapped
    /// with the same flags, whose IDs and terms are equal.
    pub incarnation: u64,
    /// `None` if an earlier release started the timeline or the record is lost.
    pub history: Option<HistoryIdentity>,
}

/// The end of a timeline.
#[derive(Debug, PartialEq)]
pub struct End {
    /// The last entry before any gap, with the last known revision.
    pub mark: Mark,
    /// The entry at `mark`, or `None` if the timeline ends with a checkpoint.
    pub entry: Option<BackupEntry>,
    /// See [`BackupPiece::uptime_ms`].
    pub uptime_ms: u64,
}

impl Line {
    /// Creates a handle without writing any objects.
    pub fn new(target: &Target, cluster: ClusterId, begun: &Mark, incarnation: u64) -> Line {
        let (target, begun_ms, term) = (target.clone(), begun.unix_ms, begun.term);
        Line { target, cluster, begun_ms, term, incarnation, history: None }
    }

    /// Lists the clusters that have objects in the store.
    pub async fn clusters(target: &Target) -> Result<Vec<ClusterId>, Error> {
        let names = target.list("").await?;
        let id = |name: &String| {
            let id = ClusterId(u64::from_str_radix(name, 16).ok()?);
            Some(id).filter(|id| *name == format!("{:016x}", id.0))
        };
        Ok(names.iter().filter_map(id).collect())
    }

    /// Lists the timelines of a cluster. Within a history they are oldest first, regardless of
    /// clock errors.
    pub async fn all(target: &Target, cluster: ClusterId) -> Result<Vec<Line>, Error> {
        let line = |name: &String| {
            let (begun_ms, rest) = name.split_once("-t")?;
            let (term, incarnation) = rest.split_once('-')?;
            let begun = Mark {
                unix_ms: begun_ms.parse().ok()?,
                term: term.parse().ok()?,
                ..Mark::default()
            };
            Some(Line::new(target, cluster, &begun, u64::from_str_radix(incarnation, 16).ok()?))
        };
        let names = target.list(&format!("{:016x}", cluster.0)).await?;
        let mut lines: Vec<Line> = names.iter().filter_map(line).collect();
        lines.sort_by_key(|line| (line.term, line.begun_ms));
        for line in &mut lines {
            line.history = line.recorded_history().await?;
        }
        Ok(lines)
    }

    pub(super) async fn recorded_history(&self) -> Result<Option<HistoryIdentity>, Error> {
        let names = self.target.list(&format!("{}/{HISTORY}", self.name())).await?;
        Ok(names.iter().filter_map(|it| name::parse_history(it)).min_by_key(|it| it.id))
    }

    /// Records the history that this timeline belongs to.
    pub async fn put_history(&self, history: HistoryIdentity) -> Result<(), Error> {
        let path = format!("{}/{HISTORY}/{}", self.name(), name::of_history(&history));
        self.target.put(&path, history).await
    }

    pub fn name(&self) -> String {
        let Line { cluster, begun_ms, term, incarnation, .. } = self;
        format!("{:016x}/{begun_ms}-t{term}-{incarnation:016x}", cluster.0)
    }

    pub(super) fn path(&self, folder: &str, name: &Name) -> String {
        format!("{}/{folder}/{name}", self.name())
    }

    /// Returns the sorted names in a directory of this timeline.
    pub(super) async fn names(&self, folder: &str) -> Result<Vec<Name>, Error> {
        let names = self.target.list(&format!("{}/{folder}", self.name())).await?;
        let names: BTreeSet<Name> = names.iter().filter_map(|name| Name::parse(name)).collect();
        Ok(names.into_iter().collect())
    }

    pub async fn checkpoints(&self) -> Result<Vec<Name>, Error> {
        self.names(CHECKPOINTS).await
    }

    /// Returns the path of a checkpoint for [`BackupStore::get`].
    pub fn checkpoint_path(&self, name: &Name) -> String {
        self.path(CHECKPOINTS, name)
    }

    pub async fn checkpoint(&self, name: &Name) -> Result<BackupCheckpoint, Error> {
        self.target.get(&self.checkpoint_path(name)).await
    }

    pub async fn last_trial(&self) -> Result<Option<Name>, Error> {
        Ok(self.names(TRIALS).await?.pop())
    }

    /// Returns the sorted log chunks of a directory, with their paths.
    pub(super) async fn pieces(&self, folder: &Name) -> Result<Vec<(Name, String)>, Error> {
        let folder = format!("{LOG}/{folder}");
        let names = self.names(&folder).await?;
        Ok(names.into_iter().map(|name| (name, self.path(&folder, &name))).collect())
    }

    /// Reads the last chunks of a timeline. Removes those that are missing or corrupt from `chunks`
    /// and returns them with their errors.
    pub(super) async fn verify_end(
        &self,
        pieces: &mut Vec<(Name, String)>,
    ) -> Result<Vec<(Name, Error)>, Error> {
        let firsts: BTreeSet<u64> = pieces.iter().map(|(name, _)| name.first).collect();
        let from = firsts.into_iter().nth_back(PIECES_UNDER_WAY - 1).unwrap_or(0);
        let last = pieces.split_off(pieces.partition_point(|(name, _)| name.first < from));
        let read =
            join_all(last.iter().map(|(_, path)| self.target.get::<BackupPiece>(path))).await;
        let mut lost = Vec::new();
        for (piece, read) in last.into_iter().zip(read) {
            match read {
                Ok(_) => pieces.push(piece),
                Err(error) if error.is_loss() => lost.push((piece.0, error)),
                Err(error) => return Err(error),
            }
        }
        Ok(lost)
    }

    /// Returns the end of the timeline, or `None` if it is empty. Relies on a directory being
    /// started only after all earlier chunks are uploaded.
    pub async fn end(&self) -> Result<Option<End>, Error> {
        for folder in self.names(LOG).await?.iter().rev() {
            let mut pieces = self.pieces(folder).await?;
            self.verify_end(&mut pieces).await?;
            if let Some((name, path)) = reach(folder.last, &pieces) {
                let piece: BackupPiece = self.target.get(path).await?;
                let last =
                    entries::of_piece(&piece).last().ok_or_else(|| Error::Damaged(path.clone()))?;
                let timed = entries::marks(&piece).pop().unwrap_or_default();
                let timed = if timed.index == last.id.index { timed } else { timed.untimed() };
                let mark = Mark { revision: name.revision, ..timed.moved_to(last.id) };
                let entry = Some(entries::for_backup(&last));
                return Ok(Some(End { mark, entry, uptime_ms: piece.uptime_ms }));
            }
        }
        let Some(name) = self.checkpoints().await?.pop() else { return Ok(None) };
        let BackupCheckpoint { mark, uptime_ms, .. } = self.checkpoint(&name).await?;
        Ok(mark.map(|mark| End { mark, entry: None, uptime_ms }))
    }

    /// Returns whether the timeline has no log chunks and no checkpoints.
    pub async fn is_empty(&self) -> Result<bool, Error> {
        Ok(self.names(LOG).await?.is_empty() && self.checkpoints().await?.is_empty())
    }

    /// Returns the names of the first and last states, ignoring gaps.
    pub(super) async fn extent(&self) -> Result<(Name, Name), Error> {
        let mut names = self.names(LOG).await?;
        if let Some(folder) = names.last() {
            names.extend(self.pieces(folder).await?.into_iter().map(|(name, _)| name));
        }
        names.extend(self.checkpoints().await?);
        names.sort_by_key(|name| name.last);
        Ok(names.first().copied().zip(names.pop()).unwrap_or_default())
    }

    /// Returns the names of the chunks that have entries after `index`.
    pub async fn pieces_after(&self, index: u64) -> Result<Vec<Name>, Error> {
        let pieces = self.pieces_from(index, |_| true).await?;
        Ok(pieces.into_iter().map(|(name, _)| name).collect())
    }

    /// Like `chunks_after`, but with paths, and skips later directories that fail `is_wanted`.
    pub(super) async fn pieces_from(
        &self,
        index: u64,
        is_wanted: impl Fn(&Name) -> bool,
    ) -> Result<Vec<(Name, String)>, Error> {
        let folders = self.names(LOG).await?;
        // Go back one more directory: a deposed leader's may extend beyond its successor's.
        let skipped = folders.partition_point(|folder| folder.last <= index).saturating_sub(2);
        let mut wanted = folders[skipped..].to_vec();
        wanted.retain(|folder| folder.last <= index || is_wanted(folder));
        let mut pieces = Vec::new();
        for some in wanted.chunks(LISTINGS_AT_ONCE) {
            let listings: Vec<_> = some.iter().map(|folder| self.pieces(folder)).collect();
            pieces.extend(try_join_all(listings).await?.into_iter().flatten());
        }
        pieces.retain(|(name, _)| name.last > index);
        pieces.sort();
        Ok(pieces)
    }

    pub async fn put_piece(
        &self,
        (folder, name): (&Name, &Name),
        piece: BackupPiece,
    ) -> Result<(), Error> {
        self.target.put(&format!("{}/{name}", self.path(LOG, folder)), piece).await
    }

    /// Uploads a part of the pending checkpoint `name` and returns the part's path.
    pub async fn put_part(
        &self,
        (of, number): (&Name, usize),
        part: BackupPart,
    ) -> Result<String, Error> {
        let path = format!("{}/{number:06}-{}", self.path(PARTS, of), rand::random::<u32>());
        self.target.put(&path, part).await.map(|()| path)
    }

    /// Deletes the parts of an abandoned checkpoint.
    pub async fn give_up(&self, of: &Name) -> Result<(), Error> {
        self.target.clear(&self.path(PARTS, of)).await
    }

    pub async fn put_checkpoint(
        &self,
        name: &Name,
        checkpoint: BackupCheckpoint,
    ) -> Result<(), Error> {
        self.target.put(&self.checkpoint_path(name), checkpoint).await
    }

    pub async fn put_trial(&self, name: &Name) -> Result<(), Error> {
        self.target.put(&self.path(TRIALS, name), name.mark()).await
    }
}

/// Returns the last chunk that is contiguous with `index`. `chunks` must be sorted.
pub(super) fn reach(mut index: u64, pieces: &[(Name, String)]) -> Option<&(Name, String)> {
    let mut furthest = None;
    for piece in pieces {
        if piece.0.first <= index + 1 && piece.0.last > index {
            (index, furthest) = (piece.0.last, Some(piece));
        }
    }
    furthest
}
