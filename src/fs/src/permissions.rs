//! File permissions. Everything that holds keys or values is owner-only: 0600 or 0700.
//!
//! RocksDB creates files with mode 0644 and its C API cannot change that, so the process restricts
//! its umask. Log output files and Unix sockets hold no values and are used by other processes, so
//! they follow the original umask.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use nix::sys::stat::{Mode, umask};

/// The group and other permission bits.
const GROUP_OTHER: u32 = 0o077;

/// The umask before [`restrict_umask`] changed it.
static ORIGINAL_UMASK: OnceLock<u32> = OnceLock::new();

/// Makes all files and directories subsequently created by this process owner-only.
pub fn restrict_umask() {
    ORIGINAL_UMASK.get_or_init(|| {
        let restricted = Mode::S_IRWXG | Mode::S_IRWXO;
        let original = umask(restricted);
        umask(original | restricted);
        original.bits()
    });
}

/// Sets the mode of a newly created socket or directory according to the original umask.
///
/// # Errors
/// Fails if the mode cannot be changed.
pub fn unrestrict(path: &Path) -> io::Result<()> {
    unrestrict_to(path, 0o777)
}

fn unrestrict_to(path: &Path, mode: u32) -> io::Result<()> {
    let Some(original) = ORIGINAL_UMASK.get() else { return Ok(()) };
    fs::set_permissions(path, Permissions::from_mode(mode & !original))
}

/// Opens a log output file for appending. A new file follows the original umask.
///
/// # Errors
/// Fails if the file cannot be opened or created.
pub fn open_log(path: &Path) -> io::Result<File> {
    let is_new = !path.exists();
    let file = File::options().append(true).create(true).open(path)?;
    if is_new {
        // Best effort: some file systems do not support modes.
        let _ = unrestrict_to(path, 0o666);
    }
    Ok(file)
}

/// Creates a directory for log output, and any missing parents, following the original umask.
///
/// # Errors
/// Fails if a directory cannot be created.
pub fn create_log_dir(dir: &Path) -> io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let missing: Vec<&Path> = dir.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(dir)?;
    for dir in missing {
        // Best effort, as in `open_log`.
        let _ = unrestrict(dir);
    }
    Ok(())
}

/// Recursively removes group and other permissions from `path`, which may be a symlink or missing.
/// Symlinks below it are not followed.
///
/// # Errors
/// Returns the first path whose mode cannot be changed, such as another user's file, after
/// processing all others.
pub fn make_private(path: &Path) -> Result<(), (PathBuf, io::Error)> {
    let mut failure = None;
    let mut pending = vec![(path.to_owned(), fs::metadata(path))];
    while let Some((path, metadata)) = pending.pop() {
        let restrict = || {
            let metadata = metadata?;
            if metadata.is_dir() {
                let entries = fs::read_dir(&path)?.flatten();
                pending.extend(entries.map(|entry| (entry.path(), entry.metadata())));
            }
            let mode = metadata.permissions().mode();
            match metadata.is_symlink() || mode & GROUP_OTHER == 0 {
                true => Ok(()),
                false => fs::set_permissions(&path, Permissions::from_mode(mode & !GROUP_OTHER)),
            }
        };
        if let Err(error) = restrict()
            && error.kind() != io::ErrorKind::NotFound
        {
            failure.get_or_insert((path, error));
        }
    }
    failure.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    #[test]
    fn make_private_recurses_without_following_symlinks() {
        let tmp = TempDir::new().unwrap();
        let path = |name: &str| tmp.path().join(name);
        fs::create_dir_all(path("tree/inner")).unwrap();
        fs::write(path("tree/inner/file"), "").unwrap();
        fs::write(path("outside"), "").unwrap();
        symlink(path("outside"), path("tree/link")).unwrap();
        symlink(path("tree"), path("entry")).unwrap();
        let names = ["tree", "tree/inner", "tree/inner/file", "outside"];
        for (name, mode) in names.into_iter().zip([0o755, 0o775, 0o644, 0o644]) {
            fs::set_permissions(path(name), Permissions::from_mode(mode)).unwrap();
        }
        make_private(&path("entry")).unwrap();
        make_private(&path("missing")).unwrap();
        let modes =
            names.map(|name| fs::metadata(path(name)).unwrap().permissions().mode() & 0o777);
        assert_eq!(modes, [0o700, 0o700, 0o600, 0o644]);
    }
}
