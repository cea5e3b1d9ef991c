//! Point-in-time lookup in a timeline.
//!
//! Timestamps never decrease within a directory, because an entry whose time goes backwards gets
//! its own directory. Directory and chunk names therefore reveal every point at which the log
//! crosses a given time, and only those chunks are read.

use std::collections::{BTreeMap, BTreeSet};

use super::{BackupTimeline, Error, ObjectName, entries};
use orrery_proto::care::{BackupChunk, Coverage, Mark};

/// Number of directories whose first chunk is read to find the nearest covered times.
const NEAREST_DIRS: usize = 16;

/// The marks of a timeline collected so far, by log index.
#[derive(Default)]
struct MarkIndex {
    marks: BTreeMap<u64, Mark>,
    /// Indexes whose state is known to last until the next mark.
    contiguous: BTreeSet<u64>,
    /// Indexes whose time appears in an object name.
    named: BTreeSet<u64>,
}

impl BackupTimeline {
    /// Returns this timeline's coverage of `unix_ms`, starting at its oldest checkpoint.
    pub(super) async fn coverage(&self, unix_ms: i64) -> Result<Coverage, Error> {
        let Some(oldest) = self.checkpoints().await?.first().copied() else {
            return Ok(Coverage::resolve(&[], unix_ms));
        };
        let (mut dirs, mut marks) = (self.log_dirs().await?.0, MarkIndex::default());
        let crosses =
            |from: &ObjectName, to: &ObjectName| (from.unix_ms..=to.unix_ms).contains(&unix_ms);
        for (i, dir) in dirs.iter().enumerate() {
            marks.add_name(dir);
            if dirs.get(i + 1).is_some_and(|next| !crosses(dir, next)) {
                continue;
            }
            let (chunks, mut prev) = (self.chunks(dir).await?, *dir);
            for (i, (name, path)) in chunks.iter().enumerate() {
                marks.add_name(name);
                if crosses(&prev, name) || i + 1 == chunks.len() {
                    // Two leaders uploaded the same entries, each with its own marks.
                    if i > 0 && name.first <= prev.last {
                        marks.add_chunk(self.store.get(&chunks[i - 1].1).await)?;
                    }
                    marks.add_chunk(self.store.get(path).await)?;
                }
                prev = *name;
            }
        }
        let coverage = marks.coverage(oldest.last, unix_ms);
        if !coverage.states.is_empty() {
            return Ok(coverage);
        }
        dirs.sort_by_key(|dir| dir.unix_ms.abs_diff(unix_ms));
        for dir in dirs.iter().take(NEAREST_DIRS) {
            if let Some((_, path)) = self.chunks(dir).await?.first() {
                marks.add_chunk(self.store.get(path).await)?;
            }
        }
        let mut coverage = marks.coverage(oldest.last, unix_ms);
        if let Some(checkpoint) = ignore_lost(self.checkpoint(&oldest).await)? {
            coverage.merge(Coverage::resolve(checkpoint.mark.as_slice(), unix_ms));
        }
        Ok(coverage)
    }
}

impl MarkIndex {
    fn add_name(&mut self, name: &ObjectName) {
        self.named.insert(name.index);
        self.marks.entry(name.last).or_insert(Mark { index: name.last, ..name.mark() }.untimed());
    }

    fn add_chunk(&mut self, read: Result<BackupChunk, Error>) -> Result<(), Error> {
        let Some(chunk) = ignore_lost(read)? else { return Ok(()) };
        let mut marks = entries::marks(&chunk);
        let span = marks[0].index..marks[marks.len() - 1].index;
        // Earlier releases may have carried over the time of a previous entry.
        if chunk.durable_index.is_none() && !self.named.contains(&marks[0].index) {
            marks.remove(0);
        }
        self.marks.extend(marks.into_iter().map(|mark| (mark.index, mark)));
        let from_start = self.marks.range(span.start..).map(|(index, _)| index);
        self.contiguous.extend(from_start.take_while(|index| span.contains(index)));
        Ok(())
    }

    fn coverage(&self, from: u64, unix_ms: i64) -> Coverage {
        let mut marks = Vec::new();
        for (index, mark) in self.marks.range(from..) {
            marks.push(*mark);
            marks.extend((!self.contiguous.contains(index)).then(|| mark.untimed()));
        }
        Coverage::resolve(&marks, unix_ms)
    }
}

fn ignore_lost<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    read.map(Some).or_else(|error| if error.is_object_lost() { Ok(None) } else { Err(error) })
}
