//! Crash recovery for the Raft log.
//!
//! Recovery replays the segments oldest first, verifying each checksum chain and rebuilding the log
//! metadata and the record index. Where the last segment's chain ends, it must distinguish a torn
//! write, which was never acknowledged and can be dropped, from corruption of acknowledged data.
//! Sync marks decide this: the writer appends one after each fdatasync and before it acknowledges
//! the batch.
//!
//! # Example
//!
//! Entries 1 to 3 are acknowledged, and the member crashes while writing entry 4. `mark(n)` states
//! that all bytes before offset `n` are durable.
//!
//! ```text
//! 0        512           800         848       1000         1048      1200
//! | header | entries 1-2 | mark(800) | entry 3 | mark(1000) | entry 4 | zeros
//!
//! entry 4 is intact:
//!     The chain ends at 1200, followed by zeros. Rewrite and sync 1000..1200, append
//!     mark(1200) and continue in this segment. The log holds entries 1-4.
//!
//! entry 4 is torn:
//!     The chain breaks at 1048, and no later mark exists. Rewrite and sync 1000..1048,
//!     start a new segment and truncate this one at 1048. The log holds entries 1-3.
//!
//! entry 3 has a flipped bit:
//!     The chain breaks at 848. Scanning the remainder finds mark(1000), which proves that
//!     the record was durable. Fail with Error::Corrupt at offset 848.
//! ```
//!
//! # Invariants
//!
//! 1. No file is modified until the whole log has been read and verified.
//! 2. Only the last segment can have a torn tail. Every other segment must end at the offset and
//!    checksum in its successor's header, with the same metadata (apart from `committed`).
//! 3. A record covered by a sync mark is either recovered or reported as corrupt, never dropped.
//! 4. Every entry from the first unpurged one to the last is present. Segments before a gap in the
//!    sequence numbers are retired files that reappeared, and are deleted.
//! 5. Every recovered record is durable on return. Bytes that no mark covers are rewritten before
//!    the sync, because a failed fsync may have left them clean in the page cache.
//! 6. Writing resumes in the last segment only if its remainder is all zeros, so new records never
//!    mix with torn ones that have the same salt. It never resumes in an encrypted segment, whose
//!    key stream a lost write may have used, nor in a plain one if there is an active key.
//! 7. The returned commit index does not exceed the last index.
//! 8. The segment that the marker names exists, or a later one does. No record is written to a
//!    segment before the marker names it.

use std::{collections::VecDeque, io, sync::Arc};

use bytes::Bytes;

use super::{
    Error,
    directory::LogDir,
    extents::{Extent, Extents},
    metadata::{LogMetadata, index_after},
    record::{self, ALIGNMENT, Frame, MARK_BYTES, RECORD_HEADER_BYTES, Record},
    segment::{ActiveSegment, Header, Position, Segment},
};

/// Read-ahead size. A larger record is read in one piece.
const WINDOW_BYTES: usize = 1 << 20;

pub(super) struct RecoveredLog {
    pub meta: LogMetadata,
    pub extents: Extents,
    /// Live segments, oldest first. The last one is active.
    pub segments: VecDeque<Arc<Segment>>,
    pub active: ActiveSegment,
}

/// The state rebuilt from the records replayed so far.
struct Replay {
    group: u32,
    meta: LogMetadata,
    extents: Extents,
    /// Unpurged entries below this index were in segments that no longer exist.
    missing_before: u64,
}

/// The end of a segment's valid records.
struct Tail {
    end: Position,
    /// The durable offset according to the last sync mark.
    durable: u64,
    /// True if the last record is a sync mark.
    marked: bool,
}

/// The bytes after the last valid record.
enum Remainder {
    Zeros,
    /// A torn write, or stale data in a recycled file.
    Garbage,
}

