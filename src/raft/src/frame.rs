//! Framing and checksums for peer connections.
//!
//! ```text
//! length   u32  payload size in bytes
//! crc32c   u32  of all other fields and the payload
//! group    u32  Raft group of the message
//! kind     u8   message type (message.rs)
//! id       u64  matches a reply to its request
//! payload
//! ```
//! Integers are little-endian.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Size of the frame header.
pub const HEADER_BYTES: usize = 4 + 4 + 4 + 1 + 8;

/// Default maximum payload size.
///
/// Entry batches are limited to a few MiB and requests to 1.5 MiB by default. This allows for a
/// much larger `max-request-bytes` while still bounding the memory used per connection.
pub const PAYLOAD_BYTES_MAX: usize = 64 << 20;

/// Minimum growth of the receive buffer.
const READ_BYTES: usize = 64 << 10;

/// Minimum free space for a read; below this a new buffer is allocated. A retained payload pins its
/// whole buffer, so each buffer should hold many small frames.
const READ_BYTES_MIN: usize = 8 << 10;

/// Offset of the checksum in the header.
const CRC_OFFSET: usize = 4;
/// Offset of the first field after the checksum.
const GROUP_OFFSET: usize = 8;

/// A received frame. The payload is a slice of the receive buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub group: u32,
    pub kind: u8,
    pub id: u64,
    pub payload: Bytes,
}

/// A framing error. The rest of the connection cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("frame of {length} bytes exceeds the limit of {maximum}")]
    TooLong { length: usize, maximum: usize },
    #[error("frame checksum mismatch")]
    Checksum,
}

/// Appends one frame to `out`; `write_payload` appends its payload, at most `u32::MAX` bytes.
pub fn encode(
    out: &mut BytesMut,
    group: u32,
    kind: u8,
    id: u64,
    write_payload: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    out.put_u64_le(0); // length and checksum, filled in below
    out.put_u32_le(group);
    out.put_u8(kind);
    out.put_u64_le(id);
    write_payload(out);
    let frame = &mut out[start..];
    let length =
        u32::try_from(frame.len() - HEADER_BYTES).expect("sender checked the message size");
    frame[..CRC_OFFSET].copy_from_slice(&length.to_le_bytes());
    let crc = checksum(frame);
    frame[CRC_OFFSET..GROUP_OFFSET].copy_from_slice(&crc.to_le_bytes());
}

/// Splits a byte stream into frames. Allocation follows the bytes received, plus space for one
/// read; the length field is never trusted for it.
#[derive(Debug)]
pub struct Decoder {
    received: BytesMut,
    payload_bytes_max: usize,
}

impl Decoder {
    /// Creates a decoder, starting with the already `received` bytes.
    pub fn new(received: BytesMut, payload_bytes_max: usize) -> Decoder {
        Decoder { received, payload_bytes_max }
    }

    /// Returns the receive buffer, with spare capacity for at least one read.
    ///
    /// The buffer doubles as a frame arrives, so reallocation copies less than twice the frame's
    /// size in total.
    pub fn space(&mut self) -> &mut BytesMut {
        if self.received.capacity() - self.received.len() < READ_BYTES_MIN {
            self.received.reserve(self.received.len().max(READ_BYTES));
        }
        &mut self.received
    }

    /// Returns the next complete frame, or `None` if more bytes are needed. Errors are permanent:
    /// all later calls return the same error.
    pub fn decode(&mut self) -> Result<Option<Frame>, Error> {
        let Some(length) = self.received.first_chunk::<CRC_OFFSET>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if length > self.payload_bytes_max {
            return Err(Error::TooLong { length, maximum: self.payload_bytes_max });
        }
        if self.received.len() - CRC_OFFSET < HEADER_BYTES - CRC_OFFSET + length {
            return Ok(None);
        }
        let crc = (&self.received[CRC_OFFSET..]).get_u32_le();
        if crc != checksum(&self.received[..HEADER_BYTES + length]) {
            return Err(Error::Checksum);
        }
        let mut frame = self.received.split_to(HEADER_BYTES + length).freeze();
        frame.advance(GROUP_OFFSET);
        Ok(Some(Frame {
            group: frame.get_u32_le(),
            kind: frame.get_u8(),
            id: frame.get_u64_le(),
            payload: frame,
        }))
    }
}

