//! The control file of `--unsafe-disk-faults`, in which a tool tells a member to delay its syncs.
//!
//! A member without the flag never reads the file, and no request writes it. Every stall has an end
//! time, so it cannot outlast a tool that was killed.

use std::{
    fs, io,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant, SystemTime},
};

use serde::{Deserialize, Serialize};

use super::write_atomic;

/// Name of the control file. It holds a [`Stall`] as JSON, or nothing.
const CONTROL_FILE: &str = "disk-fault";

/// Interval at which a delayed sync checks whether the stall has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A temporary delay of all syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    pub delay: SyncDelay,
    /// The time at which the stall ends unless it was cleared before.
    pub until: SystemTime,
}

/// How long each sync waits before it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SyncDelay {
    Slow(Duration),
    /// Until the stall ends.
    Hung,
}

/// The control file of one member.
#[derive(Clone, Debug)]
pub struct StallControl(PathBuf);

impl StallControl {
    pub fn new(data_dir: &Path) -> StallControl {
        StallControl(data_dir.join(CONTROL_FILE))
    }

    /// Creates the file if it is missing.
    ///
    /// # Errors
    /// Fails if it cannot be created.
    pub fn create(&self) -> io::Result<()> {
        fs::File::options().create(true).append(true).open(&self.0).map(drop)
    }

    /// Returns whether a member has run in the directory with `--unsafe-disk-faults`.
    pub fn exists(&self) -> bool {
        self.0.exists()
    }

    /// Returns the stall in effect. A missing or malformed file means that there is none.
    pub fn active(&self) -> Option<Stall> {
        let stall: Stall = serde_json::from_slice(&fs::read(&self.0).ok()?).ok()?;
        (SystemTime::now() < stall.until).then_some(stall)
    }

    /// Starts a stall, replacing any other.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set(&self, stall: Stall) -> io::Result<()> {
        write_atomic(&self.0, serde_json::to_string(&stall)?, 0o600)
    }

    /// Ends the stall, if there is one.
    ///
    /// # Errors
    /// Fails if the file exists and cannot be written.
    pub fn clear(&self) -> io::Result<()> {
        let file = fs::File::options().write(true).truncate(true).open(&self.0);
        super::ignore_not_found(file.map(drop))
    }

    /// Blocks for the delay of one sync.
    pub fn wait(&self) {
        let start = Instant::now();
        while let Some(stall) = self.active() {
            let left = match stall.delay {
                SyncDelay::Slow(delay) => delay.saturating_sub(start.elapsed()),
                SyncDelay::Hung => Duration::MAX,
            };
            if left.is_zero() {
                return;
            }
            sleep(left.min(POLL_INTERVAL));
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn missing_or_malformed_file_is_no_stall() {
        let dir = TempDir::new().unwrap();
        let control = StallControl::new(dir.path());
        control.clear().unwrap();
        assert_eq!((control.exists(), control.active()), (false, None));
        fs::write(&control.0, r#"{"delay":"hung"}"#).unwrap();
        assert_eq!(control.active(), None);
    }
}