/// Recovers the log in `dir` and prepares it for writing.
pub(super) fn recover(dir: &mut LogDir) -> Result<RecoveredLog, Error> {
    let sequences = dir.scan()?;
    dir.check_newest(sequences.last().copied())?;
    // Segments are removed oldest first, but a removed one may reappear after a crash.
    let consecutive = sequences.windows(2).rev().take_while(|pair| pair[0] + 1 == pair[1]).count();
    let (stale, live) = sequences.split_at(sequences.len().saturating_sub(consecutive + 1));
    let mut opened =
        live.iter().map(|sequence| dir.open(*sequence)).collect::<Result<Vec<_>, _>>()?;
    let Some((newest, newest_header)) = opened.pop() else {
        return create_empty(dir);
    };
    let oldest = opened.first().map_or(&newest_header, |(_, header)| header);
    let mut replay = Replay::new(dir.group, oldest.meta);
    for (position, (segment, header)) in opened.iter().enumerate() {
        let next = opened.get(position + 1).map_or((&newest, &newest_header), |(s, h)| (s, h));
        replay.apply_sealed(segment, header, next)?;
    }
    let tail = replay.apply_segment(&newest, &newest_header, None)?;
    let rest = scan_remainder(&newest, &newest_header, &tail)?;
    replay.check_complete(dir)?;

    let mut segments: VecDeque<_> = opened.into_iter().map(|(segment, _)| segment.into()).collect();
    let newest = Arc::new(newest);
    segments.push_back(newest.clone());
    let active = resume(dir, &newest, newest_header, tail, rest, replay.meta)?;
    if Arc::ptr_eq(&newest, &active.segment) {
        debug_assert!(active.header.key.is_none(), "invariant 6: a key stream would be reused");
    } else {
        segments.push_back(active.segment.clone());
    }
    drop(newest);
    dir.remove(stale)?;
    dir.retire(replay.extents.take_obsolete(&mut segments))?;
    dir.maintain_spares()?;
    let Replay { mut meta, extents, .. } = replay;
    let state = &mut meta.state;
    // The log reached the commit index when it was saved. If the last of those entries were not
    // durable, the remaining ones are still committed.
    if state.committed.map(|id| id.index) > state.last.map(|id| id.index) {
        state.committed = state.last;
    }
    Ok(RecoveredLog { meta, extents, segments, active })
}

/// Creates an empty log.
fn create_empty(dir: &mut LogDir) -> Result<RecoveredLog, Error> {
    let meta = LogMetadata::default();
    let active = dir.activate(1, None, meta, 0)?;
    dir.maintain_spares()?;
    let segments = VecDeque::from([active.segment.clone()]);
    Ok(RecoveredLog { meta, extents: Extents::default(), segments, active })
}

/// Makes the recovered records durable and returns the segment to append to.
fn resume(
    dir: &mut LogDir,
    newest: &Arc<Segment>,
    header: Header,
    tail: Tail,
    rest: Remainder,
    meta: LogMetadata,
) -> io::Result<ActiveSegment> {
    // Bytes that no sync mark covers may exist only in the page cache, and after a failed fsync
    // another fsync would skip them. Rewriting them marks the pages dirty again.
    let mut unsynced = vec![0; (tail.end.offset - tail.durable) as usize];
    newest.file.read_at(&mut unsynced, tail.durable)?;
    newest.file.write_at(&unsynced, tail.durable)?;
    newest.file.sync()?;
    dir.sync()?;
    match rest {
        Remainder::Zeros if header.key.is_none() && dir.keys.active().is_none() => {
            dir.record_newest(newest.sequence)?;
            let segment = newest.clone();
            let end = tail.end;
            let zeroed = tail.end.offset;
            let mut active =
                ActiveSegment { segment, header, tail: end, durable: end, zeroed, avg_write: 0 };
            if !tail.marked {
                active.mark_durable()?;
            }
            Ok(active)
        }
        Remainder::Zeros | Remainder::Garbage => {
            let end = Some(tail.end);
            let active = dir.activate(newest.sequence + 1, end, meta, 0)?;
            // Release the unused remainder of the old segment.
            newest.file.truncate(tail.end.offset)?;
            Ok(active)
        }
    }
}

/// A comparison with this is fast even in a build without optimization.
static ZEROS: [u8; 4096] = [0; 4096];

/// Scans past the last valid record for a sync mark with a higher durable offset. Such a mark
/// proves that corruption, not a torn write, broke the chain.
fn scan_remainder(segment: &Segment, header: &Header, tail: &Tail) -> Result<Remainder, Error> {
    let mut window = Window::new(segment, header.capacity);
    let mut offset = tail.end.offset;
    let mut rest = Remainder::Zeros;
    while offset < header.capacity {
        let bytes = window.get(offset, WINDOW_BYTES)?;
        if bytes.chunks(ZEROS.len()).any(|part| part != &ZEROS[..part.len()]) {
            rest = Remainder::Garbage;
            let was_synced = record::find_marks(&bytes, offset, header.salt)
                .any(|mark| mark.durable > tail.end.offset);
            if was_synced {
                let reason = "checksum mismatch in synced record";
                return Err(corrupt(segment, tail.end.offset, reason));
            }
        }
        // A mark may straddle the end of the window.
        let overlap = if bytes.len() > 2 * MARK_BYTES { MARK_BYTES } else { 0 };
        let last = offset + bytes.len() as u64 >= header.capacity;
        offset += (bytes.len() - if last { 0 } else { overlap }) as u64;
    }
    Ok(rest)
}

impl Replay {
    fn new(group: u32, meta: LogMetadata) -> Replay {
        let missing_before = meta.next_index();
        Replay { group, meta, extents: Extents::default(), missing_before }
    }

