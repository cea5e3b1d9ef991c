//! The start counter and the markers, which keep a stale or diverged copy from serving.
//!
//! They are separate files: earlier releases ignore them, but would drop unknown fields from the
//! identity file.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use super::DataDir;

/// Holds the number of starts as a fixed-width decimal.
pub(super) const STARTS_FILE: &str = "starts";

/// Exists once the data has diverged from the cluster's history, and holds the reason.
pub(super) const DIVERGED_FILE: &str = "diverged";

/// Exists from the conversion of an earlier release's directory until the member has caught up.
pub(super) const CONVERTED_FILE: &str = "layout-converted";

impl DataDir {
    /// Returns whether an earlier release wrote the log, and the member has not caught up since.
    pub fn is_newly_converted(&self) -> bool {
        self.member.join(CONVERTED_FILE).try_exists().unwrap_or(true)
    }

    /// Records that the member has caught up with a quorum, and saved its commit position.
    ///
    /// # Errors
    /// Fails if the marker cannot be removed.
    pub fn set_caught_up(&self) -> io::Result<()> {
        orrery_fs::ignore_not_found(fs::remove_file(self.member.join(CONVERTED_FILE)))
    }

    /// Durably increments the start counter and returns it, starting at 1. Peers remember the
    /// value: a repeated number reveals a stale copy of the directory.
    ///
    /// # Errors
    /// Fails if the counter cannot be read or written. Updates are in place and need no free space.
    pub fn record_start(&self) -> io::Result<u64> {
        let mut file = open(&self.member.join(STARTS_FILE))?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let prev: u64 = match text.trim() {
            "" => 0,
            text => text.parse().map_err(io::Error::other)?,
        };
        let number = prev.saturating_add(1);
        file.write_all_at(format!("{number:020}\n").as_bytes(), 0)?;
        file.sync_all()?;
        File::open(&self.member)?.sync_all()?;
        Ok(number)
    }

    /// Returns whether a restore has written the directory, and no member has started in it since.
    /// The restore writes a start counter of 0, so this holds also if it was copied over a member.
    pub fn is_new_restore(&self) -> bool {
        let starts = std::fs::read_to_string(self.member.join(STARTS_FILE));
        self.meta.is_restored && starts.is_ok_and(|starts| starts.trim().parse() == Ok(0_u64))
    }

    /// Durably marks the data as diverged, so that the member cannot vote or serve after a restart,
    /// when the peer that had the evidence may be gone.
    ///
    /// # Errors
    /// Fails if the marker cannot be written.
    pub fn mark_diverged(&self, reason: &str) -> io::Result<()> {
        let mut file = open(&self.member.join(DIVERGED_FILE))?;
        writeln!(file, "{reason}")?;
        file.sync_all()?;
        File::open(&self.member)?.sync_all()
    }

    /// Returns the reason if the data is marked as diverged.
    pub fn divergence(&self) -> Option<String> {
        let path = self.member.join(DIVERGED_FILE);
        path.exists().then(|| fs::read_to_string(path).unwrap_or_default().trim().to_owned())
    }

    /// Removes the divergence marker, when the data becomes the history of a new cluster.
    ///
    /// # Errors
    /// Fails if the marker is missing or cannot be removed.
    pub fn clear_divergence(&self) -> io::Result<()> {
        fs::remove_file(self.member.join(DIVERGED_FILE))?;
        File::open(&self.member)?.sync_all()
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::{Token, quarantine};

    fn open_dir(dir: &TempDir) -> DataDir {
        DataDir::open(dir.path(), Token { value: "t", is_set: false }).unwrap()
    }

    #[test]
    fn counts_starts_and_rejects_corrupt_counter() {
        let dir = TempDir::new().unwrap();
        assert_eq!([(); 3].map(|()| open_dir(&dir).record_start().unwrap()), [1, 2, 3]);
        fs::write(dir.path().join("member").join(STARTS_FILE), "garbage").unwrap();
        open_dir(&dir).record_start().unwrap_err();
    }

    #[test]
    fn divergence_marker_persists_until_quarantine() {
        let dir = TempDir::new().unwrap();
        assert_eq!(open_dir(&dir).divergence(), None);
        open_dir(&dir).mark_diverged("a reason").unwrap();
        assert_eq!(open_dir(&dir).divergence().as_deref(), Some("a reason"));
        quarantine(dir.path(), None).unwrap();
        assert_eq!(open_dir(&dir).divergence(), None);
    }
}
