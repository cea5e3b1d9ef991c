//! The header of an encrypted file: [`MAGIC`], the file's key (40 bytes), zeros, and the CRC32C of
//! all that (4 bytes, little-endian).

use orrery_encryption::FileKey;

/// Size of the header. Offsets of the cipher include it.
pub(crate) const HEADER_BYTES: usize = 64;

/// No plain file starts like this: the first 8 bytes are neither a valid varint of a table's first
/// block nor a valid record type of a manifest. The last byte is the format.
const MAGIC: &[u8; 16] = b"\xff\xff\xff\xff\xff\xff\xff\xffORRYENC\x01";

const CHECKSUM_OFFSET: usize = HEADER_BYTES - 4;

/// The first bytes of a file.
pub(crate) type Header = [u8; HEADER_BYTES];

/// The header's checksum does not match.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Corrupt;

pub(crate) fn encode(key: &FileKey) -> Header {
    let mut header = [0; HEADER_BYTES];
    header[..MAGIC.len()].copy_from_slice(MAGIC);
    key.encode(&mut &mut header[MAGIC.len()..]);
    let checksum = crc32c::crc32c(&header[..CHECKSUM_OFFSET]);
    header[CHECKSUM_OFFSET..].copy_from_slice(&checksum.to_le_bytes());
    header
}

/// Returns the file's key, or `None` if the file is not encrypted.
pub(crate) fn decode(header: &Header) -> Result<Option<FileKey>, Corrupt> {
    let Some(mut fields) = header.strip_prefix(MAGIC) else { return Ok(None) };
    let key = FileKey::decode(&mut fields).map_err(|_| Corrupt)?;
    if encode(&key) == *header { Ok(Some(key)) } else { Err(Corrupt) }
}
