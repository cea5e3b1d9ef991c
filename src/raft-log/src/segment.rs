//! Segment files: the header format, and appending to the active segment.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::{Buf, BufMut};
use crc32c::crc32c;

use super::{
    Error, File, State,
    metadata::LogMetadata,
    record::{self, MARK_BYTES, Malformed, Record, SyncMark},
};
use orrery_encryption::{FileCipher, FileKey, KeyId};

/// One sector, so that the header is written atomically.
pub const HEADER_BYTES: usize = 512;

/// Format of a segment that is not encrypted.
pub const FORMAT: u32 = 1;

/// Format of an encrypted segment. The header ends with a [`FileKey`], and the records are those of
/// format 1, encrypted.
const ENCRYPTED_FORMAT: u32 = 2;

const MAGIC: [u8; 8] = *b"ORRYLOG\n";

/// A new file is zero-filled this far ahead of the records, in the same write, so that later
/// fdatasyncs hit already initialized blocks. This costs an occasional longer write of about 1 ms.
/// Recycled files need no zero-filling.
const ZERO_AHEAD_BYTES: u64 = 256 << 10;

/// Average write size at which zero-filling stops: the file system's metadata updates for new
/// blocks then cost fewer bytes than the zeros.
const LARGE_WRITE_BYTES: u64 = 16 << 10;

const BLOCK_BYTES: u64 = 4096;

/// A record boundary in a segment, with the checksum chain at that offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub offset: u64,
    pub chain: u32,
}

/// The segment header. Durable before the file is renamed to its segment name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    pub group: u32,
    pub sequence: u64,
    /// Unique to each use of the file, and secret, so client payloads cannot forge sync marks.
    pub salt: u64,
    /// Minimum size of the file.
    pub capacity: u64,
    /// End of the previous segment. Any data after it was never acknowledged.
    pub previous: Option<Position>,
    /// The log metadata at the start of this segment.
    pub meta: LogMetadata,
    /// `None` if the records are not encrypted.
    pub key: Option<FileKey>,
}

/// An error decoding a segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderError {
    Corrupt,
    Format(u32),
}

/// A segment file, shared with readers. It is recycled only if no reader holds it.
pub struct Segment {
    pub sequence: u64,
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    /// `None` if the records are not encrypted.
    pub cipher: Option<FileCipher>,
}

/// The segment being appended to.
pub struct ActiveSegment {
    pub segment: Arc<Segment>,
    pub header: Header,
    /// Position of the next record.
    pub tail: Position,
    /// End of the synced records.
    pub durable: Position,
    /// Blocks are initialized up to this offset or the tail, whichever is greater.
    pub zeroed: u64,
    /// Moving average of recent write sizes, in bytes.
    pub avg_write: u64,
}

pub fn file_name(sequence: u64) -> String {
    format!("{sequence:016x}.log")
}

/// Parses the sequence number from a segment's file name. Returns `None` for other files.
pub fn parse_sequence(file_name: &str) -> Option<u64> {
    let digits = file_name.strip_suffix(".log").filter(|digits| digits.len() == 16)?;
    // Exclude `u64::MAX`, which has no successor.
    u64::from_str_radix(digits, 16).ok().filter(|sequence| *sequence < u64::MAX)
}

/// Returns the segment size needed for a record of `record_bytes`, at least `segment_bytes`.
pub fn capacity_for(segment_bytes: u64, record_bytes: usize) -> u64 {
    let min = (HEADER_BYTES + record_bytes + MARK_BYTES) as u64;
    segment_bytes.max(min).next_multiple_of(HEADER_BYTES as u64)
}

