//! Replay ranges: the log chunks that lead from one state to a later one.

use std::fmt;

use super::{Error, Line, Name, timeline::reach};
use base::proto::care::{BackupPiece, Mark};

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Newest,
    /// The last state at this revision. Users and leases can change without a new revision.
    Revision(i64),
    /// The state after this log entry.
    Index(u64),
}

pub struct Stretch {
    pub(super) line: Line,
    /// Sorted; may overlap.
    pub(super) pieces: Vec<(Name, String)>,
    /// The last entry to apply. The revision and time are those of the last chunk.
    pub end: Mark,
    pub(super) goal: Goal,
    /// Whether the range ends only because the timeline does.
    pub(super) is_open: bool,
    /// Descriptions of lost data after `end` that may belong to the target.
    pub missing: Vec<String>,
}

impl Goal {
    /// Returns whether the state after the last entry of `name` may be needed for this target.
    pub(super) fn admits(self, name: &Name) -> bool {
        match self {
            Goal::Newest => true,
            Goal::Revision(revision) => name.revision <= revision,
            Goal::Index(index) => name.last <= index,
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Goal::Newest => f.write_str("the newest state"),
            Goal::Revision(revision) => write!(f, "revision {revision}"),
            Goal::Index(index) => write!(f, "log entry {index}"),
        }
    }
}

impl Stretch {
    /// Finds the chunks between `from` and `target`.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if the timeline ends before the target revision or index.
    pub async fn find(line: &Line, from: Mark, goal: Goal) -> Result<Stretch, Error> {
        let mut pieces = line.pieces_from(from.index, |folder| goal.admits(folder)).await?;
        let lost = line.verify_end(&mut pieces).await?;
        let furthest = reach(from.index, &pieces).map(|(name, _)| *name);
        let last = furthest.map_or(from.index, |name| name.last);
        let beyond = pieces.split_off(pieces.partition_point(|(name, _)| name.first <= last));
        let passing = pieces.iter().map(|(name, _)| *name).find(|name| !goal.admits(name));
        let mut end = passing.or(furthest).map_or(from, |name| Mark {
            index: name.last,
            revision: name.revision.max(from.revision),
            ..name.mark()
        });
        let is_open = passing.is_none() && goal != Goal::Index(last);
        let mut missing = Vec::new();
        if is_open {
            let lost = lost.iter().filter(|(name, _)| name.last > last);
            missing.extend(lost.map(|(_, error)| error.to_string()));
            if let Some((name, path)) = beyond.last() {
                // Chunks are uploaded concurrently, so a leader crash can leave such a gap.
                let durable = line.target.get::<BackupPiece>(path).await.map(|it| it.durable_index);
                if !matches!(durable, Ok(Some(index)) if index <= last) {
                    missing.push(format!("more data, up to {}, follows a gap", name.mark()));
                }
            }
        }
        let is_short = match goal {
            Goal::Newest => false,
            // Otherwise the final revision is known only after applying the last chunk.
            Goal::Revision(it) => end.revision < it && furthest.is_none_or(|it| it.index == last),
            Goal::Index(index) => last < index,
        };
        if is_short {
            let lacks = format!("{goal} is not in the backup, which goes up to {end}");
            return Err(Error::Lacks([vec![lacks], missing].concat().join("; ")));
        }
        if let Goal::Index(index) = goal {
            end.index = index;
        }
        pieces.retain(|(name, _)| name.first <= end.index);
        Ok(Stretch { line: line.clone(), pieces, end, goal, is_open, missing })
    }

    /// Returns the total size of the chunks.
    pub fn bytes(&self) -> u64 {
        self.pieces.iter().map(|(name, _)| name.bytes).fold(0, u64::saturating_add)
    }
}
