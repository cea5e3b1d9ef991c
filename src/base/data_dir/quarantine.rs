//! Detection and quarantine of a lost or corrupt data directory.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use super::{
    DataDir, Error, IDENTITY_FILE,
    history::{DIVERGED_FILE, STARTS_FILE},
    read, take,
};

/// Name prefix of quarantine directories. A timestamp follows.
const ASIDE: &str = "damaged-";

/// A member's files. The identity file is moved first, so leftovers of a crash belong to no member.
const OWN: [&str; 6] = [IDENTITY_FILE, "log", "state", "snapshots", STARTS_FILE, DIVERGED_FILE];

impl DataDir {
    /// Returns a closure that checks that the directory still belongs to this member. Transient I/O
    /// errors count as intact.
    pub fn is_intact(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let (path, incarnation, identity) =
            (self.path.clone(), self.incarnation(), self.identity());
        move || match read(&path) {
            Ok(Some(owner)) => {
                let is_there = |name| path.join(name).try_exists().unwrap_or(true);
                (owner.incarnation, owner.identity()) == (incarnation, identity)
                    && ["log", "state"].into_iter().all(is_there)
            }
            Ok(None) => false,
            Err(error) => !error.is_damage(),
        }
    }
}

impl Error {
    /// Returns true if the identity file is corrupt.
    pub fn is_damage(&self) -> bool {
        match self {
            Error::Io { error, .. } => error.kind() == io::ErrorKind::InvalidData,
            error => matches!(error, Error::Unreadable { .. }),
        }
    }
}

/// Returns true if `name` is the name of a quarantine directory.
pub fn is_set_aside(name: &std::ffi::OsStr) -> bool {
    name.to_string_lossy().starts_with(ASIDE)
}

/// Returns the number of quarantine directories in `path`.
pub fn count_set_aside(path: &Path) -> usize {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter(|entry| is_set_aside(&entry.file_name())).count()
}

/// Moves a member's files into a new quarantine directory under `path`, and returns it. Files in
/// `log_dir` move to a subdirectory of `log_dir` with the same name.
///
/// # Errors
/// Fails if the directory is locked or a file cannot be moved.
pub fn set_aside(path: &Path, log_dir: Option<&Path>) -> Result<PathBuf, Error> {
    let at = |error| Error::Io { path: path.to_owned(), error };
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(at)?;
    let _lock = take(path)?;
    let name = format!("{ASIDE}{}", chrono::Utc::now().format("%Y%m%dT%H%M%S%.3fZ"));
    move_into(path, &name, OWN.map(|own| path.join(own)).into()).map_err(at)?;
    if let Some((dir, Ok(entries))) = log_dir.map(|dir| (dir, fs::read_dir(dir))) {
        let files = entries.flatten().filter(|entry| entry.path().is_file());
        move_into(dir, &name, files.map(|entry| entry.path()).collect()).map_err(at)?;
    }
    Ok(path.join(name))
}

fn move_into(dir: &Path, name: &str, paths: Vec<PathBuf>) -> io::Result<()> {
    let aside = dir.join(name);
    DirBuilder::new().mode(0o700).create(&aside)?;
    for path in paths {
        match fs::rename(&path, aside.join(path.file_name().unwrap_or_default())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    // Remove the directory if nothing was moved, so that it does not count as quarantined data.
    if fs::remove_dir(&aside).is_err() {
        File::open(&aside)?.sync_all()?;
    }
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::data_dir::Token;

    const TOKEN: Token<'static> = Token { value: "t", is_set: false };

    #[test]
    fn what_is_set_aside_stays_whole_and_the_next_member_is_another_one() {
        let (dir, wal) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let old = DataDir::open(dir.path(), TOKEN).unwrap();
        [old.log(), old.state()].iter().for_each(|it| fs::create_dir(it).unwrap());
        fs::write(old.state().join("CURRENT"), "x").unwrap();
        fs::write(wal.path().join("1.log"), "y").unwrap();
        let (is_intact, incarnation) = (old.is_intact(), old.incarnation());
        assert!(matches!(set_aside(dir.path(), None), Err(Error::InUse(_))));
        assert!(is_intact());
        drop(old);
        let aside = set_aside(dir.path(), Some(wal.path())).unwrap();
        assert!(!is_intact());
        assert_eq!(fs::read(aside.join("state/CURRENT")).unwrap(), b"x");
        assert!(wal.path().join(aside.file_name().unwrap()).join("1.log").exists());
        assert_eq!(DataDir::open(&aside, TOKEN).unwrap().incarnation(), incarnation);
        assert_ne!(DataDir::open(dir.path(), TOKEN).unwrap().incarnation(), incarnation);
        assert_eq!(count_set_aside(dir.path()), 1);
    }
}
