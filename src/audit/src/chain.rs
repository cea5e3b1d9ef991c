//! A stream of JSON lines in numbered files, in which each line has the hash of the one before.
//!
//! ```text
//! changes-00000000000000000001.jsonl
//! {"stream":"changes","line":1,"previous":"0000…","event":"change",…}
//! {"stream":"changes","line":2,"previous":"<SHA-256 of line 1>","event":"change",…}
//! ```
//!
//! A file is named after its first line, and the chain continues across files. If another program
//! renames, truncates or deletes the current file, the next line starts a new one. The stream's
//! lock file has a copy of the last line, so that this also works while the member is stopped.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{FileExt, MetadataExt},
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
    lock: OpenFile,
    /// The file to append to, and its size.
    file: Option<(OpenFile, u64)>,
    /// The number of the last line, and of the last that was written.
    line: u64,
    written: u64,
    hash: LineHash,
    pending: Vec<u8>,
}

struct OpenFile {
    file: File,
    path: PathBuf,
}

impl OpenFile {
    /// Returns the file's size, or `None` if its path no longer leads to it.
    fn size(&self) -> Option<u64> {
        let (open, named) = (self.file.metadata().ok()?, fs::metadata(&self.path).ok()?);
        ((open.dev(), open.ino()) == (named.dev(), named.ino())).then_some(open.len())
    }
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
        let lock = lock(&to.dir, name)?;
        let copy = fs::read(&lock.path)?;
        let (to, hash, pending) = (to.clone(), LineHash::NONE, Vec::new());
        let mut chain = Chain { to, name, lock, file: None, line: 0, written: 0, hash, pending };
        let mut last = chain.open_last_file()?;
        let copy = copy.split(|byte| *byte == b'\n').next().unwrap_or_default();
        if let Ok(copied) = serde_json::from_slice::<Value>(copy)
            && let Some(line) = copied["line"].as_u64().filter(|line| *line > chain.line)
        {
            (chain.file, chain.line, chain.hash) = (None, line, LineHash::of(copy));
            last = Some(copied);
        }
        chain.written = chain.line;
        Ok((chain, last))
    }

    /// Returns whether the stream `name` has ever been opened in `dir`.
    pub fn exists(dir: &Path, name: &str) -> bool {
        lock_path(dir, name).exists() || files(dir, name).is_ok_and(|files| !files.is_empty())
    }

    fn open_last_file(&mut self) -> io::Result<Option<Value>> {
        for (first, path) in files(&self.to.dir, self.name)?.into_iter().rev() {
            let text = fs::read(&path)?;
            let Some(end) = text.iter().rposition(|byte| *byte == b'\n') else {
                fs::remove_file(&path)?;
                continue;
            };
            let file = File::options().append(true).open(&path)?;
            file.set_len(end as u64 + 1)?;
            file.sync_data()?;
            let mut lines = text[..end].rsplit(|byte| *byte == b'\n');
            self.line = first.saturating_add(lines.clone().count() as u64 - 1);
            self.hash = LineHash::of(lines.clone().next().unwrap_or_default());
            self.file = Some((OpenFile { file, path }, end as u64 + 1));
            if self.lock.size() == Some(0) {
                self.copy_last_line(&text[..=end]);
            }
            return Ok(lines.find_map(|line| serde_json::from_slice(line).ok()));
        }
        Ok(None)
    }

    /// Copies the last of `lines`, which end with a line break, to the lock file.
    fn copy_last_line(&self, lines: &[u8]) {
        let last = lines.split_inclusive(|byte| *byte == b'\n').next_back().unwrap_or_default();
        // The lines are durable already, and an outdated copy is ignored while their file exists.
        let _ = self.lock.file.write_all_at(last, 0);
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
        if !self.write_pending()? && !self.write_pending()? {
            return Err(io::Error::other("another program keeps changing the current file"));
        }
        self.written = self.line;
        self.copy_last_line(&self.pending);
        if self.to.copies_to_stdout {
            stdout_copy::print(&self.pending);
        }
        self.pending.clear();
        Ok(())
    }

    /// Returns false if the file was rotated during the write. Its copy may then lack the lines.
    fn write_pending(&mut self) -> io::Result<bool> {
        if self.lock.size().is_none() {
            self.lock = lock(&self.to.dir, self.name)?;
        }
        let (mut open, before) = match self.file.take() {
            Some((open, bytes)) if bytes < FILE_BYTES && open.size() == Some(bytes) => {
                (open, bytes)
            }
            _ => (self.next_file()?, 0),
        };
        open.file.write_all(&self.pending)?;
        open.file.sync_data()?;
        let added = self.pending.len() as u64;
        match open.size() {
            Some(bytes) if bytes == before + added => self.file = Some((open, bytes)),
            // Truncated just before the write, so the name does not fit these lines.
            Some(bytes) if bytes == added => open.file.set_len(0)?,
            Some(_) | None => {}
        }
        Ok(self.file.is_some())
    }

    /// Deletes empty files and those beyond the size limit, and creates the next.
    fn next_file(&self) -> io::Result<OpenFile> {
        let (dir, mut bytes) = (&self.to.dir, FILE_BYTES);
        // The last file is always kept, since it has the position until the new one has a line.
        for (age, (_, path)) in all_files(dir, self.name)?.into_iter().rev().enumerate() {
            // It may have been rotated since the listing.
            let Ok(size) = fs::metadata(&path).map(|file| file.len()) else { continue };
            bytes += size;
            // An empty rotated file is being compressed.
            if size == 0 && !is_rotated(&path) || age > 0 && (1..bytes).contains(&self.to.bytes_max)
            {
                fs::remove_file(&path)?;
            }
        }
        let path = dir.join(format!("{}-{:020}.jsonl", self.name, self.written + 1));
        let file = File::options().append(true).create_new(true).open(&path)?;
        File::open(dir)?.sync_all()?;
        Ok(OpenFile { file, path })
    }
}

