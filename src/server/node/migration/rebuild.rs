//! Automatic rebuild of a source that has diverged after cutover.
//!
//! etcd's API cannot replace its data, so an operator-supplied binary does that from a snapshot of
//! this cluster. The reverse sync then verifies the source by its hash, as after a manual restore.
//! The binary runs only if the source provably holds no data that this cluster lacks.

use std::{
    fs,
    io::{self, Read, Seek},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use super::sync::Duty;

/// Time for which a divergence must persist. A spurious mismatch is rechecked within it.
const SETTLE: Duration = Duration::from_secs(3);

/// Timeout for the rebuild binary.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Delay after an attempt. It doubles each time, since whatever writes to the source may continue.
const PAUSE: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Trailing bytes of the binary's output that are included in an error.
const OUTPUT_BYTES: u64 = 500;

/// Rebuild configuration from the member's flags.
pub(crate) struct Rebuild {
    pub(crate) program: PathBuf,
    /// Directory for the temporary snapshot.
    pub(crate) dir: PathBuf,
}

/// Kills a process group on drop unless disarmed, so that it cannot overlap with the next leader's
/// rebuild.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The group may already have exited.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

impl Duty {
    /// Rebuilds the source whenever it diverges. Returns immediately if no binary is configured.
    pub(super) async fn keep_rebuilding(&self) {
        let Some(rebuild) = &self.parts.rebuild else { return };
        let (mut connections, mut pause) = (self.parts.connections.clone(), PAUSE);
        while connections.wait_for(|now| !now.standby.apart.is_empty()).await.is_ok() {
            sleep(SETTLE).await;
            let (name, reason) = (&self.begun.name, connections.borrow().standby.apart.clone());
            let has_more = self.progress.borrow().foreign.is_some();
            if reason.is_empty() || has_more || self.examine().await.is_some() {
                continue;
            }
            warn!(name, reason, "rebuilding source cluster");
            self.progress.send_modify(|progress| progress.is_rebuilding = true);
            let trouble = self.rebuild(rebuild, &reason).await.err().map(|it| it.to_string());
            match &trouble {
                None => {
                    info!(name, "rebuilt source cluster");
                    let in_step = connections.wait_for(|now| now.standby.apart.is_empty());
                    // On timeout, the standby state still reports the divergence.
                    drop(timeout(PAUSE, in_step).await);
                }
                Some(error) => warn!(name, error, ?pause, "failed to rebuild source cluster"),
            }
            self.progress.send_modify(|it| (it.is_rebuilding, it.not_rebuilt) = (false, trouble));
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    async fn rebuild(&self, Rebuild { program, dir }: &Rebuild, reason: &str) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        // Overwrites any file left by an earlier leadership.
        let file = std::path::absolute(dir.join("source.db"))?;
        let urls: Vec<String> = self.source.links().iter().map(|it| it.url().to_string()).collect();
        let mut command = Command::new(program);
        command.arg(&file).env("ORRERY_SOURCE", &self.begun.name).env("ORRERY_REASON", reason);
        command.env("ORRERY_SOURCE_ENDPOINTS", urls.join(","));
        let outcome = match self.parts.saver.save_as(file.clone()).await {
            // Recheck for direct writes, since saving can take minutes.
            Ok(()) => match self.examine().await {
                None => run(command, dir).await,
                Some(loss) => Err(io::Error::other(loss)),
            },
            Err(error) => Err(io::Error::other(error.to_string())),
        };
        let _ = fs::remove_file(file);
        outcome
    }
}

/// Runs `command` with its output in a file in `dir`. A pipe would be held open by any servers that
/// it starts.
async fn run(mut command: Command, dir: &Path) -> io::Result<()> {
    let mut output = tempfile::tempfile_in(dir)?;
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
    let mut child = command.process_group(0).spawn()?;
    let mut group = Group(child.id().map(|id| Pid::from_raw(id.cast_signed())));
    let ended = timeout(TIMEOUT, child.wait()).await;
    let status = ended.map_err(|_| io::Error::other(format!("timed out after {TIMEOUT:?}")))??;
    group.0 = None;
    if status.success() {
        return Ok(());
    }
    let mut end = Vec::new();
    output.seek(io::SeekFrom::Start(output.metadata()?.len().saturating_sub(OUTPUT_BYTES)))?;
    output.take(OUTPUT_BYTES).read_to_end(&mut end)?;
    let end = String::from_utf8_lossy(&end).replace(char::is_control, " ");
    Err(io::Error::other(format!("{status}: {}", end.trim())))
}
