//! Replay ranges: the log chunks that lead from one state to a later one.

use std::fmt;

use super::{BackupTimeline, Error, ObjectName, timeline::last_contiguous};
use orrery_proto::care::{BackupChunk, Mark};

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreTarget {
    Latest,
    /// The last state at this revision. Users and leases can change without a new revision.
    Revision(i64),
    /// The state after this log entry.
    Index(u64),
}

pub struct ReplayRange {
    pub(super) timeline: BackupTimeline,
    /// Sorted; may overlap.
    pub(super) chunks: Vec<(ObjectName, String)>,
    /// The last entry to apply. The revision and time are those of the last chunk.
    pub end: Mark,
    pub(super) target: RestoreTarget,
    /// Whether the range ends only because the timeline does.
    pub(super) is_open: bool,
    /// Descriptions of lost data after `end` that may belong to the target.
    pub missing: Vec<String>,
}

impl RestoreTarget {
    /// Returns whether the state after the last entry of `name` may be needed for this target.
    pub(super) fn includes(self, name: &ObjectName) -> bool {
        match self {
            RestoreTarget::Latest => true,
            RestoreTarget::Revision(revision) => name.revision <= revision,
            RestoreTarget::Index(index) => name.last <= index,
        }
    }
}

impl fmt::Display for RestoreTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestoreTarget::Latest => f.write_str("the newest state"),
            RestoreTarget::Revision(revision) => write!(f, "revision {revision}"),
            RestoreTarget::Index(index) => write!(f, "log entry {index}"),
        }
    }
}

impl ReplayRange {
    /// Finds the chunks between `from` and `target`.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if the timeline ends before the target revision or index.
    pub async fn find(
        timeline: &BackupTimeline,
        from: Mark,
        target: RestoreTarget,
    ) -> Result<ReplayRange, Error> {
        let mut chunks = timeline.chunks_from(from.index, |dir| target.includes(dir)).await?;
        let lost = timeline.verify_tail(&mut chunks).await?;
        let furthest = last_contiguous(from.index, &chunks).map(|(name, _)| *name);
        let last = furthest.map_or(from.index, |name| name.last);
        let beyond = chunks.split_off(chunks.partition_point(|(name, _)| name.first <= last));
        let overshoot = chunks.iter().map(|(name, _)| *name).find(|name| !target.includes(name));
        let mut end = overshoot.or(furthest).map_or(from, |name| Mark {
            index: name.last,
            revision: name.revision.max(from.revision),
            ..name.mark()
        });
        let is_open = overshoot.is_none() && target != RestoreTarget::Index(last);
        let mut missing = Vec::new();
        if is_open {
            let lost = lost.iter().filter(|(name, _)| name.last > last);
            missing.extend(lost.map(|(_, error)| error.to_string()));
            if let Some((name, path)) = beyond.last() {
                // Chunks are uploaded concurrently, so a leader crash can leave such a gap.
                let chunk = timeline.store.get::<BackupChunk>(path).await;
                if !matches!(chunk.map(|c| c.durable_index), Ok(Some(index)) if index <= last) {
                    missing.push(format!("more data, up to {}, follows a gap", name.mark()));
                }
            }
        }
        let is_short = match target {
            RestoreTarget::Latest => false,
            // Otherwise the final revision is known only after applying the last chunk.
            RestoreTarget::Revision(revision) => {
                end.revision < revision && furthest.is_none_or(|name| name.index == last)
            }
            RestoreTarget::Index(index) => last < index,
        };
        if is_short {
            let message = format!("{target} is not in the backup, which goes up to {end}");
            return Err(Error::NotFound([vec![message], missing].concat().join("; ")));
        }
        if let RestoreTarget::Index(index) = target {
            end.index = index;
        }
        chunks.retain(|(name, _)| name.first <= end.index);
        Ok(ReplayRange { timeline: timeline.clone(), chunks, end, target, is_open, missing })
    }

    /// Returns the target revision if the replay may stop before `end`.
    pub fn revision_before_end(&self) -> Option<i64> {
        let RestoreTarget::Revision(revision) = self.target else { return None };
        (revision != self.end.revision).then_some(revision)
    }

    /// Returns the total size of the chunks.
    pub fn bytes(&self) -> u64 {
        self.chunks.iter().map(|(name, _)| name.bytes).fold(0, u64::saturating_add)
    }
}