fn lock_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!(".{name}.lock"))
}

fn lock(dir: &Path, name: &str) -> io::Result<OpenFile> {
    fs::create_dir_all(dir)?;
    let path = lock_path(dir, name);
    let file = File::options().write(true).create(true).truncate(false).open(&path)?;
    file.try_lock().map_err(|error| match error {
        fs::TryLockError::WouldBlock => io::Error::other("another member writes there"),
        fs::TryLockError::Error(error) => error,
    })?;
    Ok(OpenFile { file, path })
}

/// Splits a file's name into its stream, its first line number, and what a rotation has appended.
pub fn parse_name(path: &Path) -> Option<(&str, u64, &str)> {
    let (stream, rest) = path.file_name()?.to_str()?.split_once('-')?;
    let (number, rest) = rest.split_at_checked(20)?;
    let suffix = rest.strip_prefix(".jsonl").or(rest.contains(".jsonl").then_some(rest))?;
    Some((stream, number.parse().ok()?, suffix))
}

fn is_rotated(path: &Path) -> bool {
    parse_name(path).is_some_and(|(.., suffix)| !suffix.is_empty())
}

/// Returns whether `suffix` is what logrotate appends: a number or date, and a compressor's name.
fn is_rotation(suffix: &str) -> bool {
    suffix.split(['.', '-', '_']).all(|part| {
        ["", "jsonl", "gz", "bz2", "xz", "zst"].contains(&part)
            || part.starts_with(|c: char| c.is_ascii_digit())
    })
}

/// Returns the number of the last line that the member has written to the stream, if it is noted.
pub fn last_written(dir: &Path, name: &str) -> Option<u64> {
    let copy = fs::read(lock_path(dir, name)).ok()?;
    let line: Value = serde_json::from_slice(copy.split(|byte| *byte == b'\n').next()?).ok()?;
    line["line"].as_u64()
}

/// Returns the unrotated files of the stream `name` with their first line numbers, in order.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn files(dir: &Path, name: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    Ok(all_files(dir, name)?.into_iter().filter(|(_, path)| !is_rotated(path)).collect())
}

/// Like [`files`], including the rotated ones.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn all_files(dir: &Path, name: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let first_line = |path: &Path| {
        let (stream, line, suffix) = parse_name(path)?;
        (stream == name && is_rotation(suffix)).then_some(line)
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
    use crate::verify::Verifier;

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
            fs::write(lock_path(&to.dir, "a"), "").unwrap();
            let (mut chain, last) = Chain::open(&to, "a").unwrap();
            let last = last.map_or(0, |line| line["n"].as_u64().unwrap());
            (last + 1..=2).for_each(|n| chain.append(|line| _ = line.number("n", n)));
            chain.sync().unwrap();
            assert_eq!(fs::read(&path).unwrap(), whole, "cut at {length}");
        }
    }

    #[test]
    fn continues_after_each_kind_of_rotation() {
        let rotations: [fn(&Path) -> io::Result<()>; 4] = [
            |path| fs::rename(path, path.with_added_extension("1")),
            |path| fs::remove_file(path).and_then(|()| fs::write(path, "")),
            |path| fs::write(path, ""),
            |path| fs::remove_file(path),
        ];
        for (rotate, is_stopped) in rotations.iter().flat_map(|r| [(r, false), (r, true)]) {
            let dir = tempfile::tempdir().unwrap();
            let (to, mut verifier) = (destination(&dir, 0), Verifier::default());
            let mut chain = Chain::open(&to, "a").unwrap().0;
            for n in 1..=3 {
                chain.append(|line| _ = line.number("n", n));
                chain.sync().unwrap();
                let [(first, path)] = &files(&to.dir, "a").unwrap()[..] else { panic!("files") };
                assert_eq!(*first, n);
                verifier.check(fs::read(path).unwrap().trim_ascii()).unwrap();
                rotate(path).unwrap();
                if is_stopped {
                    drop(chain);
                    let last;
                    (chain, last) = Chain::open(&to, "a").unwrap();
                    assert_eq!(last.unwrap()["n"], n);
                }
            }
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
            if let [(1, first)] = &files(&to.dir, "a").unwrap()[..] {
                fs::rename(first, first.with_added_extension("1")).unwrap();
            }
        }
        assert_eq!(all_files(&to.dir, "a").unwrap().len(), 3);
        assert_eq!(verified_lines(&to), (3, 5));
    }
}