impl Header {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.put_slice(&MAGIC);
        bytes.put_u32_le(if self.key.is_some() { ENCRYPTED_FORMAT } else { FORMAT });
        bytes.put_u32_le(self.group);
        bytes.put_u64_le(self.sequence);
        bytes.put_u64_le(self.salt);
        bytes.put_u64_le(self.capacity);
        bytes.put_u64_le(self.previous.map_or(0, |end| end.offset));
        bytes.put_u32_le(self.previous.map_or(0, |end| end.chain));
        let LogMetadata { state: State { vote, committed, purged, last }, first } = self.meta;
        bytes.put_u64_le(first);
        record::put_vote(&mut bytes, vote);
        for id in [committed, purged, last] {
            record::put_log_id(&mut bytes, id);
        }
        self.key.inspect(|key| key.encode(&mut bytes));
        bytes.resize(HEADER_BYTES - 4, 0);
        bytes.put_u32_le(crc32c(&bytes));
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Header, HeaderError> {
        let (mut body, mut checksum) = match bytes.get(..HEADER_BYTES) {
            Some(bytes) if bytes.starts_with(&MAGIC) => bytes.split_at(HEADER_BYTES - 4),
            Some(_) | None => return Err(HeaderError::Corrupt),
        };
        let intact = checksum.get_u32_le() == crc32c(body);
        body.advance(MAGIC.len());
        match body.get_u32_le() {
            format @ (FORMAT | ENCRYPTED_FORMAT) if intact => {
                Self::decode_fields(body, format).map_err(|Malformed| HeaderError::Corrupt)
            }
            FORMAT | ENCRYPTED_FORMAT | 0 => Err(HeaderError::Corrupt),
            // Another format may keep its checksum elsewhere.
            other => Err(HeaderError::Format(other)),
        }
    }

    fn decode_fields(mut body: &[u8], format: u32) -> Result<Header, Malformed> {
        let body = &mut body;
        let header = Header {
            group: body.try_get_u32_le()?,
            sequence: body.try_get_u64_le()?,
            salt: body.try_get_u64_le()?,
            capacity: body.try_get_u64_le()?,
            previous: {
                let end =
                    Position { offset: body.try_get_u64_le()?, chain: body.try_get_u32_le()? };
                (end.offset != 0).then_some(end)
            },
            meta: LogMetadata {
                first: body.try_get_u64_le()?,
                state: State {
                    vote: record::take_vote(body)?,
                    committed: record::take_log_id(body)?,
                    purged: record::take_log_id(body)?,
                    last: record::take_log_id(body)?,
                },
            },
            key: (format == ENCRYPTED_FORMAT).then(|| FileKey::decode(body)).transpose()?,
        };
        if header.meta.is_consistent() { Ok(header) } else { Err(Malformed) }
    }

    /// Returns the position of the first record. The chain is seeded with the header's stored
    /// checksum, because a CRC over the header *including* it is the same for all headers. The key
    /// is left out, so that the records stay valid when the segment gets another one.
    pub fn start(&self) -> Position {
        let bytes = Header { key: None, ..*self }.encode();
        let (_, mut checksum) = bytes.split_at(HEADER_BYTES - 4);
        Position { offset: HEADER_BYTES as u64, chain: checksum.get_u32_le() }
    }
}

impl HeaderError {
    pub fn with_path(self, path: &Path) -> Error {
        let file = path.to_owned();
        match self {
            Self::Corrupt => Error::Corrupt { file, offset: 0, reason: "invalid segment header" },
            Self::Format(found) => Error::Format { file, found, supported: ENCRYPTED_FORMAT },
        }
    }
}

impl Segment {
    /// Returns the data key of the records, if they are encrypted.
    pub fn key_id(&self) -> Option<KeyId> {
        self.cipher.as_ref().map(|cipher| cipher.key().id)
    }

    /// Reads and decrypts `length` bytes of records.
    pub fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.file.read_at(&mut bytes, offset)?;
        self.apply_cipher(offset, &mut bytes);
        Ok(bytes)
    }

    /// Encrypts or decrypts the records at `offset`, if the segment has a key.
    pub fn apply_cipher(&self, offset: u64, records: &mut [u8]) {
        if let Some(cipher) = &self.cipher {
            cipher.apply(offset, records);
        }
    }
}

