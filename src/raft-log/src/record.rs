//! Log record encoding. All functions are pure and accept arbitrary input.
//!
//! A record is little-endian and zero-padded to a multiple of 8 bytes:
//!
//! | bytes | field |
//! | --- | --- |
//! | 0..4 | payload length, excluding padding |
//! | 4..8 | CRC32C of all other bytes including padding, seeded with the previous record's |
//! | 8..12 | Raft group |
//! | 12 | record type |
//! | 13..16 | zero |
//! | 16.. | payload |

use bytes::{Buf, BufMut, Bytes};
use crc32c::{crc32c, crc32c_append};

use super::{Entry, EntryKind};
use orrery_types::{LogId, Vote};

/// Size of the header that precedes the payload.
pub const RECORD_HEADER_BYTES: usize = 16;

/// Record alignment. A scan for sync marks only needs to check aligned offsets.
pub const ALIGNMENT: usize = 8;

/// Size of a sync mark, including its record header.
pub const MARK_BYTES: usize = RECORD_HEADER_BYTES + MARK_PAYLOAD_BYTES;

/// Maximum entry payload size. Keeps every length well within 32 bits.
pub const ENTRY_BYTES_MAX: usize = 1 << 29;

const MARK_PAYLOAD_BYTES: usize = 32;

/// Size of an entry's term, node, index, kind and length fields.
const ENTRY_HEADER_BYTES: usize = 29;

/// Larger appends are split across records, because reading an entry reads its whole record.
const ENTRIES_PAYLOAD_BYTES: usize = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    Entries(Vec<Entry>),
    Vote(Vote),
    TruncateAfter(Option<LogId>),
    PurgeTo(LogId),
    Committed(Option<LogId>),
    Mark(SyncMark),
}

/// Records a segment's durable offset. Verifiable without the checksum chain, and valid only at one
/// offset of one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncMark {
    /// The segment's salt.
    pub salt: u64,
    /// Offset of this mark's record in the segment.
    pub offset: u64,
    /// Everything before this offset was durable when the mark was written.
    pub durable: u64,
}

/// A record whose checksum is verified but whose payload is not yet decoded.
#[derive(Clone, Debug)]
pub struct Frame {
    pub group: u32,
    pub payload: Bytes,
    /// Size of the whole record.
    pub size: usize,
    /// This record's checksum, which seeds the next one.
    pub chain: u32,
    kind: u8,
}

/// A record with a valid checksum but invalid content, caused by a newer release or a bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

#[derive(Clone, Copy)]
enum Kind {
    // 0 is reserved, so that zero-filled space never parses as a record.
    Entries = 1,
    Vote = 2,
    TruncateAfter = 3,
    PurgeTo = 4,
    Committed = 5,
    Mark = 6,
}

/// Appends a record to `buf` and returns the updated checksum chain.
pub fn encode(buf: &mut Vec<u8>, chain: u32, group: u32, record: &Record) -> u32 {
    match record {
        Record::Entries(entries) => encode_entries(buf, chain, group, entries),
        Record::Vote(vote) => put_frame(buf, chain, group, Kind::Vote, |buf| {
            put_vote(buf, Some(*vote));
        }),
        Record::TruncateAfter(last) => {
            put_frame(buf, chain, group, Kind::TruncateAfter, |buf| put_log_id(buf, *last))
        }
        Record::PurgeTo(upto) => {
            put_frame(buf, chain, group, Kind::PurgeTo, |buf| put_log_id(buf, Some(*upto)))
        }
        Record::Committed(committed) => {
            put_frame(buf, chain, group, Kind::Committed, |buf| put_log_id(buf, *committed))
        }
        Record::Mark(mark) => put_frame(buf, chain, group, Kind::Mark, |buf| {
            let start = buf.len();
            buf.put_u64_le(mark.salt);
            buf.put_u64_le(mark.offset);
            buf.put_u64_le(mark.durable);
            buf.put_u32_le(mark_checksum(&buf[start..]));
            buf.put_u32_le(0);
        }),
    }
}

/// Like [`encode`] for [`Record::Entries`], but borrows the entries.
pub fn encode_entries(buf: &mut Vec<u8>, chain: u32, group: u32, entries: &[Entry]) -> u32 {
    buf.reserve(entries_size(entries));
    put_frame(buf, chain, group, Kind::Entries, |buf| {
        buf.put_u32_le(entries.len() as u32);
        for Entry { id, kind, payload } in entries {
            buf.put_u64_le(id.term);
            buf.put_u64_le(id.node);
            buf.put_u64_le(id.index);
            buf.put_u8(*kind as u8);
            buf.put_u32_le(payload.len() as u32);
            buf.put_slice(payload);
        }
    })
}