    /// Replays a sealed segment, and verifies its end and metadata against the next header.
    fn apply_sealed(
        &mut self,
        segment: &Segment,
        header: &Header,
        (next, next_header): (&Segment, &Header),
    ) -> Result<(), Error> {
        let Some(end) = next_header.previous else {
            return Err(corrupt(next, 0, "header has no link to previous segment"));
        };
        self.apply_segment(segment, header, Some(end))?;
        // `committed` may differ: an earlier recovery may have clamped it to a shorter log.
        let mut expected = self.meta;
        expected.state.committed = next_header.meta.state.committed;
        if next_header.meta != expected {
            return Err(corrupt(next, 0, "header does not match previous segment"));
        }
        Ok(())
    }

    /// Replays a segment's records up to `end`, or up to the first invalid record if `None`.
    fn apply_segment(
        &mut self,
        segment: &Segment,
        header: &Header,
        end: Option<Position>,
    ) -> Result<Tail, Error> {
        let limit = end.map_or(header.capacity, |end| end.offset);
        let size = segment.file.size()?;
        if size < limit {
            return Err(corrupt(segment, size, "file is truncated"));
        }
        let mut window = Window::new(segment, limit);
        let start = header.start();
        let mut tail = Tail { end: start, durable: start.offset, marked: false };
        while let Some(frame) = window.frame(tail.end)? {
            let pos = tail.end;
            let corrupt_at = |reason| corrupt(segment, pos.offset, reason);
            tail.end = Position { offset: pos.offset + frame.size as u64, chain: frame.chain };
            match self.apply_record(&frame, pos, segment.sequence).map_err(corrupt_at)? {
                Some(mark) if (mark.salt, mark.offset) != (header.salt, pos.offset) => {
                    return Err(corrupt_at("sync mark has wrong salt or offset"));
                }
                Some(mark) => (tail.durable, tail.marked) = (mark.durable, true),
                None => tail.marked = false,
            }
        }
        match end {
            Some(end) if end != tail.end => {
                Err(corrupt(segment, tail.end.offset, "checksum mismatch in synced record"))
            }
            Some(_) | None => Ok(tail),
        }
    }

    /// Applies the record at `pos`, and returns it if it is a sync mark.
    fn apply_record(
        &mut self,
        frame: &Frame,
        pos: Position,
        sequence: u64,
    ) -> Result<Option<record::SyncMark>, &'static str> {
        if frame.group != self.group {
            return Err("record belongs to another Raft group");
        }
        match frame.decode().map_err(|record::Malformed| "malformed record")? {
            Record::Entries(entries) => {
                if !self.meta.can_append(&entries) {
                    return Err("entries are not contiguous");
                }
                let first = entries[0].id.index;
                self.extents.push(Extent {
                    first,
                    count: entries.len() as u32,
                    chain: pos.chain,
                    sequence,
                    offset: pos.offset,
                    size: frame.size as u32,
                });
                self.missing_before = self.missing_before.min(first);
                self.meta.append(&entries);
            }
            Record::Vote(vote) => self.meta.state.vote = Some(vote),
            Record::TruncateAfter(last) => {
                self.meta.truncate_after(last);
                self.extents.truncate(index_after(last));
                self.missing_before = self.missing_before.min(index_after(last));
            }
            Record::PurgeTo(upto) => {
                self.meta.purge(upto);
                self.extents.drop_before(index_after(Some(upto)));
            }
            Record::Committed(committed) => self.meta.state.committed = committed,
            Record::Mark(mark) => return Ok(Some(mark)),
        }
        Ok(None)
    }

    fn check_complete(&self, dir: &LogDir) -> Result<(), Error> {
        let first = self.meta.first;
        if first < self.missing_before {
            return Err(Error::Missing { dir: dir.dir(), first, last: self.missing_before - 1 });
        }
        Ok(())
    }
}

/// A read-ahead buffer over a segment file.
struct Window<'a> {
    segment: &'a Segment,
    /// Reads stop at this offset.
    limit: u64,
    start: u64,
    bytes: Bytes,
}

