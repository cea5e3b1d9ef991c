//! Temporary files that only the process that wrote them can read.

use std::{
    fmt,
    fs::File,
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{DataKey, FileCipher};
use orrery_fs::ReadAt;

/// Limits the copy that a write makes for encryption.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// An unlinked file, encrypted with a key that is stored nowhere.
///
/// Its first bytes stay in memory and may be overwritten. The rest can only be appended to, because
/// an overwrite would reuse key stream.
pub struct ScratchFile {
    dir: PathBuf,
    head: Vec<u8>,
    head_bytes: usize,
    /// Created when the head is full.
    tail: Option<File>,
    cipher: Box<FileCipher>,
    size: u64,
    position: u64,
    /// A failed write may have used key stream beyond `size`.
    has_failed: bool,
}

impl ScratchFile {
    /// Returns an empty file that keeps `head_bytes` in memory, and the rest in `dir`.
    pub fn new(dir: &Path, head_bytes: usize) -> ScratchFile {
        ScratchFile {
            dir: dir.to_owned(),
            head: Vec::new(),
            head_bytes,
            tail: None,
            cipher: Box::new(FileCipher::generate(Arc::new(DataKey::generate()))),
            size: 0,
            position: 0,
            has_failed: false,
        }
    }

    /// Returns the directory whose file system holds the data.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn write_head(&mut self, start: usize, bytes: &[u8]) -> usize {
        let end = self.head_bytes.min(start + bytes.len());
        self.head.resize(self.head.len().max(end), 0);
        self.head[start..end].copy_from_slice(&bytes[..end - start]);
        end - start
    }

    fn append_tail(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.position != self.size || self.has_failed {
            return Err(io::Error::other("an encrypted file cannot be overwritten"));
        }
        let tail = match &mut self.tail {
            Some(tail) => tail,
            none => none.insert(tempfile::tempfile_in(&self.dir)?),
        };
        let mut encrypted = bytes[..bytes.len().min(WRITE_BYTES_MAX)].to_vec();
        self.cipher.apply(self.size, &mut encrypted);
        tail.write_all(&encrypted).inspect_err(|_| self.has_failed = true)?;
        Ok(encrypted.len())
    }
}

impl ReadAt for ScratchFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.size)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if offset.saturating_add(buffer.len() as u64) > self.size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let head = self.head.get(offset as usize..).unwrap_or_default();
        let (from_head, from_tail) = buffer.split_at_mut(head.len().min(buffer.len()));
        from_head.copy_from_slice(&head[..from_head.len()]);
        if let Some(tail) = self.tail.as_ref().filter(|_| !from_tail.is_empty()) {
            let offset = offset + from_head.len() as u64;
            tail.read_exact_at(from_tail, offset - self.head_bytes as u64)?;
            self.cipher.apply(offset, from_tail);
        }
        Ok(())
    }
}

impl Read for ScratchFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = (self.size - self.position).min(buffer.len() as u64);
        self.read_exact_at(&mut buffer[..count as usize], self.position)?;
        self.position += count;
        Ok(count as usize)
    }
}

impl Write for ScratchFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = match usize::try_from(self.position) {
            Ok(start) if start < self.head_bytes => self.write_head(start, bytes),
            _ => self.append_tail(bytes)?,
        };
        self.position += count as u64;
        self.size = self.size.max(self.position);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for ScratchFile {
    /// Fails for a position outside the file.
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(delta) => self.size.checked_add_signed(delta),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
        };
        self.position =
            position.filter(|at| *at <= self.size).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

impl fmt::Debug for ScratchFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScratchFile").field("dir", &self.dir).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_head_is_overwritten_and_only_ciphertext_is_stored() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = ScratchFile::new(dir.path(), 4);
        file.write_all(b"....-planted-").unwrap();
        file.write_all(b"planted").unwrap();
        file.rewind().unwrap();
        file.write_all(b"head").unwrap();
        assert!(file.write_all(b"x").is_err());
        file.seek(SeekFrom::Start(2)).unwrap();
        assert_eq!(io::read_to_string(&mut file).unwrap(), "ad-planted-planted");
        assert!(file.read_exact_at(&mut [0; 2], 19).is_err());
        let mut stored = [0; 16];
        file.tail.unwrap().read_exact_at(&mut stored, 0).unwrap();
        assert!(!stored.windows(7).any(|part| part == b"planted"));
    }
}
