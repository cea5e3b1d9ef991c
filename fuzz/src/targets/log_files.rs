//! Fuzzes opening a Raft log directory with arbitrary file contents.
//!
//! The input is a flags byte and the length of the first segment in 8-byte words, followed by the
//! first and second segment files.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use futures::executor::block_on;

use super::Script;
use crate::memory;
use orrery_raft_log::{
    Entry, EntryKind, FaultyFs, Log, Options, State, Writer,
    record::{self, RECORD_HEADER_BYTES, Record},
    segment::{self, HEADER_BYTES, Header},
};
use orrery_types::LogId;

/// Flags in the first input byte.
pub(crate) mod flags {
    /// Do not zero-pad the first file to the segment size.
    pub(crate) const FIRST_UNPADDED: u8 = 1;
    /// Do not zero-pad the second file.
    pub(crate) const SECOND_UNPADDED: u8 = 2;
    /// Skip a sequence number between the two files.
    pub(crate) const GAP: u8 = 4;
    /// Add a spare file recycled from the first segment.
    pub(crate) const SPARE: u8 = 8;
}

/// Length of the input prefix before the file contents.
const SETTINGS_BYTES: usize = 3;

pub(crate) const SEGMENT_BYTES: u64 = 4096;

/// Fixed allowance for the recovery window and new segments, plus slack.
const MEMORY_BYTES: usize = 4 << 20;
/// An empty entry is 29 bytes encoded and 64 in memory, doubled while its `Vec` grows. Everything
/// is also rewritten to the in-memory files.
const MEMORY_PER_BYTE: usize = 32;

pub(crate) fn options() -> Options {
    Options::new("/log", SEGMENT_BYTES, 0)
}

pub fn run(input: &[u8]) {
    let mut script = Script(input);
    let (flags, words) = (script.byte(), script.number());
    let (first, second) = script.0.split_at((words * 8).min(script.0.len()));
    let files = FaultyFs::new(1);
    let (mut verified, mut all_valid) = (Vec::new(), true);
    let mut put = |name: &str, bytes: &[u8], unpadded: bool| {
        let mut content = bytes.to_vec();
        if !unpadded {
            content.resize(content.len().next_multiple_of(SEGMENT_BYTES as usize), 0);
        }
        verified.extend(entries_in(&content));
        all_valid &= is_valid(&content);
        files.set_content(&options().dir.join(name), content);
    };
    put(&segment::file_name(1), first, flags & flags::FIRST_UNPADDED != 0);
    if !second.is_empty() {
        let sequence = if flags & flags::GAP == 0 { 2 } else { 3 };
        put(&segment::file_name(sequence), second, flags & flags::SECOND_UNPADDED != 0);
    }
    if flags & flags::SPARE != 0 {
        let content = files.content(&Path::new("/log").join(segment::file_name(1)));
        files.set_content(&options().dir.join("spare-0"), content.expect("file exists"));
    }
    let bytes_max = MEMORY_BYTES + MEMORY_PER_BYTE * (input.len() + SEGMENT_BYTES as usize);
    memory::bounded(bytes_max, || open(&files, &verified, all_valid));
}

fn open(files: &FaultyFs, verified: &[Entry], is_valid: bool) {
    let Ok((log, writer)) = Log::open(Arc::new(files.clone()), options()) else { return };
    let entries = match log.entries(0..u64::MAX, usize::MAX) {
        Ok(entries) => entries,
        Err(error) if is_valid => panic!("failed to read entries verified on open: {error}"),
        Err(_) => return,
    };
    for pair in entries.windows(2) {
        assert_eq!(pair[0].id.index + 1, pair[1].id.index, "gap in log");
    }
    for entry in &entries {
        assert!(verified.contains(entry), "no record holds {entry:?}");
    }
    check_append(files, log, writer, entries, is_valid);
}

/// Checks that the recovered log accepts an append and keeps its entries across a reopen.
fn check_append(files: &FaultyFs, log: Log, writer: Writer, entries: Vec<Entry>, is_valid: bool) {
    let index = log.state().last.map_or(0, |last| last.index.saturating_add(1));
    let id = LogId { term: u64::MAX, node: 1, index };
    let entry = Entry { id, kind: EntryKind::Blank, payload: Bytes::new() };
    log.append(vec![entry.clone()], Box::new(|_| ())); // rejected if the index would overflow
    let state = log.state();
    drop(log);
    block_on(writer.run());

    let (log, writer) = Log::open(Arc::new(files.clone()), options()).expect("failed to reopen");
    // The stored commit index may exceed the log. It is clamped, so it grows with the log.
    assert_eq!(State { committed: state.committed, ..log.state() }, state);
    if is_valid {
        let mut expected = entries;
        if state.last == Some(id) {
            expected.push(entry);
        }
        assert_eq!(log.entries(0..u64::MAX, usize::MAX).expect("failed to read"), expected);
    }
    drop((log, writer));
}