/// Returns the encoded size of a record with `entries`.
pub fn entries_size(entries: &[Entry]) -> usize {
    let payloads: usize =
        entries.iter().map(|entry| ENTRY_HEADER_BYTES + entry.payload.len()).sum();
    (RECORD_HEADER_BYTES + 4 + payloads).next_multiple_of(ALIGNMENT)
}

/// Splits `entries` into one slice per record.
pub fn split(mut entries: &[Entry]) -> impl Iterator<Item = &[Entry]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            bytes += ENTRY_HEADER_BYTES + entry.payload.len();
            bytes <= ENTRIES_PAYLOAD_BYTES
        };
        let count = entries.iter().take_while(fits).count().max(1).min(entries.len());
        let (record, rest) = entries.split_at(count);
        entries = rest;
        (!record.is_empty()).then_some(record)
    })
}

/// Returns the unverified size from a record header, or `None` if `bytes` is too short.
pub fn peek_size(bytes: &[u8]) -> Option<usize> {
    let length = bytes.get(..RECORD_HEADER_BYTES)?.get_u32_le();
    (RECORD_HEADER_BYTES + length as usize).checked_next_multiple_of(ALIGNMENT)
}

/// Returns the record at the start of `bytes` if its checksum continues `chain`.
pub fn parse_frame(bytes: &Bytes, chain: u32) -> Option<Frame> {
    let size = peek_size(bytes)?;
    let record = bytes.get(..size)?;
    let mut header = &record[..RECORD_HEADER_BYTES];
    let length = header.get_u32_le();
    let stored = header.get_u32_le();
    let group = header.get_u32_le();
    let kind = header.get_u8();
    if kind == 0 || stored != checksum(record, chain) {
        return None;
    }
    let payload = bytes.slice(RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + length as usize);
    Some(Frame { group, payload, size, chain: stored, kind })
}

impl Frame {
    pub fn decode(&self) -> Result<Record, Malformed> {
        let mut payload = &self.payload[..];
        let kind = Kind::from_disk(self.kind).ok_or(Malformed)?;
        let record = match kind {
            Kind::Entries => return decode_entries(&self.payload).map(Record::Entries),
            Kind::Vote => take_vote(&mut payload)?.map(Record::Vote),
            Kind::TruncateAfter => Some(Record::TruncateAfter(take_log_id(&mut payload)?)),
            Kind::PurgeTo => take_log_id(&mut payload)?.map(Record::PurgeTo),
            Kind::Committed => Some(Record::Committed(take_log_id(&mut payload)?)),
            Kind::Mark => {
                let mark = take_mark(payload).map(Record::Mark);
                payload = &[];
                mark
            }
        };
        record.filter(|_| payload.is_empty()).ok_or(Malformed)
    }
}

/// Scans `bytes` for sync marks with `salt`, without using the checksum chain. `start` is the
/// segment offset of `bytes` and must be a multiple of [`ALIGNMENT`].
pub fn find_marks(bytes: &[u8], start: u64, salt: u64) -> impl Iterator<Item = SyncMark> {
    let pattern = salt.to_le_bytes();
    let words = bytes.as_chunks::<ALIGNMENT>().0.iter().enumerate();
    words.filter(move |(_, word)| **word == pattern).filter_map(move |(word, _)| {
        let pos = word * ALIGNMENT;
        let mark = take_mark(bytes.get(pos..pos + MARK_PAYLOAD_BYTES)?)?;
        let offset_matches = mark.offset + RECORD_HEADER_BYTES as u64 == start + pos as u64;
        offset_matches.then_some(mark)
    })
}

/// Decodes the entries of a record without copying their payloads.
fn decode_entries(payload: &Bytes) -> Result<Vec<Entry>, Malformed> {
    let mut rest = payload.clone();
    let count = rest.try_get_u32_le()? as usize;
    // Each entry needs at least a header, which bounds the allocation for a corrupt count.
    if count == 0 || count > rest.len() / ENTRY_HEADER_BYTES {
        return Err(Malformed);
    }
    let mut entries: Vec<Entry> = Vec::with_capacity(count);
    for _ in 0..count {
        let term = rest.try_get_u64_le()?;
        let node = rest.try_get_u64_le()?;
        let index = rest.try_get_u64_le()?;
        let kind = EntryKind::from_disk(rest.try_get_u8()?).ok_or(Malformed)?;
        let length = rest.try_get_u32_le()? as usize;
        let consecutive =
            entries.last().is_none_or(|entry| entry.id.index.checked_add(1) == Some(index));
        if length > rest.len() || !consecutive || index == u64::MAX {
            return Err(Malformed);
        }
        let id = LogId { term, node, index };
        entries.push(Entry { id, kind, payload: rest.split_to(length) });
    }
    if rest.is_empty() { Ok(entries) } else { Err(Malformed) }
}

