//! A stream of JSON lines in numbered files, in which each line has the hash of the one before.
//!
//! ```text
//! changes-00000000000000000001.jsonl
//! {"stream":"changes","line":1,"previous":"0000…","event":"change",…}
//! {"stream":"changes","line":2,"previous":"<SHA-256 of line 1>","event":"change",…}
//! ```
//!
//! A file is named after its first line and is never renamed. The chain continues across files.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::Value;

use super::{line::Line, stdout_copy};

/// A file that has reached this size is followed by a new one. The last is read at each start.
const FILE_BYTES: u64 = 16 << 20;

/// The hash of a line without its line break, in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LineHash([u8; 64]);

/// Where and how a member writes its streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    pub dir: PathBuf,
    /// The oldest files of a stream are deleted beyond this size; 0 keeps all.
    pub bytes_max: u64,
    /// Also prints each line once it is durable.
    pub copies_to_stdout: bool,
}

/// An open stream. After an error it must be opened again.
pub struct Chain {
    to: Destination,
    name: &'static str,
    /// Keeps a second member out of the directory.
    _lock: File,
    /// The file to append to, and its size.
    file: Option<(File, u64)>,
    /// The number of the last line, and of the last that was written.
    line: u64,
    written: u64,
    hash: LineHash,
    pending: Vec<u8>,
}

impl LineHash {
    /// What the first line of a stream has as `previous`.
    pub const NONE: LineHash = LineHash([b'0'; 64]);

    pub fn of(line: &[u8]) -> LineHash {
        let (mut hex, digits) = ([0; 64], b"0123456789abcdef");
        for (pair, byte) in hex.as_chunks_mut().0.iter_mut().zip(digest(&SHA256, line).as_ref()) {
            *pair = [byte >> 4, byte & 15].map(|nibble| digits[usize::from(nibble)]);
        }
        LineHash(hex)
    }

    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).expect("digits are ASCII")
    }
}

