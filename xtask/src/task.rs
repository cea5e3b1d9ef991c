//! What all tasks share: their options, their directories and the shell in which they run.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process,
};

use anyhow::Context;
use tempfile::TempDir;
use xshell::{Cmd, Shell, cmd};

/// A target of the Makefile.
pub(crate) struct Task {
    pub(crate) name: &'static str,
    /// What it does, and its options.
    pub(crate) about: &'static str,
    pub(crate) run: fn(&Shell) -> anyhow::Result<()>,
}

/// Defines a task. `tests/processes/links.rs` finds the names of tasks by these calls.
pub(crate) const fn task(
    name: &'static str,
    about: &'static str,
    run: fn(&Shell) -> anyhow::Result<()>,
) -> Task {
    Task { name, about, run }
}

/// Returns a shell whose `PATH` starts with the Go that [`crate::tools::go`] may download.
pub(crate) fn shell() -> anyhow::Result<Shell> {
    let sh = Shell::new()?;
    prepend_path(&sh, &cache("tools/go/bin"))?;
    Ok(sh)
}

/// Puts `dir` first in the shell's `PATH`.
pub(crate) fn prepend_path(sh: &Shell, dir: &Path) -> anyhow::Result<()> {
    let path = sh.var_os("PATH").unwrap_or_default();
    let dirs = [dir.to_owned()].into_iter().chain(env::split_paths(&path));
    sh.set_var("PATH", env::join_paths(dirs)?);
    Ok(())
}

/// Returns the command that runs the task `name` in a process of its own.
pub(crate) fn subtask<'a>(sh: &'a Shell, name: &str) -> Cmd<'a> {
    sh.cmd(own_program()).arg(name).quiet()
}

/// Returns a path of this program that stays valid when cargo replaces the file.
pub(crate) fn own_program() -> PathBuf {
    format!("/proc/{}/exe", process::id()).into()
}

/// Lets rustc use transparent huge pages, which saves up to a sixth of its time. `build` must not
/// run a server, whose allocator reads the same variable.
pub(crate) fn with_huge_pages(build: Cmd<'_>) -> Cmd<'_> {
    build.env("MALLOC_CONF", "thp:always,metadata_thp:always")
}

/// Returns the value of an option. An empty variable counts as absent, as it does in make.
pub(crate) fn option(sh: &Shell, name: &str) -> Option<String> {
    sh.var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the value of an option, or `default`.
pub(crate) fn option_or(sh: &Shell, name: &str, default: &str) -> String {
    option(sh, name).unwrap_or_else(|| default.to_owned())
}

/// Returns the words of an option.
pub(crate) fn words(sh: &Shell, name: &str) -> Vec<String> {
    option_or(sh, name, "").split_whitespace().map(str::to_owned).collect()
}

/// Returns the items of an option that commas or spaces separate.
pub(crate) fn items(sh: &Shell, name: &str) -> Vec<String> {
    option_or(sh, name, "").replace(',', " ").split_whitespace().map(str::to_owned).collect()
}

/// Returns `flag` and the value of the option `name`, if that is set.
pub(crate) fn flag(sh: &Shell, flag: &str, name: &str) -> Vec<String> {
    option(sh, name).map_or_else(Vec::new, |value| vec![flag.to_owned(), value])
}

/// Returns a path in the directory that checkouts share, which holds tools and RocksDB.
pub(crate) fn cache(path: &str) -> PathBuf {
    env::home_dir().expect("cargo has found a home directory").join(".cache/orrery").join(path)
}

/// Prints and returns the seed for a run that is to try new inputs: `SEED`, or else the time.
pub(crate) fn new_seed(sh: &Shell) -> String {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    let seed = option_or(sh, "SEED", &now.as_secs().to_string());
    println!("SEED={seed}");
    seed
}

/// Returns a path in cargo's target directory.
pub(crate) fn target(sh: &Shell, path: &str) -> PathBuf {
    sh.current_dir().join(option_or(sh, "CARGO_TARGET_DIR", "target")).join(path)
}

/// Returns whether `program` is in the shell's `PATH`, or among the administrator's commands.
pub(crate) fn has_program(sh: &Shell, program: &str) -> bool {
    let path = sh.var_os("PATH").unwrap_or_default();
    let mut dirs = env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    dirs.any(|dir| dir.join(program).is_file())
}

/// Returns the SHA-256 of `content` in hex.
pub(crate) fn sha256(sh: &Shell, content: impl AsRef<[u8]>) -> anyhow::Result<String> {
    Ok(cmd!(sh, "sha256sum").stdin(content).read()?[..64].to_owned())
}

/// Creates the directory `dir` with `fill`, unless it exists. An interrupted or failed attempt does
/// not create it, and of concurrent attempts the first one counts.
pub(crate) fn create_once(
    dir: &Path,
    fill: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if dir.exists() {
        return Ok(());
    }
    let parent = dir.parent().context("the root directory exists")?;
    fs::create_dir_all(parent)?;
    let work = TempDir::with_prefix_in("unfinished-", parent)?;
    fill(work.path())?;
    match fs::rename(&work, dir) {
        Err(error) if !dir.exists() => Err(error).context(format!("creating {}", dir.display())),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn creates_a_directory_completely_or_not_at_all() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("tool");
        let write = |dir: &Path, text| Ok(fs::write(dir.join("file"), text)?);
        assert!(create_once(&dir, |work| write(work, "half").and_then(|()| bail!("no"))).is_err());
        assert_eq!(fs::read_dir(&parent).unwrap().count(), 0);
        let overtaken = |work: &Path| {
            create_once(&dir, |other| write(other, "first"))?;
            write(work, "second")
        };
        create_once(&dir, overtaken).unwrap();
        create_once(&dir, |_| bail!("it exists")).unwrap();
        assert_eq!(fs::read_to_string(dir.join("file")).unwrap(), "first");
        assert_eq!(fs::read_dir(&parent).unwrap().count(), 1);
    }

    #[test]
    fn empty_option_counts_as_absent() {
        let sh = Shell::new().unwrap();
        sh.set_var("ROWS", "");
        assert!(flag(&sh, "--rows", "ROWS").is_empty() && items(&sh, "ROWS").is_empty());
        sh.set_var("ROWS", "a,b c");
        assert_eq!(items(&sh, "ROWS"), ["a", "b", "c"]);
        assert_eq!(words(&sh, "ROWS"), ["a,b", "c"]);
    }
}