pub fn put_log_id(buf: &mut Vec<u8>, id: Option<LogId>) {
    buf.put_u8(id.is_some().into());
    let LogId { term, node, index } = id.unwrap_or(LogId { term: 0, node: 0, index: 0 });
    for number in [term, node, index] {
        buf.put_u64_le(number);
    }
}

pub fn take_log_id(bytes: &mut &[u8]) -> Result<Option<LogId>, Malformed> {
    let present = bytes.try_get_u8()?;
    let term = bytes.try_get_u64_le()?;
    let node = bytes.try_get_u64_le()?;
    let id = LogId { term, node, index: bytes.try_get_u64_le()? };
    match present {
        0 => Ok(None),
        1 if id.index < u64::MAX => Ok(Some(id)),
        _ => Err(Malformed),
    }
}

pub fn put_vote(buf: &mut Vec<u8>, vote: Option<Vote>) {
    buf.put_u8(vote.map_or(0, |vote| if vote.committed { 2 } else { 1 }));
    buf.put_u64_le(vote.map_or(0, |vote| vote.term));
    buf.put_u64_le(vote.map_or(0, |vote| vote.node));
}

pub fn take_vote(bytes: &mut &[u8]) -> Result<Option<Vote>, Malformed> {
    let tag = bytes.try_get_u8()?;
    let term = bytes.try_get_u64_le()?;
    let node = bytes.try_get_u64_le()?;
    match tag {
        0 => Ok(None),
        1 | 2 => Ok(Some(Vote { term, node, committed: tag == 2 })),
        _ => Err(Malformed),
    }
}

fn take_mark(payload: &[u8]) -> Option<SyncMark> {
    let mut rest = payload;
    if payload.len() != MARK_PAYLOAD_BYTES {
        return None;
    }
    let salt = rest.get_u64_le();
    let offset = rest.get_u64_le();
    let durable = rest.get_u64_le();
    let intact = rest.get_u32_le() == mark_checksum(&payload[..24]) && rest.get_u32_le() == 0;
    // A mark cannot cover bytes that follow it.
    let is_valid = intact && durable <= offset && offset < i64::MAX as u64;
    is_valid.then_some(SyncMark { salt, offset, durable })
}

/// Returns the rotated CRC32C. Any bytes followed by their plain CRC32C have the same effect on the
/// record's CRC32C, so without rotation a stale mark in a recycled file would continue the chain.
fn mark_checksum(fields: &[u8]) -> u32 {
    crc32c(fields).rotate_right(15)
}

