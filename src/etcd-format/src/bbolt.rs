//! Reader and single-pass writer for bbolt, etcd's storage format. Hand-written because the files
//! and the errors on open must match Go's bbolt exactly.
//!
//! **Format** (all integers little-endian). A file is a sequence of fixed-size pages. Each page has
//! a 16-byte header: page id (u64), type (u16), element count (u16) and overflow page count (u32).
//! The 16-byte elements follow, then their keys and values. Key offsets are relative to the
//! element.
//!
//! ```text
//! leaf     flags (1: the value is a bucket), offset, key length, value length   u32 each
//! branch   offset, key length (u32 each), child page (u64); the key is the child's first
//! freelist u64 each: free pages
//! meta     magic, version, page size, flags (u32 each), root bucket, freelist page,
//!          page count, txid (u64 each), FNV-64a of the preceding fields (u64)
//! bucket   root page, sequence (u64 each); root 0: the page follows inline
//! ```
//!
//! Pages 0 and 1 are meta pages; the valid one with the higher txid is used. The root bucket holds
//! the named buckets.

mod read;
mod write;

#[cfg(test)]
mod tests;

use std::io;

pub use read::{Database, Row, Rows};
pub use write::{Bucket, Writer};

/// Page size of written files on every platform. Matches etcd on amd64.
const PAGE_BYTES: usize = 4096;

/// The start of a file, which a [`Writer`] writes twice. It only appends to the rest.
pub const REWRITTEN_BYTES: usize = 2 * PAGE_BYTES;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;
/// Size of a meta, excluding its checksum.
const META_BYTES: usize = 56;

/// Flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
enum PageType {
    Branch = 0x01,
    Leaf = 0x02,
    Meta = 0x04,
    Freelist = 0x10,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Io(#[from] io::Error),
    /// No valid meta page. The message matches bbolt's.
    #[error("{0}")]
    NotBbolt(&'static str),
    #[error("page {page}: {reason}")]
    Corrupt { page: u64, reason: &'static str },
}

/// Contents of a meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Meta {
    page_bytes: u32,
    root: u64,
    freelist: u64,
    /// Total page count.
    pages: u64,
    txid: u64,
}

impl Meta {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(META_BYTES + 8);
        for word in [MAGIC, VERSION, self.page_bytes, 0] {
            out.extend(word.to_le_bytes());
        }
        for word in [self.root, 0, self.freelist, self.pages, self.txid] {
            out.extend(word.to_le_bytes());
        }
        out.extend(fnv64a(&out).to_le_bytes());
        out
    }

    /// Decodes a meta, or returns bbolt's error message if it is invalid.
    fn decode(bytes: &[u8]) -> Result<Meta, &'static str> {
        let word = |pos| u32_at(bytes, pos).ok_or("invalid database");
        let long = |pos| u64_at(bytes, pos).ok_or("invalid database");
        if word(0)? != MAGIC {
            return Err("invalid database");
        }
        if word(4)? != VERSION {
            return Err("version mismatch");
        }
        if fnv64a(&bytes[..META_BYTES]) != long(META_BYTES)? {
            return Err("checksum error");
        }
        Ok(Meta {
            page_bytes: word(8)?,
            root: long(16)?,
            freelist: long(32)?,
            pages: long(40)?,
            txid: long(48)?,
        })
    }
}

/// Computes 64-bit FNV-1a, which is sufficient to detect a torn page.
fn fnv64a(bytes: &[u8]) -> u64 {
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3);
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, mix)
}

fn u16_at(bytes: &[u8], pos: usize) -> Option<u16> {
    Some(u16::from_le_bytes(*bytes.get(pos..)?.first_chunk()?))
}

fn u32_at(bytes: &[u8], pos: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(pos..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], pos: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(pos..)?.first_chunk()?))
}
