//! Runs the harness in private namespaces, so that its processes, mounts and networks are cleaned
//! up however it exits.

use std::{
    env,
    fs::{self, File},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, Result, ensure};
use nix::sys::{prctl, signal::Signal};

/// Environment variable set when the parent process holds the machine lock.
pub const LOCKED_ENV: &str = "ORRERY_JEPSEN_LOCKED";

/// Environment variable that passes the working directory to the process inside the namespaces.
const INSIDE_ENV: &str = "ORRERY_JEPSEN_INSIDE";

/// Parent of the run directories. Must be on a real disk for fsync to be meaningful.
const ROOT_DIR: &str = "/var/tmp/orrery-jepsen";

/// Shell script that waits for the end of its input, and then thaws the disk images in `$1`.
/// Mounting an image again reuses its loop device, and so reaches the same file system.
const THAW: &str = r#"
    read -r _
    for image in "$1"/*.ext4; do
        mount -o loop "$image" "${image%.ext4}" && fsfreeze --unfreeze "${image%.ext4}"
    done
"#;

/// Returns the working directory of the run, or `None` outside the namespaces.
pub fn work_dir() -> Option<PathBuf> {
    env::var_os(INSIDE_ENV).map(PathBuf::from)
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
    let exe = env::current_exe()?;
    let namespaces = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
    if env::var_os(LOCKED_ENV).is_some() {
        // Exit when the parent suite is killed.
        prctl::set_pdeathsig(Signal::SIGKILL)?;
    }
    let work_dir = WorkDir::create()?;
    // A member that waits for a frozen disk cannot be killed, and would keep the namespaces
    // forever. This process is outside them, and outlives a harness that is interrupted or killed.
    let mut thawer = Command::new("unshare")
        .args(["--mount", "sh", "-c", THAW, "thaw"])
        .arg(work_dir.path())
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("unshare")?;
    let status = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "unshare"])
        .args(namespaces)
        .arg(exe)
        .args(env::args_os().skip(1))
        .env(INSIDE_ENV, work_dir.path())
        .status();
    // Closes the script's input.
    thawer.wait()?;
    let status = status.context("setpriv")?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.unwrap_or(3)))
}

/// Working directory of a run. Removed on drop.
#[derive(Debug)]
struct WorkDir {
    path: PathBuf,
    _lock: File,
}

impl WorkDir {
    /// Creates a directory, and removes those left by killed runs.
    ///
    /// # Errors
    /// Fails if a file or directory cannot be created.
    fn create() -> Result<WorkDir> {
        fs::create_dir_all(ROOT_DIR).with_context(|| ROOT_DIR.to_owned())?;
        // Serialize creation: a new directory that is not yet locked would appear abandoned.
        let root = File::open(ROOT_DIR)?;
        root.lock()?;
        for entry in fs::read_dir(ROOT_DIR)?.flatten() {
            let is_abandoned =
                File::open(entry.path().join("lock")).is_ok_and(|lock| lock.try_lock().is_ok());
            if is_abandoned {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        let path = tempfile::Builder::new().prefix("run-").tempdir_in(ROOT_DIR)?.keep();
        let lock = File::create(path.join("lock"))?;
        lock.lock()?;
        Ok(WorkDir { path, _lock: lock })
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// Takes the host-wide lock of benchmarks and fault tests, unless the parent process holds it.
pub fn lock_unless_inherited() -> Option<File> {
    env::var_os(LOCKED_ENV).is_none().then(orrery_testkit::machine::exclusive)
}