/// Appends a record: header, the payload written by `put_payload`, and padding.
fn put_frame(
    buf: &mut Vec<u8>,
    chain: u32,
    group: u32,
    kind: Kind,
    put_payload: impl FnOnce(&mut Vec<u8>),
) -> u32 {
    let start = buf.len();
    buf.put_bytes(0, 8);
    buf.put_u32_le(group);
    buf.put_u8(kind as u8);
    buf.put_bytes(0, 3);
    put_payload(buf);
    let length = buf.len() - start - RECORD_HEADER_BYTES;
    let size = (RECORD_HEADER_BYTES + length).next_multiple_of(ALIGNMENT);
    buf.resize(start + size, 0);
    buf[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
    let chain = checksum(&buf[start..], chain);
    buf[start + 4..start + 8].copy_from_slice(&chain.to_le_bytes());
    chain
}

/// Computes a record's checksum, skipping the 4-byte checksum field.
fn checksum(record: &[u8], chain: u32) -> u32 {
    crc32c_append(crc32c_append(chain, &record[..4]), &record[8..])
}

impl Kind {
    fn from_disk(raw: u8) -> Option<Kind> {
        use Kind::{Committed, Entries, Mark, PurgeTo, TruncateAfter, Vote};
        let all = [Entries, Vote, TruncateAfter, PurgeTo, Committed, Mark];
        all.into_iter().find(|kind| *kind as u8 == raw)
    }
}

impl EntryKind {
    fn from_disk(raw: u8) -> Option<EntryKind> {
        let all = [EntryKind::Blank, EntryKind::Command, EntryKind::Membership];
        all.into_iter().find(|kind| *kind as u8 == raw)
    }
}

impl From<bytes::TryGetError> for Malformed {
    fn from(_: bytes::TryGetError) -> Malformed {
        Malformed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn log_id() -> impl Strategy<Value = LogId> {
        let fields = (any::<u64>(), any::<u64>(), 0..u64::MAX - 10);
        fields.prop_map(|(term, node, index)| LogId { term, node, index })
    }

    fn entries() -> impl Strategy<Value = Vec<Entry>> {
        let payloads = prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..5);
        (log_id(), payloads).prop_map(|(first, payloads)| {
            let numbered = payloads.into_iter().zip(first.index..);
            let entry = |(payload, index)| Entry {
                id: LogId { index, ..first },
                kind: EntryKind::Command,
                payload: Bytes::from(payload),
            };
            numbered.map(entry).collect()
        })
    }

    fn record() -> impl Strategy<Value = Record> {
        prop_oneof![
            entries().prop_map(Record::Entries),
            (any::<u64>(), any::<u64>(), any::<bool>())
                .prop_map(|(term, node, committed)| Record::Vote(Vote { term, node, committed })),
            prop::option::of(log_id()).prop_map(Record::TruncateAfter),
            log_id().prop_map(Record::PurgeTo),
            prop::option::of(log_id()).prop_map(Record::Committed),
            (any::<u64>(), 0..1u64 << 40, 0..1u64 << 20).prop_map(|(salt, offset, below)| {
                Record::Mark(SyncMark { salt, offset, durable: offset.saturating_sub(below) })
            }),
        ]
    }

    proptest! {
        #[test]
        fn round_trip(records in prop::collection::vec(record(), 0..6), seed: u32) {
            let mut buf = Vec::new();
            let mut chain = seed;
            for record in &records {
                chain = encode(&mut buf, chain, 3, record);
            }
            let (mut rest, mut decoded, mut crc) = (Bytes::from(buf), Vec::new(), seed);
            while let Some(frame) = parse_frame(&rest, crc) {
                prop_assert_eq!(frame.group, 3);
                decoded.push(frame.decode().unwrap());
                crc = frame.chain;
                rest.advance(frame.size);
            }
            prop_assert!(rest.is_empty());
            prop_assert_eq!(crc, chain);
            prop_assert_eq!(decoded, records);
        }

        #[test]
        fn decoding_never_panics(
            bytes in prop::collection::vec(any::<u8>(), 0..120), kind in 0u8..8,
        ) {
            let _ = parse_frame(&Bytes::from(bytes.clone()), 0);
            let _ = find_marks(&bytes, 0, 0).count();
            let payload = Bytes::from(bytes);
            let _ = Frame { group: 0, size: 0, chain: 0, payload, kind }.decode();
        }

        #[test]
        fn verifies_only_with_matching_chain(record in record(), chain: u32, other: u32) {
            let mut buf = Vec::new();
            encode(&mut buf, chain, 0, &record);
            prop_assert_eq!(parse_frame(&Bytes::from(buf), other).is_some(), chain == other);
        }
    }

    #[test]
    fn sync_mark_requires_matching_offset_and_salt() {
        let mut buf = vec![0xEE; 64];
        let mark = SyncMark { salt: 77, offset: 512 + 64, durable: 560 };
        encode(&mut buf, 5, 0, &Record::Mark(mark));
        assert_eq!(buf.len(), 64 + MARK_BYTES);
        assert_eq!(find_marks(&buf, 512, 77).collect::<Vec<_>>(), [mark]);
        assert_eq!(find_marks(&buf, 520, 77).count(), 0, "wrong offset");
        assert_eq!(find_marks(&buf, 512, 78).count(), 0, "wrong salt");
        buf[64 + 40] ^= 1;
        assert_eq!(find_marks(&buf, 512, 77).count(), 0, "corrupt");
    }

    #[test]
    fn stale_sync_mark_breaks_chain() {
        let encoded = |salt| {
            let mut buf = Vec::new();
            encode(&mut buf, 5, 0, &Record::Mark(SyncMark { salt, offset: 512, durable: 512 }));
            buf
        };
        let (mut mixed, old) = (encoded(1), encoded(2));
        mixed[8..].copy_from_slice(&old[8..]);
        assert!(parse_frame(&Bytes::from(mixed), 5).is_none());
    }

    #[test]
    fn splits_large_appends() {
        let entry = |index, size| Entry {
            id: LogId { term: 1, node: 1, index },
            kind: EntryKind::Command,
            payload: Bytes::from(vec![0; size]),
        };
        let entries = [entry(1, 10), entry(2, 3 << 20), entry(3, 600_000), entry(4, 600_000)];
        let sizes: Vec<_> = split(&entries).map(<[Entry]>::len).collect();
        assert_eq!(sizes, [1, 1, 1, 1]);
        assert_eq!(split(&entries[..1]).count(), 1);
        assert_eq!(split(&[]).count(), 0);
        assert_eq!(split(&[entry(1, 1), entry(2, 1)]).count(), 1);
    }
}