/// Returns whether the header describes a possible log state. An impossible header has a valid
/// checksum here by construction; in production the odds are 1 in 4 billion.
fn is_valid(content: &[u8]) -> bool {
    let Ok(Header { meta, .. }) = Header::decode(content) else { return true };
    let State { purged, last, .. } = meta.state;
    let after = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
    after(purged) <= after(last) && after(purged) <= meta.first
}

/// Returns the entries of a segment up to the first record with a bad checksum.
fn entries_in(content: &[u8]) -> Vec<Entry> {
    let Ok(header) = Header::decode(content) else { return Vec::new() };
    let (bytes, mut pos) = (Bytes::copy_from_slice(content), header.start());
    let mut entries = Vec::new();
    while let Some(size) = size_at(&bytes, pos.offset as usize) {
        let record = bytes.slice(pos.offset as usize..pos.offset as usize + size);
        let stored = u32::from_le_bytes(record[4..8].try_into().expect("four bytes"));
        if record[12] == 0 || stored != checksum(&record, pos.chain) {
            break;
        }
        let frame = record::parse_frame(&record, pos.chain).expect("checksum is valid");
        if let Ok(Record::Entries(more)) = frame.decode() {
            entries.extend(more);
        }
        (pos.offset, pos.chain) = (pos.offset + size as u64, stored);
    }
    entries
}

/// Returns the size of the record at `pos`, if it is complete.
fn size_at(bytes: &[u8], pos: usize) -> Option<usize> {
    let header = bytes.get(pos..pos + RECORD_HEADER_BYTES)?;
    let length = u32::from_le_bytes(header[..4].try_into().ok()?) as usize;
    let size = (RECORD_HEADER_BYTES + length).next_multiple_of(8);
    (pos + size <= bytes.len()).then_some(size)
}

fn checksum(record: &[u8], chain: u32) -> u32 {
    crc32c_append(crc32c_append(chain, &record[..4]), &record[8..])
}

/// Repairs the checksums of most mutated inputs. Otherwise the code behind a checksum would almost
/// never be reached.
pub fn fix_up(input: &mut [u8], seed: u32) {
    let Some((settings, files)) = input.split_at_mut_checked(SETTINGS_BYTES) else { return };
    if seed.is_multiple_of(4) {
        return;
    }
    let words = usize::from(u16::from_le_bytes([settings[1], settings[2]]));
    let (first, second) = files.split_at_mut((words * 8).min(files.len()));
    let end = fix_segment(first, seed);
    let header = second.first_chunk_mut::<HEADER_BYTES>().zip(end);
    if let Some((header, (offset, chain))) = header.filter(|_| !seed.is_multiple_of(5)) {
        header[40..48].copy_from_slice(&(offset as u64).to_le_bytes());
        header[48..52].copy_from_slice(&chain.to_le_bytes());
    }
    fix_segment(second, seed);
}

/// Repairs a segment's checksums. Returns the end offset and the final chained checksum.
fn fix_segment(segment: &mut [u8], seed: u32) -> Option<(usize, u32)> {
    let (header, _) = segment.split_first_chunk_mut::<HEADER_BYTES>()?;
    let salt: [u8; 8] = header[24..32].try_into().expect("eight bytes");
    let (covered, crc) = header.split_at_mut(HEADER_BYTES - 4);
    let mut chain = crc32c(covered);
    crc.copy_from_slice(&chain.to_le_bytes());
    let mut pos = HEADER_BYTES;
    while let Some(size) = size_at(segment, pos) {
        let record = &mut segment[pos..pos + size];
        // Zeros mark the end of written data. Some chains are deliberately left broken.
        if record[12] == 0 || seed as usize % 97 == pos / 8 % 97 {
            break;
        }
        let is_mark = record[12] == 6 && record[..4] == 32u32.to_le_bytes();
        if is_mark {
            record[16..24].copy_from_slice(&salt);
            record[24..32].copy_from_slice(&(pos as u64).to_le_bytes());
            let inner = crc32c(&record[16..40]).rotate_right(15);
            record[40..44].copy_from_slice(&inner.to_le_bytes());
        }
        chain = checksum(record, chain);
        record[4..8].copy_from_slice(&chain.to_le_bytes());
        pos += size;
    }
    Some((pos, chain))
}
