//! Checks that the lines of audit streams are unchanged and complete.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::chain::LineHash;

/// Checks lines in the order in which they were written. Streams may be interleaved.
#[derive(Default)]
pub struct Verifier {
    pub streams: BTreeMap<String, Stream>,
    /// The number that the next line must have, according to the name of its file.
    first_in_file: Option<u64>,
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
    /// The last line and hash of the previous file, while the current one repeats earlier lines.
    #[serde(skip)]
    repeats_to: Option<(u64, String)>,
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
    #[error("the file should begin with line {named}, not {found}; lines were removed")]
    Start { named: u64, found: u64 },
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
    /// Announces a file that is named after the line `first`. It may repeat the last lines of the
    /// file before, if that was rotated while they were written.
    pub fn begin_file(&mut self, first: u64) {
        self.first_in_file = Some(first);
    }

    /// Checks the end of a file.
    ///
    /// # Errors
    /// Fails if the file has ended before a line that was already checked.
    pub fn end_file(&mut self) -> Result<(), Break> {
        self.first_in_file = None;
        let error = self.streams.values().find_map(|stream| {
            Some(Break::Number { last: stream.repeats_to.as_ref()?.0, found: stream.last_line })
        });
        error.map_or(Ok(()), Err)
    }

    /// Checks the next line, given without its line break.
    ///
    /// # Errors
    /// Fails if it does not continue its stream.
    pub fn check(&mut self, text: &[u8]) -> Result<(), Break> {
        let line: Line = serde_json::from_slice(text).map_err(|_| Break::Unreadable)?;
        let stream = self.streams.entry(line.stream).or_default();
        let named = self.first_in_file.take();
        if let Some(named) = named.filter(|named| *named != line.line) {
            return Err(Break::Start { named, found: line.line });
        } else if stream.last_hash.is_empty() {
            // Older files may have been deleted.
            stream.first_line = line.line;
        } else if named.is_some() && line.line <= stream.last_line {
            stream.repeats_to = Some((stream.last_line, stream.last_hash.clone()));
        } else if line.line.checked_sub(1) != Some(stream.last_line) {
            return Err(Break::Number { last: stream.last_line, found: line.line });
        } else if line.previous != stream.last_hash {
            return Err(Break::Hash);
        }
        stream.last_line = line.line;
        LineHash::of(text).as_str().clone_into(&mut stream.last_hash);
        if stream.repeats_to.is_some() {
            return match stream.repeats_to.take_if(|(last, _)| *last == line.line) {
                Some((_, hash)) if hash != stream.last_hash => Err(Break::Hash),
                Some(_) | None => Ok(()),
            };
        }
        let (number, count) = (line.line, line.count);
        match (&*line.event, line.sequence, stream.next_sequence) {
            ("change", Some(found), Some(expected)) if found != expected => {
                return Err(Break::Sequence { expected, found });
            }
            ("gap", ..) => stream.gaps.push(format!("line {number}: {count} changes are missing")),
            ("dropped", ..) => {
                stream.gaps.push(format!("line {number}: {count} events were dropped"))
            }
            ("interrupted", ..) => stream.gaps.push(format!(
                "line {number}: no orderly stop is recorded; earlier events may be missing"
            )),
            ("reset", ..) => stream.gaps.push(format!("line {number}: another history begins")),
            _ => {}
        }
        stream.next_sequence = line.sequence.map(|n| n.saturating_add(line.next.is_none().into()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Verifies files, each given as the line in its name, its range of lines, and their event.
    fn verify(files: &[(u64, u64, u64, &str)]) -> Result<(), Break> {
        let mut verifier = Verifier::default();
        for &(named, first, last, event) in files {
            verifier.begin_file(named);
            let mut hash = LineHash::NONE;
            for line in 1..=last {
                let previous = hash.as_str();
                let text = serde_json::json!({
                    "stream": "a", "line": line, "previous": previous, "event": event,
                });
                let text = text.to_string().into_bytes();
                hash = LineHash::of(&text);
                if line >= first {
                    verifier.check(&text)?;
                }
            }
            verifier.end_file()?;
        }
        Ok(())
    }

    #[test]
    fn file_must_begin_with_the_line_in_its_name() {
        assert_eq!(verify(&[(3, 3, 5, "x")]), Ok(()));
        assert_eq!(verify(&[(1, 3, 5, "x")]), Err(Break::Start { named: 1, found: 3 }));
    }

    #[test]
    fn files_may_overlap_only_with_the_same_lines() {
        assert_eq!(verify(&[(1, 1, 4, "x"), (3, 3, 6, "x")]), Ok(()));
        assert_eq!(verify(&[(1, 1, 4, "x"), (3, 3, 6, "y")]), Err(Break::Hash));
        let reordered = verify(&[(3, 3, 4, "x"), (1, 1, 2, "x")]);
        assert_eq!(reordered, Err(Break::Number { last: 4, found: 2 }));
    }
}