impl Window<'_> {
    fn new(segment: &Segment, limit: u64) -> Window<'_> {
        Window { segment, limit, start: 0, bytes: Bytes::new() }
    }

    /// Returns `size` bytes at `offset`, or fewer at the limit.
    fn get(&mut self, offset: u64, size: usize) -> io::Result<Bytes> {
        let left = usize::try_from(self.limit.saturating_sub(offset)).unwrap_or(usize::MAX);
        let size = size.min(left);
        let buffered = self.start..self.start + self.bytes.len() as u64;
        if offset < buffered.start || offset + size as u64 > buffered.end {
            let bytes = self.segment.read(offset, size.max(WINDOW_BYTES).min(left))?;
            self.start = offset;
            self.bytes = Bytes::from(bytes);
        }
        let skip = (offset - self.start) as usize;
        Ok(self.bytes.slice(skip..skip + size))
    }

    /// Returns the record at `pos` if its checksum is valid.
    fn frame(&mut self, pos: Position) -> io::Result<Option<Frame>> {
        debug_assert!(pos.offset.is_multiple_of(ALIGNMENT as u64));
        let header = self.get(pos.offset, RECORD_HEADER_BYTES)?;
        let Some(size) = record::peek_size(&header) else { return Ok(None) };
        if size as u64 > self.limit - pos.offset {
            return Ok(None);
        }
        let bytes = self.get(pos.offset, size)?;
        Ok(record::parse_frame(&bytes, pos.chain))
    }
}

fn corrupt(segment: &Segment, offset: u64, reason: &'static str) -> Error {
    Error::Corrupt { file: segment.path.clone(), offset, reason }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use proptest::prelude::*;

    use super::*;
    use crate::{Entry, EntryKind, FaultyFs, Log, Options, State, record::SyncMark, segment};
    use orrery_types::{LogId, Vote};

    /// Generates numbers biased towards boundary values.
    fn number() -> impl Strategy<Value = u64> {
        prop_oneof![0..4u64, 500..600u64, (u64::MAX - 3)..=u64::MAX, any::<u64>()]
    }

    fn log_id() -> impl Strategy<Value = LogId> {
        (number(), number()).prop_map(|(term, index)| LogId { term, node: 1, index })
    }

    fn meta() -> impl Strategy<Value = LogMetadata> {
        let id = || prop::option::of(log_id());
        (id(), id(), id(), number()).prop_map(|(committed, purged, last, first)| {
            let vote = Some(Vote { term: first, node: 1, committed: false });
            LogMetadata { state: State { vote, committed, purged, last }, first }
        })
    }

    fn record() -> impl Strategy<Value = Record> {
        prop_oneof![
            (log_id(), 1..4u64).prop_map(|(first, count)| {
                let entry = |index| Entry {
                    id: LogId { index, ..first },
                    kind: EntryKind::Command,
                    payload: Bytes::new(),
                };
                let end = first.index.saturating_add(count);
                Record::Entries((first.index..end).map(entry).collect())
            }),
            prop::option::of(log_id()).prop_map(Record::TruncateAfter),
            log_id().prop_map(Record::PurgeTo),
            prop::option::of(log_id()).prop_map(Record::Committed),
            (number(), number()).prop_map(|(offset, durable)| Record::Mark(SyncMark {
                salt: 7,
                offset,
                durable
            })),
        ]
    }

    /// Generates a segment with valid checksums but arbitrary field values.
    fn file(sequence: u64) -> impl Strategy<Value = Vec<u8>> {
        let records = prop::collection::vec(record(), 0..5);
        let previous = prop::option::of(number());
        let shape = (any::<bool>(), meta(), prop::option::of(0..1usize << 11));
        (number(), previous, shape, records).prop_map(
            move |(capacity, previous, (valid, meta, len), records)| {
                let header = Header {
                    group: 0,
                    sequence,
                    salt: 7,
                    capacity: if valid { 2048 } else { capacity },
                    previous: previous.map(|offset| Position { offset, chain: 0 }),
                    meta: if valid { LogMetadata::default() } else { meta },
                    key: None,
                };
                let (mut bytes, mut chain) = (header.encode(), header.start().chain);
                for record in &records {
                    chain = record::encode(&mut bytes, chain, 0, record);
                }
                bytes.resize(2048, 0);
                bytes.truncate(len.unwrap_or(2048));
                bytes
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn arbitrary_segments_never_panic(one in file(1), two in prop::option::of(file(2))) {
            let (files, dir) = (FaultyFs::new(1), PathBuf::from("/log"));
            for (sequence, bytes) in [(1, Some(one)), (2, two)] {
                if let Some(bytes) = bytes {
                    files.set_content(&Path::new(&dir).join(segment::file_name(sequence)), bytes);
                }
            }
            let options = Options::new(dir, 4096, 0);
            if let Ok((log, writer)) = Log::open(Arc::new(files), options) {
                let _ = log.entries(0..u64::MAX, usize::MAX);
                let last = log.state().last;
                let id = LogId { term: 9, node: 1, index: index_after(last) };
                let entry = Entry { id, kind: EntryKind::Blank, payload: Bytes::new() };
                log.append(vec![entry], Box::new(|_| ()));
                log.truncate_after(last);
                log.purge(id);
                drop(log);
                futures::executor::block_on(writer.run());
            }
        }
    }
}
