//! The marker of the newest segment.
//!
//! A segment's header proves that its predecessor existed, but nothing in the log's directory shows
//! that the newest segments, or all of them, are gone. An empty file outside that directory is
//! therefore named after the newest segment. It is renamed after the segment is durable, and before
//! the segment receives a record. A rename is atomic, and needs no free space.

use std::{io, path::PathBuf, sync::Arc};

use super::FileSystem;

/// The segment's sequence number follows, in hex.
const PREFIX: &str = "last-segment-";

/// The marker file in one directory.
pub(super) struct Marker {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
}

impl Marker {
    pub(super) fn new(fs: Arc<dyn FileSystem>, dir: PathBuf) -> Marker {
        Marker { fs, dir }
    }

    /// Returns the sequence number of the newest segment that must exist.
    pub(super) fn read(&self) -> io::Result<Option<u64>> {
        Ok(self.all()?.into_iter().max())
    }

    /// Durably records that the segment `sequence` must exist.
    pub(super) fn record(&self, sequence: u64) -> io::Result<()> {
        match self.read()? {
            Some(recorded) if recorded == sequence => {}
            Some(recorded) => self.fs.rename(&self.path(recorded), &self.path(sequence))?,
            None => drop(self.fs.create(&self.path(sequence))?),
        }
        // Also if nothing has changed: an earlier process may have been killed before this.
        self.fs.sync_dir(&self.dir)
    }

    /// Durably records that no segment must exist.
    pub(super) fn clear(&self) -> io::Result<()> {
        self.all()?.into_iter().try_for_each(|sequence| self.fs.remove(&self.path(sequence)))?;
        self.fs.sync_dir(&self.dir)
    }

    /// Returns the numbers of all markers. There are several after one directory has been copied
    /// over another.
    fn all(&self) -> io::Result<Vec<u64>> {
        let parse = |name: &String| u64::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok();
        Ok(self.fs.list(&self.dir)?.iter().filter_map(parse).collect())
    }

    fn path(&self, sequence: u64) -> PathBuf {
        self.dir.join(format!("{PREFIX}{sequence:016x}"))
    }
}
