//! Runs the harness in private namespaces, so that its processes, mounts and networks are cleaned
//! up however it exits.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context, Result, ensure};
use nix::sys::{prctl, signal::Signal};

/// Environment variable set when the parent process holds the machine lock.
pub const LOCKED: &str = "ORRERY_JEPSEN_LOCKED";

/// Environment variable set in the re-executed process inside the namespaces.
const INSIDE: &str = "ORRERY_JEPSEN_INSIDE";

/// Parent of the run directories. Must be on a real disk for fsync to be meaningful.
const HOME: &str = "/var/tmp/orrery-jepsen";

pub fn is_inside() -> bool {
    env::var_os(INSIDE).is_some()
}

/// Re-executes this binary with the same arguments in new namespaces.
///
/// # Errors
/// Fails if not run as root.
pub fn run_inside() -> Result<ExitCode> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the harness requires root to create networks and mounts"
    );
    let program = env::current_exe()?;
    let namespaces = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
    if env::var_os(LOCKED).is_some() {
        // Exit when the parent suite is killed.
        prctl::set_pdeathsig(Signal::SIGKILL)?;
    }
    let status = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "unshare"])
        .args(namespaces)
        .arg(program)
        .args(env::args_os().skip(1))
        .env(INSIDE, "1")
        .status()
        .context("setpriv")?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.unwrap_or(3)))
}

/// Working directory of a run. Removed on drop.
#[derive(Debug)]
pub struct Workplace {
    path: PathBuf,
    _lock: File,
}

impl Workplace {
    /// Creates a directory, and removes those left by killed runs.
    ///
    /// # Errors
    /// Fails if a file or directory cannot be created.
    pub fn make() -> Result<Workplace> {
        fs::create_dir_all(HOME).with_context(|| HOME.to_owned())?;
        // Serialize creation: a new directory that is not yet locked would appear abandoned.
        let home = File::open(HOME)?;
        home.lock()?;
        for entry in fs::read_dir(HOME)?.flatten() {
            let is_abandoned =
                File::open(entry.path().join("lock")).is_ok_and(|lock| lock.try_lock().is_ok());
            if is_abandoned {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        let path = tempfile::Builder::new().prefix("run-").tempdir_in(HOME)?.keep();
        let lock = File::create(path.join("lock"))?;
        lock.lock()?;
        Ok(Workplace { path, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Workplace {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// Takes the machine-wide lock that gives benchmarks and fault tests exclusive use of the host.
///
/// # Errors
/// Fails if the lock file cannot be created.
pub fn machine() -> Result<Option<File>> {
    if env::var_os(LOCKED).is_some() {
        return Ok(None);
    }
    let path = env::temp_dir().join("orrery-heavy.lock");
    let file = File::create(&path).with_context(|| path.display().to_string())?;
    file.lock()?;
    Ok(Some(file))
}