impl Chain {
    /// Opens the stream `name`, and returns it with its last readable line. A line that a crash has
    /// left incomplete is removed. Other damage stays, for `orrery audit verify` to report.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or written, or another process has the stream open.
    pub fn open(to: &Destination, name: &'static str) -> io::Result<(Chain, Option<Value>)> {
        fs::create_dir_all(&to.dir)?;
        let lock = File::create(to.dir.join(format!(".{name}.lock")))?;
        lock.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => io::Error::other("another member writes there"),
            fs::TryLockError::Error(error) => error,
        })?;
        let (to, hash, pending) = (to.clone(), LineHash::NONE, Vec::new());
        let mut chain =
            Chain { to, name, _lock: lock, file: None, line: 0, written: 0, hash, pending };
        for (first, path) in files(&chain.to.dir, name)?.into_iter().rev() {
            let text = fs::read(&path)?;
            let Some(end) = text.iter().rposition(|byte| *byte == b'\n') else {
                fs::remove_file(&path)?;
                continue;
            };
            let file = File::options().append(true).open(&path)?;
            file.set_len(end as u64 + 1)?;
            file.sync_data()?;
            let mut lines = text[..end].rsplit(|byte| *byte == b'\n');
            chain.line = first.saturating_add(lines.clone().count() as u64 - 1);
            chain.hash = LineHash::of(lines.clone().next().unwrap_or_default());
            (chain.file, chain.written) = (Some((file, end as u64 + 1)), chain.line);
            return Ok((chain, lines.find_map(|line| serde_json::from_slice(line).ok())));
        }
        Ok((chain, None))
    }

    /// Adds a line with the fields that `fill` gives it.
    pub fn append(&mut self, fill: impl FnOnce(&mut Line<'_>)) {
        let start = self.pending.len();
        self.line += 1;
        let mut line = Line(&mut self.pending);
        line.raw(br#"{"stream":"#).quote(self.name.as_bytes()).number("line", self.line);
        fill(line.raw(br#","previous":"#).quote(&self.hash.0));
        line.raw(b"}");
        self.hash = LineHash::of(&self.pending[start..]);
        self.pending.push(b'\n');
    }

    pub fn pending_bytes(&self) -> usize {
        self.pending.len()
    }

    /// Returns the hash of the last line.
    pub fn hash(&self) -> LineHash {
        self.hash
    }

    /// Makes all lines durable.
    ///
    /// # Errors
    /// Fails if they cannot be written.
    pub fn sync(&mut self) -> io::Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let (mut file, bytes) = match self.file.take() {
            Some((file, bytes)) if bytes < FILE_BYTES => (file, bytes),
            _ => (self.next_file()?, 0),
        };
        file.write_all(&self.pending)?;
        file.sync_data()?;
        (self.file, self.written) = (Some((file, bytes + self.pending.len() as u64)), self.line);
        if self.to.copies_to_stdout {
            stdout_copy::print(&self.pending);
        }
        self.pending.clear();
        Ok(())
    }

    /// Deletes the files beyond the size limit, and creates the next.
    fn next_file(&self) -> io::Result<File> {
        let (dir, mut bytes) = (&self.to.dir, FILE_BYTES);
        // The last file is always kept, since it has the position until the new one has a line.
        for (age, (_, path)) in files(dir, self.name)?.into_iter().rev().enumerate() {
            bytes += fs::metadata(&path)?.len();
            if age > 0 && (1..bytes).contains(&self.to.bytes_max) {
                fs::remove_file(&path)?;
            }
        }
        let path = dir.join(format!("{}-{:020}.jsonl", self.name, self.written + 1));
        let file = File::options().append(true).create_new(true).open(path)?;
        File::open(dir)?.sync_all()?;
        Ok(file)
    }
}

/// Returns the files of the stream `name` with their first line numbers, in order.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn files(dir: &Path, name: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let first_line = |path: &Path| {
        let number = path.file_name()?.to_str()?.strip_prefix(name)?.strip_prefix('-')?;
        number.strip_suffix(".jsonl")?.parse().ok()
    };
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        files.extend(first_line(&path).map(|line| (line, path)));
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::verify::Verifier;

    fn destination(dir: &tempfile::TempDir, bytes_max: u64) -> Destination {
        Destination { dir: dir.path().into(), bytes_max, copies_to_stdout: false }
    }

    fn verified_lines(to: &Destination) -> (u64, u64) {
        let mut verifier = Verifier::default();
        for (_, path) in files(&to.dir, "a").unwrap() {
            fs::read_to_string(path)
                .unwrap()
                .lines()
                .for_each(|l| verifier.check(l.as_bytes()).unwrap());
        }
        (verifier.streams["a"].first_line, verifier.streams["a"].last_line)
    }

    #[test]
    fn continues_after_a_crash_at_every_byte() {
        let dir = tempfile::tempdir().unwrap();
        let to = destination(&dir, 0);
        let mut chain = Chain::open(&to, "a").unwrap().0;
        (1..=2).for_each(|n| chain.append(|line| _ = line.number("n", n)));
        chain.sync().unwrap();
        assert!(Chain::open(&to, "a").is_err(), "the stream is not locked");
        drop(chain);
        let path = files(&to.dir, "a").unwrap().remove(0).1;
        let whole = fs::read(&path).unwrap();
        for length in 0..=whole.len() {
            fs::write(&path, &whole[..length]).unwrap();
            let (mut chain, last) = Chain::open(&to, "a").unwrap();
            let last = last.map_or(0, |line| line["n"].as_u64().unwrap());
            (last + 1..=2).for_each(|n| chain.append(|line| _ = line.number("n", n)));
            chain.sync().unwrap();
            assert_eq!(fs::read(&path).unwrap(), whole, "cut at {length}");
        }
    }

    #[test]
    fn deletes_only_the_oldest_files() {
        let dir = tempfile::tempdir().unwrap();
        let to = destination(&dir, 7 * FILE_BYTES / 2);
        for _ in 0..5 {
            let mut chain = Chain::open(&to, "a").unwrap().0;
            chain.append(|line| _ = line.text("text", &"x".repeat(FILE_BYTES as usize)));
            chain.sync().unwrap();
        }
        assert_eq!(verified_lines(&to), (3, 5));
    }
}
