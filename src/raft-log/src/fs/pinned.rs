//! The operating system's file system, for a log whose directory may be replaced while it is open.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{File, FileSystem, OsFs};
use crate::Options;
use orrery_fs::PinnedPath;

/// Resolves the paths below some directories in those directories, wherever they are now.
pub struct PinnedFs {
    /// Each directory precedes its parent.
    dirs: Vec<(PathBuf, PinnedPath)>,
}

impl PinnedFs {
    /// Opens the directories of a log. Its own may be a link to another disk, or not exist yet.
    ///
    /// # Errors
    /// Fails if an existing directory cannot be opened.
    pub fn new(options: &Options) -> io::Result<PinnedFs> {
        let dirs = [&options.dir].into_iter().chain(&options.marker_dir).filter(|dir| dir.exists());
        let dirs = dirs.map(|dir| Ok((dir.clone(), PinnedPath::open(dir)?)));
        Ok(PinnedFs { dirs: dirs.collect::<io::Result<_>>()? })
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        let pinned = self
            .dirs
            .iter()
            .find_map(|(dir, pinned)| Some(Path::join(pinned, path.strip_prefix(dir).ok()?)));
        pinned.unwrap_or_else(|| path.to_owned())
    }
}

impl FileSystem for PinnedFs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        OsFs.create_dir(&self.resolve(dir))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsFs.list(&self.resolve(dir))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        OsFs.open(&self.resolve(path))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        OsFs.create(&self.resolve(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsFs.rename(&self.resolve(from), &self.resolve(to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsFs.remove(&self.resolve(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        OsFs.sync_dir(&self.resolve(dir))
    }

    fn random(&self) -> u64 {
        OsFs.random()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use orrery_types::LogId;

    use super::*;
    use crate::{Entry, EntryKind, Log};

    #[test]
    fn log_stays_with_a_directory_that_is_replaced() {
        check_replaced(false);
    }

    #[test]
    fn log_stays_with_a_link_target_that_is_replaced() {
        check_replaced(true);
    }

    fn check_replaced(is_linked: bool) {
        let tmp = tempfile::tempdir().unwrap();
        let [member, moved] = ["member", "moved"].map(|name| tmp.path().join(name));
        let open = |dir: &Path| {
            fs::create_dir_all(dir.join("wal")).unwrap();
            if is_linked {
                orrery_fs::ignore_not_found(fs::remove_file(dir.join("log"))).unwrap();
                std::os::unix::fs::symlink(dir.join("wal"), dir.join("log")).unwrap();
            }
            let options = Options::new(dir.join("log"), 4096, 0);
            let options = Options { marker_dir: Some(dir.to_owned()), ..options };
            Log::open(Arc::new(PinnedFs::new(&options).unwrap()), options).unwrap()
        };
        let (log, writer) = open(&member);
        fs::rename(&member, &moved).unwrap();
        drop(open(&member));

        // Each entry needs a new segment.
        let entries = Vec::from_iter((1..=3).map(|index| Entry {
            id: LogId { term: 1, node: 1, index },
            kind: EntryKind::Command,
            payload: vec![1; 3000].into(),
        }));
        entries.iter().for_each(|entry| log.append(vec![entry.clone()], Box::new(Result::unwrap)));
        drop(log);
        futures::executor::block_on(writer.run());
        assert_eq!(open(&moved).0.entries(0..9, usize::MAX).unwrap(), entries);
        assert_eq!(open(&member).0.state().last, None);
    }
}