impl ActiveSegment {
    /// Returns the space left for records, reserving the sync mark that follows every write.
    pub fn remaining(&self) -> usize {
        let used = self.tail.offset + MARK_BYTES as u64;
        usize::try_from(self.header.capacity.saturating_sub(used)).unwrap_or(usize::MAX)
    }

    /// Appends encoded records at the tail, syncs them and writes a sync mark.
    ///
    /// `buffer` holds whole records, and is overwritten.
    pub fn write(&mut self, buffer: &mut Vec<u8>, chain: u32) -> io::Result<()> {
        let start = self.tail.offset;
        let end = start + buffer.len() as u64;
        let mark_end = end + MARK_BYTES as u64;
        // The zeros that follow are not encrypted: they would reveal the key stream of later
        // records.
        self.segment.apply_cipher(start, buffer);
        self.avg_write = (7 * self.avg_write + buffer.len() as u64) / 8;
        if mark_end > self.zeroed && self.avg_write < LARGE_WRITE_BYTES {
            let ahead = (mark_end + ZERO_AHEAD_BYTES).next_multiple_of(BLOCK_BYTES);
            self.zeroed = ahead.min(self.header.capacity);
            buffer.resize((self.zeroed - start) as usize, 0);
        }
        self.segment.file.write_at(buffer, start)?;
        self.segment.file.sync()?;
        self.tail = Position { offset: end, chain };
        self.mark_durable()
    }

    /// Appends a sync mark that covers everything before the tail.
    pub fn mark_durable(&mut self) -> io::Result<()> {
        self.durable = self.tail;
        let Position { offset, chain } = self.tail;
        let mark = SyncMark { salt: self.header.salt, offset, durable: offset };
        let mut buffer = Vec::with_capacity(MARK_BYTES);
        let chain = record::encode(&mut buffer, chain, self.header.group, &Record::Mark(mark));
        self.segment.apply_cipher(offset, &mut buffer);
        self.segment.file.write_at(&buffer, offset)?;
        self.tail = Position { offset: offset + MARK_BYTES as u64, chain };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_types::{LogId, Vote};

    fn header() -> Header {
        let id = |index| Some(LogId { term: 4, node: 2, index });
        Header {
            group: 9,
            sequence: 12,
            salt: 0x0123_4567_89ab_cdef,
            capacity: 1 << 20,
            previous: Some(Position { offset: 4096, chain: 77 }),
            meta: LogMetadata {
                state: State {
                    vote: Some(Vote { term: 5, node: 3, committed: true }),
                    committed: id(8),
                    purged: None,
                    last: id(10),
                },
                first: 3,
            },
            key: None,
        }
    }

    #[test]
    fn header_round_trips_and_detects_bit_flips() {
        let bytes = header().encode();
        assert_eq!(bytes.len(), HEADER_BYTES);
        assert_eq!(Header::decode(&bytes), Ok(header()));
        for bit in 0..HEADER_BYTES * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&corrupt).is_err(), "bit {bit}");
        }
        for length in 0..HEADER_BYTES {
            assert_eq!(Header::decode(&bytes[..length]), Err(HeaderError::Corrupt));
        }
    }

    #[test]
    fn salt_changes_chain_seed() {
        let other = Header { salt: 1, ..header() };
        assert_ne!(header().start().chain, other.start().chain);
    }

    #[test]
    fn reports_newer_format() {
        let mut bytes = header().encode();
        bytes[8] = 3;
        assert_eq!(Header::decode(&bytes), Err(HeaderError::Format(3)));
    }

    #[test]
    fn file_name_round_trip() {
        assert_eq!(file_name(255), "00000000000000ff.log");
        assert_eq!(parse_sequence("00000000000000ff.log"), Some(255));
        for other in ["ff.log", "spare-1", "00000000000000fg.log", "00000000000000ff.tmp"] {
            assert_eq!(parse_sequence(other), None);
        }
    }
}