/// Computes the CRC32C of a frame, excluding the checksum field.
fn checksum(frame: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&frame[..CRC_OFFSET]), &frame[GROUP_OFFSET..])
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const MAXIMUM: usize = 1000;

    fn frame() -> impl Strategy<Value = Frame> {
        (any::<u32>(), any::<u8>(), any::<u64>(), vec(any::<u8>(), 0..MAXIMUM)).prop_map(
            |(group, kind, id, payload)| Frame { group, kind, id, payload: payload.into() },
        )
    }

    fn encoded(frames: &[Frame]) -> BytesMut {
        let mut out = BytesMut::new();
        for frame in frames {
            encode(&mut out, frame.group, frame.kind, frame.id, |out| {
                out.put_slice(&frame.payload)
            });
        }
        out
    }

    /// Feeds `bytes` to a decoder in chunks of the given size. Returns the frames decoded before
    /// the end or the first error.
    fn decoded(bytes: &[u8], chunk: usize) -> (Vec<Frame>, Result<usize, Error>) {
        let mut decoder = Decoder::new(BytesMut::new(), MAXIMUM);
        let mut frames = Vec::new();
        for chunk in bytes.chunks(chunk) {
            decoder.space().put_slice(chunk);
            loop {
                match decoder.decode() {
                    Ok(Some(frame)) => frames.push(frame),
                    Ok(None) => break,
                    Err(error) => {
                        assert_eq!(decoder.decode(), Err(error.clone()), "errors are sticky");
                        return (frames, Err(error));
                    }
                }
            }
        }
        (frames, Ok(decoder.received.len()))
    }

    proptest! {
        #[test]
        fn frames_round_trip(frames in vec(frame(), 0..6), chunk in 1..3000usize) {
            let (actual, rest) = decoded(&encoded(&frames), chunk);
            prop_assert_eq!(actual, frames);
            prop_assert_eq!(rest, Ok(0));
        }

        #[test]
        fn detects_bit_flip(
            frame in frame(),
            bit in any::<prop::sample::Index>(),
        ) {
            let mut bytes = encoded(std::slice::from_ref(&frame));
            let bit = bit.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            let (actual, _) = decoded(&bytes, usize::MAX);
            prop_assert_eq!(actual, vec![]);
        }

        #[test]
        fn waits_for_rest_of_frame(frame in frame(), cut in any::<prop::sample::Index>()) {
            let bytes = encoded(std::slice::from_ref(&frame));
            let cut = cut.index(bytes.len());
            prop_assert_eq!(decoded(&bytes[..cut], usize::MAX), (vec![], Ok(cut)));
        }

        #[test]
        fn rejects_random_bytes(bytes in vec(any::<u8>(), 0..4000), chunk in 1..500usize) {
            let (actual, _) = decoded(&bytes, chunk);
            prop_assert_eq!(actual, vec![]); // one in 2^32 would pass the checksum
        }
    }

    #[test]
    fn rejects_oversized_length_immediately() {
        let mut decoder = Decoder::new(BytesMut::new(), MAXIMUM);
        decoder.space().put_u32_le(MAXIMUM as u32 + 1);
        let error = Error::TooLong { length: MAXIMUM + 1, maximum: MAXIMUM };
        assert_eq!(decoder.decode(), Err(error));
    }

    #[test]
    fn length_field_does_not_drive_allocation() {
        let mut decoder = Decoder::new(BytesMut::new(), PAYLOAD_BYTES_MAX);
        decoder.space().put_u32_le(PAYLOAD_BYTES_MAX as u32);
        assert_eq!(decoder.decode(), Ok(None));
        assert!(decoder.space().capacity() <= 4 * READ_BYTES);
    }

    /// A retained payload pins its 64 KiB read buffer. Unless each buffer is filled before the next
    /// is allocated, 0.5 MB of small frames from a peer holds 65 MB.
    #[test]
    fn retained_payloads_waste_little_memory() {
        let bytes = encoded(&[Frame { group: 0, kind: 1, id: 2, payload: vec![7; 500].into() }]);
        let mut decoder = Decoder::new(BytesMut::new(), MAXIMUM);
        let (mut kept, mut allocated) = (Vec::new(), 0);
        let mut end = 0;
        for _ in 0..1000 {
            let space = decoder.space();
            if space.as_ptr() as usize != end {
                allocated += space.capacity();
            }
            space.put_slice(&bytes);
            kept.push(decoder.decode().unwrap().unwrap());
            end = kept.last().map_or(0, |frame| frame.payload.as_ptr_range().end as usize);
        }
        let received = kept.len() * bytes.len();
        assert!(allocated <= received + received / 4 + READ_BYTES, "{allocated} for {received}");
    }

    #[test]
    fn payload_is_zero_copy() {
        let bytes = encoded(&[Frame { group: 0, kind: 1, id: 2, payload: vec![7; 500].into() }]);
        let begin = bytes.as_ptr() as usize;
        let end = begin + bytes.len();
        let frame = Decoder::new(bytes, MAXIMUM).decode().unwrap().unwrap();
        assert!((begin..end).contains(&(frame.payload.as_ptr() as usize)));
    }
}
