//! Size-based log rotation. Hand-written so that file naming, retention and compression behave
//! exactly as in lumberjack, the Go library that etcd uses.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use chrono::{DateTime, Local, NaiveDateTime, TimeDelta, Utc};
use flate2::{Compression, write::GzEncoder};

use super::Rotation;
use orrery_fs::permissions::{create_log_dir, open_log};

/// Format of the rotation time, inserted between the file's stem and its extension.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

const GZIP_SUFFIX: &str = ".gz";

pub(super) struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    size: u64,
}

impl RotatingFile {
    /// Opens the file for appending.
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<RotatingFile> {
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            create_log_dir(dir)?;
        }
        let file = open_log(path)?;
        let size = file.metadata()?.len();
        Ok(RotatingFile { path: path.to_owned(), rotation, file, size })
    }

    /// Writes one line, rotating first if it would exceed the size limit.
    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let length = line.len() as u64;
        if self.size > 0 && self.size + length > self.rotation.max_bytes {
            self.rotate()?;
        }
        self.file.write_all(line)?;
        self.size += length;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let backup = self.backup_path(Utc::now());
        fs::rename(&self.path, &backup)?;
        self.file = open_log(&self.path)?;
        self.size = 0;
        let (path, rotation) = (self.path.clone(), self.rotation);
        // Compression is slow, so clean up in the background.
        let task = move || {
            // Failures are retried at the next rotation.
            let _ = clean_up(&path, rotation, Utc::now());
        };
        std::thread::Builder::new().name("log-backups".to_owned()).spawn(task).map(drop)
    }

    fn backup_path(&self, now: DateTime<Utc>) -> PathBuf {
        let stamp = if self.rotation.local_time {
            now.with_timezone(&Local).format(TIME_FORMAT).to_string()
        } else {
            now.format(TIME_FORMAT).to_string()
        };
        let (stem, extension) = split(&self.path);
        self.path.with_file_name(format!("{stem}-{stamp}{extension}"))
    }
}

/// Returns the file's stem and its extension, including the dot.
fn split(path: &Path) -> (String, String) {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let extension = path.extension().map(|ext| format!(".{}", ext.to_string_lossy()));
    (stem, extension.unwrap_or_default())
}

/// A rotated file.
struct Backup {
    path: PathBuf,
    rotated_at: NaiveDateTime,
}

/// Removes backups beyond the count or age limit, and compresses the rest if configured.
fn clean_up(path: &Path, rotation: Rotation, now: DateTime<Utc>) -> io::Result<()> {
    let mut backups = list_backups(path)?;
    backups.sort_by_key(|backup| std::cmp::Reverse(backup.rotated_at));
    let now =
        if rotation.local_time { now.with_timezone(&Local).naive_local() } else { now.naive_utc() };
    let days = rotation.max_days.and_then(|days| TimeDelta::try_days(i64::try_from(days).ok()?));
    let cutoff = days.and_then(|days| now.checked_sub_signed(days));
    for (position, backup) in backups.iter().enumerate() {
        let is_surplus = rotation.max_backups.is_some_and(|max| position >= max);
        let is_too_old = cutoff.is_some_and(|cutoff| backup.rotated_at < cutoff);
        if is_surplus || is_too_old {
            fs::remove_file(&backup.path)?;
        } else if rotation.compress && !is_compressed(&backup.path) {
            compress(&backup.path)?;
        }
    }
    Ok(())
}

fn list_backups(path: &Path) -> io::Result<Vec<Backup>> {
    let (stem, extension) = split(path);
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let mut backups = Vec::new();
    for entry in fs::read_dir(dir.unwrap_or(Path::new(".")))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let stamp = name
            .strip_suffix(GZIP_SUFFIX)
            .unwrap_or(&name)
            .strip_prefix(&format!("{stem}-"))
            .and_then(|rest| rest.strip_suffix(&extension))
            .and_then(|stamp| NaiveDateTime::parse_from_str(stamp, TIME_FORMAT).ok());
        backups.extend(stamp.map(|rotated_at| Backup { path, rotated_at }));
    }
    Ok(backups)
}

fn is_compressed(path: &Path) -> bool {
    path.to_string_lossy().ends_with(GZIP_SUFFIX)
}

/// Replaces a file with its gzip-compressed copy.
fn compress(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(GZIP_SUFFIX);
    let result = (|| {
        let file = open_log(Path::new(&name))?;
        file.set_len(0)?;
        let mut encoder = GzEncoder::new(file, Compression::default());
        io::copy(&mut File::open(path)?, &mut encoder)?;
        encoder.finish()?.sync_all()
    })();
    match result {
        Ok(()) => fs::remove_file(path),
        Err(error) => {
            let _ = fs::remove_file(&name); // discard the partial output
            Err(error)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    const ROTATION: Rotation = Rotation {
        max_bytes: 10,
        max_days: None,
        max_backups: None,
        local_time: false,
        compress: false,
    };

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        let name = |entry: io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string();
        let mut names: Vec<String> = entries.map(|entry| name(entry).unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn rotates_at_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/a.log");
        let mut file = RotatingFile::open(&path, ROTATION).unwrap();
        file.write(b"12345\n").unwrap();
        file.write(b"789\n").unwrap();
        assert_eq!(names(path.parent().unwrap()), ["a.log"]);
        file.write(b"longer than a whole file\n").unwrap();
        let names = names(path.parent().unwrap());
        let [backup, current] = names.as_slice() else { panic!("{names:?}") };
        assert_eq!(current, "a.log");
        assert!(backup.starts_with("a-20") && backup.ends_with(".log"), "{backup}");
        assert_eq!(fs::read(path.with_file_name(backup)).unwrap(), b"12345\n789\n");
        assert_eq!(fs::read(&path).unwrap(), b"longer than a whole file\n");
        drop(file);
        let mut reopened =
            RotatingFile::open(&path, Rotation { max_bytes: 100, ..ROTATION }).unwrap();
        reopened.write(b"more\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"longer than a whole file\nmore\n");
    }

    #[test]
    fn prunes_backups_by_count_and_age() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let create = |day: u32| {
            let name = format!("a-2026-01-{day:02}T00-00-00.000.log");
            fs::write(dir.path().join(name), "x").unwrap();
        };
        (1..=5).for_each(create);
        for other in ["a.log", "ab-2026-01-01T00-00-00.000.log", "a-old.log"] {
            fs::write(dir.path().join(other), "y").unwrap();
        }
        let now = NaiveDateTime::parse_from_str("2026-01-06T00-00-00.000", TIME_FORMAT).unwrap();
        clean_up(&path, Rotation { max_days: Some(3), ..ROTATION }, now.and_utc()).unwrap();
        assert_eq!(names(dir.path()).len(), 3 + 3);
        let keep_one = Rotation { max_backups: Some(1), compress: true, ..ROTATION };
        clean_up(&path, keep_one, now.and_utc()).unwrap();
        let expected = [
            "a-2026-01-05T00-00-00.000.log.gz",
            "a-old.log",
            "a.log",
            "ab-2026-01-01T00-00-00.000.log",
        ];
        assert_eq!(names(dir.path()), expected);
        let compressed = File::open(dir.path().join(expected[0])).unwrap();
        let mut text = String::new();
        flate2::read::GzDecoder::new(compressed).read_to_string(&mut text).unwrap();
        assert_eq!(text, "x");
        clean_up(&path, keep_one, now.and_utc()).unwrap();
        assert_eq!(names(dir.path()), expected, "compressed files must be unchanged");
    }
}
