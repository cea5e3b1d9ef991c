//! Having a source built anew that is out of step after a cutover.
//!
//! etcd's API can't replace its data, so that is left to a program of the operator's. This gives it
//! a snapshot; the replay then recognises the source by its hash, as after a restore by hand.
//! The program runs only if the source is proved to hold nothing that this cluster lacks.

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

/// How long a source must have been apart: a comparison that was wrong is repeated within this.
const SETTLE: Duration = Duration::from_secs(3);

/// How long the program may take.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Pause after an attempt. It doubles, since whatever writes at the source may well go on.
const PAUSE: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Bytes at the end of the program's output that are kept.
const OUTPUT_BYTES: u64 = 500;

/// What a member's flags say of it.
pub(crate) struct Rebuild {
    pub(crate) program: PathBuf,
    /// Where the snapshot lies meanwhile.
    pub(crate) dir: PathBuf,
}

/// Ends a program with all that it has started, unless that is to stay. The next leader's must not
/// meet it.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // It may have ended by itself.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

impl Duty {
    /// Returns at once if this member has no program for it.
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
            warn!(name, reason, "having a connected cluster built anew");
            self.progress.send_modify(|progress| progress.is_rebuilding = true);
            let trouble = self.rebuild(rebuild, &reason).await.err().map(|it| it.to_string());
            match &trouble {
                None => {
                    info!(name, "a connected cluster has been built anew");
                    let in_step = connections.wait_for(|now| now.standby.apart.is_empty());
                    // Otherwise the state says that it is still out of step.
                    drop(timeout(PAUSE, in_step).await);
                }
                Some(error) => warn!(name, error, ?pause, "cannot build a connected cluster anew"),
            }
            self.progress.send_modify(|it| (it.is_rebuilding, it.not_rebuilt) = (false, trouble));
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    async fn rebuild(&self, Rebuild { program, dir }: &Rebuild, reason: &str) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        // One that an earlier leadership has left is replaced.
        let file = std::path::absolute(dir.join("source.db"))?;
        let urls: Vec<String> = self.source.links().iter().map(|it| it.url().to_string()).collect();
        let mut command = Command::new(program);
        command.arg(&file).env("ORRERY_SOURCE", &self.begun.name).env("ORRERY_REASON", reason);
        command.env("ORRERY_SOURCE_ENDPOINTS", urls.join(","));
        let outcome = match self.parts.saver.save_as(file.clone()).await {
            // Saving may have taken minutes.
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

/// The output goes to a file in `dir`: a pipe would stay open in servers that the program starts.
async fn run(mut command: Command, dir: &Path) -> io::Result<()> {
    let mut output = tempfile::tempfile_in(dir)?;
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
    let mut child = command.process_group(0).spawn()?;
    let mut group = Group(child.id().map(|id| Pid::from_raw(id.cast_signed())));
    let ended = timeout(TIMEOUT, child.wait()).await;
    let status = ended.map_err(|_| io::Error::other(format!("it took over {TIMEOUT:?}")))??;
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
