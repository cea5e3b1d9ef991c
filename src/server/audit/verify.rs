//! Checks that the lines of audit streams are unchanged and complete.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::chain::LineHash;

/// Checks lines in the order in which they were written. Streams may be interleaved.
#[derive(Default)]
pub struct Verifier {
    pub streams: BTreeMap<String, Stream>,
}

/// What has been verified of one stream.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Stream {
    pub first_line: u64,
    pub last_line: u64,
    pub last_hash: String,
    /// What the member itself has reported as missing.
    pub gaps: Vec<String>,
    /// The sequence number that the next change must have, once it is known.
    #[serde(skip)]
    next_sequence: Option<u64>,
}

/// Why a line does not continue its stream.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Break {
    #[error("not a line of an audit log")]
    Unreadable,
    #[error("line {found} of the stream follows line {last}; lines were removed or reordered")]
    Number { last: u64, found: u64 },
    #[error("the hash of the previous line does not match; one of the two lines was changed")]
    Hash,
    #[error("expected change {expected}, but found change {found}")]
    Sequence { expected: u64, found: u64 },
}

#[derive(Deserialize)]
struct Line {
    stream: String,
    line: u64,
    previous: String,
    #[serde(default)]
    event: String,
    sequence: Option<u64>,
    /// Set if the change continues in the next line.
    next: Option<i64>,
    #[serde(default)]
    count: u64,
}

impl Verifier {
    /// Checks the next line, given without its line break.
    ///
    /// # Errors
    /// Fails if it does not continue its stream.
    pub fn check(&mut self, text: &[u8]) -> Result<(), Break> {
        let line: Line = serde_json::from_slice(text).map_err(|_| Break::Unreadable)?;
        let stream = self.streams.entry(line.stream).or_default();
        if stream.last_hash.is_empty() {
            // Older files may have been deleted.
            stream.first_line = line.line;
        } else if line.line.checked_sub(1) != Some(stream.last_line) {
            return Err(Break::Number { last: stream.last_line, found: line.line });
        } else if line.previous != stream.last_hash {
            return Err(Break::Hash);
        }
        stream.last_line = line.line;
        LineHash::of(text).as_str().clone_into(&mut stream.last_hash);
        let (number, count) = (line.line, line.count);
        match (&*line.event, line.sequence, stream.next_sequence) {
            ("change", Some(found), Some(expected)) if found != expected => {
                return Err(Break::Sequence { expected, found });
            }
            ("gap", ..) => stream.gaps.push(format!("line {number}: {count} changes are missing")),
            ("dropped", ..) => {
                stream.gaps.push(format!("line {number}: {count} events were dropped"))
            }
            ("reset", ..) => stream.gaps.push(format!("line {number}: another history begins")),
            _ => {}
        }
        stream.next_sequence = line.sequence.map(|n| n.saturating_add(line.next.is_none().into()));
        Ok(())
    }
}
