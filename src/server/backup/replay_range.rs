//! The pieces that lead from a state to a later one.

use std::fmt;

use super::{Error, Line, Name, timeline::reach};
use base::proto::care::{BackupPiece, Mark};

/// Which state is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Newest,
    /// The last state with this revision: users and leases change without making one.
    Revision(i64),
    /// That after an entry of the log.
    Index(u64),
}

pub struct Stretch {
    pub(super) line: Line,
    /// In order; some may have the same entries.
    pub(super) pieces: Vec<(Name, String)>,
    /// No entry after this one is applied. Its revision and time are those of the last piece.
    pub end: Mark,
    pub(super) goal: Goal,
    /// Whether it stops only because the line has no more.
    pub(super) is_open: bool,
    /// What is lost after its end and may belong to the goal, a sentence each.
    pub missing: Vec<String>,
}

impl Goal {
    /// Whether the state after a name's last entry may be needed for it.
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
            Goal::Index(index) => write!(f, "entry {index} of the log"),
        }
    }
}

impl Stretch {
    /// # Errors
    /// [`Error::Lacks`] if the line does not reach a revision or an entry.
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
                // Pieces are written concurrently, so a leader that dies may leave such a gap.
                let durable = line.target.get::<BackupPiece>(path).await.map(|it| it.durable_index);
                if !matches!(durable, Ok(Some(index)) if index <= last) {
                    missing.push(format!("there is more, up to {}, but after a gap", name.mark()));
                }
            }
        }
        let is_short = match goal {
            Goal::Newest => false,
            // Otherwise only applying the last piece tells its revision.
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

    /// Bytes of its pieces.
    pub fn bytes(&self) -> u64 {
        self.pieces.iter().map(|(name, _)| name.bytes).fold(0, u64::saturating_add)
    }
}
