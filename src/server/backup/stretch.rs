//! The pieces that lead from a state to a later one.

use std::fmt;

use super::{Error, Line, Name, line::reach};
use base::proto::{
    care::{BackupPiece, Mark},
    mark::time,
};

/// Which state is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Newest,
    /// The last one that is known to have been there by then, in milliseconds since 1970.
    Time(i64),
    Revision(i64),
    /// That after an entry of the log.
    Index(u64),
}

pub struct Stretch {
    pub(super) line: Line,
    /// In order; some may have the same entries.
    pub(super) pieces: Vec<(Name, String)>,
    /// No entry after this one is applied, and none after the goal's revision is there.
    pub end: Mark,
    pub(super) goal: Goal,
    /// What the backup should have and has not, a sentence each.
    pub missing: Vec<String>,
}

impl Goal {
    /// Whether the state at a name's mark is not beyond it.
    pub(super) fn admits(self, name: &Name) -> bool {
        match self {
            Goal::Newest => true,
            Goal::Time(unix_ms) => name.unix_ms <= unix_ms,
            Goal::Revision(revision) => name.revision <= revision,
            Goal::Index(index) => name.index <= index,
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Goal::Newest => f.write_str("the newest state"),
            Goal::Time(unix_ms) => f.write_str(&time(*unix_ms)),
            Goal::Revision(revision) => write!(f, "revision {revision}"),
            Goal::Index(index) => write!(f, "entry {index} of the log"),
        }
    }
}

impl Stretch {
    /// # Errors
    /// [`Error::Lacks`] if the line does not reach a revision or an entry. For a time it goes as
    /// far as it can.
    pub async fn find(line: &Line, from: Mark, goal: Goal) -> Result<Stretch, Error> {
        let mut pieces = line.pieces_from(from.index, |folder| goal.admits(folder)).await?;
        let lost = line.verify_end(&mut pieces).await?;
        let furthest = reach(from.index, &pieces).map(|(name, _)| *name);
        let last = furthest.map_or(from.index, |name| name.last);
        let beyond = pieces.split_off(pieces.partition_point(|(name, _)| name.first <= last));
        let marks =
            pieces.iter().filter(|(name, _)| goal.admits(name)).map(|(name, _)| name.mark());
        let known = marks.chain([from]).max_by_key(|mark| mark.index).unwrap_or(from);
        let next = pieces.iter().find(|(name, _)| name.index > known.index);
        let (end, is_reached) = match (goal, next) {
            (Goal::Revision(revision), _) if known.revision == revision => (known, true),
            (Goal::Index(index), _) => (Mark { index, ..known }, index <= last),
            (_, Some((_, path))) => (within(&line.target.get(path).await?, known, goal), true),
            (Goal::Newest, None) => (Mark { index: last, ..known }, false),
            (Goal::Time(_) | Goal::Revision(_), None) => (known, false),
        };
        let mut missing = Vec::new();
        if !is_reached {
            missing.extend(lost.iter().map(Error::to_string));
            missing.extend(beyond.last().map(|(name, _)| {
                let (revision, time) = (name.revision, time(name.unix_ms));
                format!("there is more, up to revision {revision} of {time}, but after a gap")
            }));
        }
        if !is_reached && matches!(goal, Goal::Revision(_) | Goal::Index(_)) {
            let (revision, time) = (known.revision, time(known.unix_ms));
            let lacks = format!(
                "{goal} is not in the backup, which goes up to revision {revision} of {time}"
            );
            return Err(Error::Lacks([vec![lacks], missing].concat().join("; ")));
        }
        pieces.retain(|(name, _)| name.first <= end.index);
        Ok(Stretch { line: line.clone(), pieces, end, goal, missing })
    }

    /// Bytes of its pieces.
    pub fn bytes(&self) -> u64 {
        self.pieces.iter().map(|(name, _)| name.bytes).fold(0, u64::saturating_add)
    }
}

/// Where to end, given the first piece whose last mark is beyond the goal, and the mark before.
fn within(piece: &BackupPiece, before: Mark, goal: Goal) -> Mark {
    let mut marks = piece.marks.iter().copied().filter(|mark| mark.index > before.index);
    match goal {
        Goal::Time(unix_ms) => marks.rfind(|mark| mark.unix_ms <= unix_ms),
        Goal::Revision(revision) => {
            marks.find(|mark| mark.revision >= revision).map(|mark| Mark { revision, ..mark })
        }
        Goal::Newest | Goal::Index(_) => None,
    }
    .unwrap_or(before)
}
