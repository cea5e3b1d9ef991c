//! Finds gRPC message boundaries in a byte stream.

use hyper::body::Bytes;

/// Size of the message prefix: 1 flag byte and a 4-byte length.
pub(super) const PREFIX: usize = 5;

/// Tracks gRPC framing across body chunks, which may be split anywhere.
#[derive(Default)]
pub(super) struct FrameScanner {
    prefix: [u8; PREFIX],
    /// Bytes of the prefix received so far.
    filled: usize,
    /// Bytes of the current message not yet received.
    remaining: usize,
}

impl FrameScanner {
    /// Returns whether the chunks so far end within a message.
    pub(super) fn is_in_message(&self) -> bool {
        self.filled > 0 || self.remaining > 0
    }

    /// Returns the length of each message whose prefix ends in `chunk`.
    pub(super) fn lengths<'a>(&'a mut self, chunk: &'a Bytes) -> impl Iterator<Item = usize> + 'a {
        let mut rest = chunk.as_ref();
        std::iter::from_fn(move || {
            loop {
                let skipped = self.remaining.min(rest.len());
                self.remaining -= skipped;
                rest = &rest[skipped..];
                let (byte, after) = rest.split_first()?;
                rest = after;
                self.prefix[self.filled] = *byte;
                self.filled += 1;
                if self.filled == PREFIX {
                    let [_, length @ ..] = self.prefix;
                    self.filled = 0;
                    self.remaining = usize::try_from(u32::from_be_bytes(length)).ok()?;
                    return Some(self.remaining);
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Messages of 3 and 0 bytes, and the start of one of 70,000 bytes.
    const STREAM: &[u8] = &[0, 0, 0, 0, 3, 9, 9, 9, 0, 0, 0, 0, 0, 0, 0, 1, 17, 112, 9, 9];

    #[test]
    fn finds_lengths_at_any_chunk_size() {
        for size in 1..=STREAM.len() {
            let mut frames = FrameScanner::default();
            let mut lengths = Vec::new();
            for chunk in STREAM.chunks(size) {
                lengths.extend(frames.lengths(&Bytes::from_static(chunk)));
            }
            assert_eq!(lengths, [3, 0, 70_000], "chunks of {size}");
        }
    }
}
