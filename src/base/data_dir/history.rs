//! What a data directory records so that an earlier or diverged copy of it never serves.
//!
//! Both records are files of their own: earlier releases ignore them, and would drop unknown fields
//! from the identity file.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use super::DataDir;

/// The number of starts, in decimal with a fixed width.
pub(super) const STARTS_FILE: &str = "starts";

/// Exists once the data is known not to be the cluster's history, and holds the reason.
pub(super) const DIVERGED_FILE: &str = "diverged";

impl DataDir {
    /// Durably counts this start, and returns its number, from 1. Other members remember it: a
    /// second start with the same number runs on an earlier copy of the directory.
    ///
    /// # Errors
    /// The count can't be read or written. It is overwritten in place, which needs no free space.
    pub fn count_start(&self) -> io::Result<u64> {
        let mut file = open(&self.path.join(STARTS_FILE))?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let before: u64 = match text.trim() {
            "" => 0,
            text => text.parse().map_err(io::Error::other)?,
        };
        let number = before.saturating_add(1);
        file.write_all_at(format!("{number:020}\n").as_bytes(), 0)?;
        file.sync_all()?;
        File::open(&self.path)?.sync_all()?;
        Ok(number)
    }

    /// Durably marks the data as diverged, so that a restart does not let it vote or serve: the
    /// member that had the evidence may be gone by then.
    ///
    /// # Errors
    /// The mark can't be written.
    pub fn mark_diverged(&self, reason: &str) -> io::Result<()> {
        let mut file = open(&self.path.join(DIVERGED_FILE))?;
        writeln!(file, "{reason}")?;
        file.sync_all()?;
        File::open(&self.path)?.sync_all()
    }

    /// The reason, if the data is marked as diverged.
    pub fn divergence(&self) -> Option<String> {
        let path = self.path.join(DIVERGED_FILE);
        path.exists().then(|| fs::read_to_string(path).unwrap_or_default().trim().to_owned())
    }

    /// Removes the mark: this data is the history of a new cluster from now on.
    ///
    /// # Errors
    /// There is no mark, or it can't be removed.
    pub fn clear_divergence(&self) -> io::Result<()> {
        fs::remove_file(self.path.join(DIVERGED_FILE))?;
        File::open(&self.path)?.sync_all()
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::data_dir::{Token, set_aside};

    fn opened(dir: &TempDir) -> DataDir {
        DataDir::open(dir.path(), Token { value: "t", is_set: false }).unwrap()
    }

    #[test]
    fn starts_are_counted_and_an_unreadable_count_is_not_begun_again() {
        let dir = TempDir::new().unwrap();
        assert_eq!([(); 3].map(|()| opened(&dir).count_start().unwrap()), [1, 2, 3]);
        fs::write(dir.path().join(STARTS_FILE), "garbage").unwrap();
        opened(&dir).count_start().unwrap_err();
    }

    #[test]
    fn the_mark_survives_a_restart_and_is_set_aside_with_the_data() {
        let dir = TempDir::new().unwrap();
        assert_eq!(opened(&dir).divergence(), None);
        opened(&dir).mark_diverged("a reason").unwrap();
        assert_eq!(opened(&dir).divergence().as_deref(), Some("a reason"));
        set_aside(dir.path(), None).unwrap();
        assert_eq!(opened(&dir).divergence(), None);
    }
}
