//! Logs which HTTP/2 limit closed a connection.
//!
//! h2 names the limit only in the GOAWAY frame that it sends, not in the error that it returns.
//! That frame is the last write before the socket is shut down.

use std::net::SocketAddr;

/// Bytes of a GOAWAY frame before its debug data: the header, the last stream id, the error code.
const FIXED_BYTES: usize = 17;

/// Large enough for a GOAWAY frame with the longest limit name.
const TAIL_BYTES: usize = 64;

/// The error code with which h2 reports each of its limits (RFC 9113, section 7).
const ENHANCE_YOUR_CALM: [u8; 4] = [0, 0, 0, 0xb];

/// The tail of the last write to a connection.
pub(super) struct LastWrite {
    tail: [u8; TAIL_BYTES],
    length: usize,
    client: Option<SocketAddr>,
}

impl LastWrite {
    pub(super) fn new(client: Option<SocketAddr>) -> LastWrite {
        LastWrite { tail: [0; TAIL_BYTES], length: 0, client }
    }

    /// Records a write.
    pub(super) fn set(&mut self, written: &[u8]) {
        self.length = written.len().min(TAIL_BYTES);
        self.tail[..self.length].copy_from_slice(&written[written.len() - self.length..]);
    }

    /// Called on shutdown. Logs the limit that caused it, if any, at most once.
    pub(super) fn log_limit(&mut self) {
        if let Some(limit) = limit(&self.tail[..std::mem::take(&mut self.length)]) {
            let remote_addr = self.client.map(|client| client.to_string()).unwrap_or_default();
            tracing::warn!(remote_addr, limit, "{LIMIT_EXCEEDED}");
        }
    }
}

/// The log message, also used for HTTP/1.1 limits.
pub(super) const LIMIT_EXCEEDED: &str = "closed a client connection that exceeded an HTTP limit";

/// Returns the limit named by a GOAWAY frame at the end of `written`.
fn limit(written: &[u8]) -> Option<&str> {
    (0..written.len()).find_map(|start| {
        let (fixed, name) = written[start..].split_at_checked(FIXED_BYTES)?;
        let length = u8::try_from(name.len() + 8).ok()?;
        let is_frame = fixed[..9] == [0, 0, length, 7, 0, 0, 0, 0, 0];
        (is_frame && fixed[13..] == ENHANCE_YOUR_CALM).then(|| str::from_utf8(name).ok())?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_limit_only_from_final_goaway() {
        let frame = |code: u8| {
            [&[0, 0, 11, 7, 0, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, code][..], b"max"].concat()
        };
        assert_eq!(limit(&[b"earlier".to_vec(), frame(0xb)].concat()), Some("max"));
        assert_eq!(limit(&frame(0)), None);
        assert_eq!(limit(&[frame(0xb), b"later".to_vec()].concat()), None);
        assert_eq!(limit(&[]), None);
    }
}
