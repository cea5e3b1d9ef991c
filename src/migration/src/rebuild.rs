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
    sys::signal::{SigSet, SigmaskHow, Signal, killpg},
    unistd::Pid,
};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use super::sync::SyncTask;
use orrery_key_store::KeyStore;
use orrery_types::MemberId;

/// Time for which a divergence must persist. A spurious mismatch is rechecked within it.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Timeout for the rebuild binary.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Delay after an attempt. It doubles each time, since whatever writes to the source may continue.
const BACKOFF: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// A file system in memory.
const MEMORY_DIR: &str = "/dev/shm";

/// Trailing bytes of the binary's output that are included in an error.
const OUTPUT_BYTES: u64 = 500;

/// Rebuild configuration from the member's flags.
pub struct RebuildConfig {
    binary: PathBuf,
    /// Directory for the temporary snapshot. It exists only during a rebuild.
    dir: PathBuf,
}

impl RebuildConfig {
    /// Returns `None` if no binary is configured.
    pub fn new(
        binary: Option<&Path>,
        scratch: Option<&Path>,
        keys: Option<&KeyStore>,
        member: MemberId,
    ) -> Option<RebuildConfig> {
        let dir = match keys.and_then(|keys| keys.keyring().active()) {
            // The binary needs plaintext, which must not reach the disk.
            Some(_) => Path::new(MEMORY_DIR).join(format!("orrery-rebuild-{member}")),
            None => scratch?.join("rebuild"),
        };
        Some(RebuildConfig { binary: binary?.to_owned(), dir })
    }
}

/// Kills a process group on drop unless disarmed, so that it cannot overlap with the next leader's
/// rebuild.
struct KillOnDrop(Option<Pid>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The group may already have exited.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Has a diverged source rebuilt.
pub(crate) struct Rebuilder<'a> {
    pub(crate) task: &'a SyncTask,
}

impl Rebuilder<'_> {
    /// Rebuilds the source whenever it diverges. Returns immediately if no binary is configured.
    pub(super) async fn rebuild_loop(&self) {
        let Some(rebuild) = &self.task.deps.rebuild else { return };
        let mut connections = self.task.deps.connections.clone();
        let mut pause = BACKOFF;
        while connections.wait_for(|c| !c.standby.divergence.is_empty()).await.is_ok() {
            sleep(GRACE_PERIOD).await;
            let name = &self.task.standby.name;
            let reason = connections.borrow().standby.divergence.clone();
            let has_writes = self.task.progress.borrow().late.writes.is_some();
            if reason.is_empty()
                || has_writes
                || self.task.conflict_monitor().assess_loss().await.is_some()
            {
                continue;
            }
            warn!(name, reason, "rebuilding source cluster");
            self.task.progress.send_modify(|progress| progress.rebuild.is_running = true);
            let failure = self.rebuild(rebuild, &reason).await.err().map(|e| e.to_string());
            match &failure {
                None => {
                    info!(name, "rebuilt source cluster");
                    let in_sync = connections.wait_for(|c| c.standby.divergence.is_empty());
                    // On timeout, the standby state still reports the divergence.
                    drop(timeout(BACKOFF, in_sync).await);
                }
                Some(error) => warn!(name, error, ?pause, "failed to rebuild source cluster"),
            }
            self.task
                .progress
                .send_modify(|p| (p.rebuild.is_running, p.rebuild.error) = (false, failure));
            sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }

    async fn rebuild(
        &self,
        RebuildConfig { binary, dir }: &RebuildConfig,
        reason: &str,
    ) -> io::Result<()> {
        // An earlier leadership may have left it. Someone else's directory fails the creation.
        let _ = fs::remove_dir_all(dir);
        dir.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::create_dir(dir)?;
        let file = std::path::absolute(dir.join("source.db"))?;
        let urls: Vec<String> =
            self.task.source.links().iter().map(|l| l.url().to_string()).collect();
        let mut command = Command::new(binary);
        command
            .arg(&file)
            .env("ORRERY_SOURCE", &self.task.standby.name)
            .env("ORRERY_REASON", reason);
        command.env("ORRERY_SOURCE_ENDPOINTS", urls.join(","));
        let outcome = match self.task.deps.exporter.save_as(file.clone()).await {
            // Recheck for direct writes, since saving can take minutes.
            Ok(()) => match self.task.conflict_monitor().assess_loss().await {
                None => run(command, dir).await,
                Some(loss) => Err(io::Error::other(loss)),
            },
            Err(error) => Err(io::Error::other(error.to_string())),
        };
        let _ = fs::remove_dir_all(dir);
        outcome
    }
}

/// Runs `command` with its output in a file in `dir`. A pipe would be held open by any servers that
/// it starts.
async fn run(mut command: Command, dir: &Path) -> io::Result<()> {
    let mut output = tempfile::tempfile_in(dir)?;
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
    // A member's threads block SIGTERM, which the child and its servers must not inherit.
    let mask = SigSet::empty().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    let child = command.process_group(0).spawn();
    mask.thread_set_mask()?;
    let mut child = child?;
    let mut group = KillOnDrop(child.id().map(|id| Pid::from_raw(id.cast_signed())));
    let exit = timeout(TIMEOUT, child.wait()).await;
    let status = exit.map_err(|_| io::Error::other(format!("timed out after {TIMEOUT:?}")))??;
    group.0 = None;
    if status.success() {
        return Ok(());
    }
    let mut tail = Vec::new();
    output.seek(io::SeekFrom::Start(output.metadata()?.len().saturating_sub(OUTPUT_BYTES)))?;
    output.take(OUTPUT_BYTES).read_to_end(&mut tail)?;
    let tail = String::from_utf8_lossy(&tail).replace(char::is_control, " ");
    Err(io::Error::other(format!("{status}: {}", tail.trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn child_has_no_blocked_signals() {
        SigSet::from(Signal::SIGTERM).thread_block().unwrap();
        let mut command = Command::new("grep");
        command.args(["-E", r"^SigBlk:\s0+$", "/proc/self/status"]);
        run(command, tempfile::tempdir().unwrap().path()).await.unwrap();
        assert!(SigSet::thread_get_mask().unwrap().contains(Signal::SIGTERM));
    }
}
