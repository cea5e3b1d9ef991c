//! Point-in-time lookup in a timeline.
//!
//! Timestamps never decrease within a directory, because an entry whose time goes backwards gets
//! its own directory. Directory and chunk names therefore reveal every point at which the log
//! crosses a given time, and only those chunks are read.

use std::collections::{BTreeMap, BTreeSet};

use super::{Error, Line, Name, entries, timeline::LOG};
use base::proto::care::{BackupPiece, Coverage, Mark};

/// Number of directories whose first chunk is read to find the nearest covered times.
const NEAR_FOLDERS: usize = 16;

/// The marks of a timeline collected so far, by log index.
#[derive(Default)]
struct Outline {
    marks: BTreeMap<u64, Mark>,
    /// Indexes whose state is known to last until the next mark.
    followed: BTreeSet<u64>,
    /// Indexes whose time appears in an object name.
    named: BTreeSet<u64>,
}

impl Line {
    /// Returns this timeline's coverage of `unix_ms`, starting at its oldest checkpoint.
    pub(super) async fn coverage(&self, unix_ms: i64) -> Result<Coverage, Error> {
        let Some(oldest) = self.checkpoints().await?.first().copied() else {
            return Ok(Coverage::of(&[], unix_ms));
        };
        let (mut folders, mut outline) = (self.names(LOG).await?, Outline::default());
        let passes = |from: &Name, to: &Name| (from.unix_ms..=to.unix_ms).contains(&unix_ms);
        for (at, folder) in folders.iter().enumerate() {
            outline.add_name(folder);
            if folders.get(at + 1).is_some_and(|next| !passes(folder, next)) {
                continue;
            }
            let (pieces, mut before) = (self.pieces(folder).await?, *folder);
            for (at, (name, path)) in pieces.iter().enumerate() {
                outline.add_name(name);
                if passes(&before, name) || at + 1 == pieces.len() {
                    // Two leaders uploaded the same entries, each with its own marks.
                    if at > 0 && name.first <= before.last {
                        outline.add_piece(self.target.get(&pieces[at - 1].1).await)?;
                    }
                    outline.add_piece(self.target.get(path).await)?;
                }
                before = *name;
            }
        }
        let coverage = outline.coverage(oldest.last, unix_ms);
        if !coverage.states.is_empty() {
            return Ok(coverage);
        }
        folders.sort_by_key(|folder| folder.unix_ms.abs_diff(unix_ms));
        for folder in folders.iter().take(NEAR_FOLDERS) {
            if let Some((_, path)) = self.pieces(folder).await?.first() {
                outline.add_piece(self.target.get(path).await)?;
            }
        }
        let mut coverage = outline.coverage(oldest.last, unix_ms);
        if let Some(checkpoint) = unless_lost(self.checkpoint(&oldest).await)? {
            coverage.merge(Coverage::of(checkpoint.mark.as_slice(), unix_ms));
        }
        Ok(coverage)
    }
}

impl Outline {
    fn add_name(&mut self, name: &Name) {
        self.named.insert(name.index);
        self.marks.entry(name.last).or_insert(Mark { index: name.last, ..name.mark() }.untimed());
    }

    fn add_piece(&mut self, read: Result<BackupPiece, Error>) -> Result<(), Error> {
        let Some(piece) = unless_lost(read)? else { return Ok(()) };
        let mut marks = entries::marks(&piece);
        let span = marks[0].index..marks[marks.len() - 1].index;
        // Earlier releases may have carried over the time of a previous entry.
        if piece.durable_index.is_none() && !self.named.contains(&marks[0].index) {
            marks.remove(0);
        }
        self.marks.extend(marks.into_iter().map(|mark| (mark.index, mark)));
        let from_start = self.marks.range(span.start..).map(|(index, _)| index);
        self.followed.extend(from_start.take_while(|index| span.contains(index)));
        Ok(())
    }

    fn coverage(&self, from: u64, unix_ms: i64) -> Coverage {
        let mut marks = Vec::new();
        for (index, mark) in self.marks.range(from..) {
            marks.push(*mark);
            marks.extend((!self.followed.contains(index)).then(|| mark.untimed()));
        }
        Coverage::of(&marks, unix_ms)
    }
}

fn unless_lost<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    read.map(Some).or_else(|error| if error.is_loss() { Ok(None) } else { Err(error) })
}
