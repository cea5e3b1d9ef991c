//! Manages member processes, each with its own network namespace, disk and clock.

use std::{
    fs::{self, File, OpenOptions},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use nix::{
    sys::signal::{self, Signal},
    unistd::Pid,
};
use tokio::time::sleep;

use crate::{
    access,
    history::MemberIndex,
    server::{MemberConfig, Server},
    world::{World, network},
};

/// Log line that signals readiness.
const READY: &str = "ready to serve client requests";

/// Upper bound on a graceful shutdown, including leadership transfer.
const STOP_DEADLINE: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Offset between members' monotonic clocks, in seconds. Exposes code that compares them.
const CLOCK_SPACING_SECS: u64 = 100_000;

pub struct Cluster {
    pub world: World,
    pub server: Server,
    /// Path to the clock shim library, if built.
    clock_shim: Option<PathBuf>,
    members: Vec<Member>,
    /// Injected bug: makes fsync a no-op.
    pub no_fsync: bool,
}

struct Member {
    log: PathBuf,
    process: Option<Child>,
    /// Number of readiness lines in the log before the latest start.
    ready_before: usize,
    /// `--initial-cluster` value, if the member joins an existing cluster.
    joins: Option<String>,
    paused: bool,
}

impl Cluster {
    pub fn new(world: World, server: Server, size: usize, clock_shim: Option<PathBuf>) -> Cluster {
        let members = (0..size).map(|i| Member {
            log: world.directory.join(format!("m{i}.log")),
            process: None,
            ready_before: 0,
            joins: None,
            paused: false,
        });
        let members = members.collect();
        Cluster { world, server, clock_shim, members, no_fsync: false }
    }

    /// Returns the number of members, including those that are down.
    pub fn size(&self) -> usize {
        self.members.len()
    }

    pub fn all(&self) -> Vec<MemberIndex> {
        (0..self.size()).collect()
    }

    pub fn log(&self, member: MemberIndex) -> &Path {
        &self.members[member].log
    }

    /// Starts a member's process.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub fn start(&mut self, i: MemberIndex) -> Result<()> {
        let dir = self.world.disks[i].path().join("data");
        let cluster = self.members[i].joins.clone().unwrap_or_else(|| self.initial_cluster());
        let state = if self.members[i].joins.is_some() { "existing" } else { "new" };
        let args = self.server.args(&MemberConfig {
            name: format!("m{i}"),
            client_url: access::client_url(i),
            peer_url: access::peer_url(i),
            data_dir: &dir,
            initial_cluster: &cluster,
            state,
        });
        let log = File::options().create(true).append(true).open(&self.members[i].log)?;
        let base = (CLOCK_SPACING_SECS * (i as u64 + 1)).to_string();
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net=/run/netns/{}", network::namespace(i)))
            .args(["--", "unshare", "-T", "--monotonic", &base, "--"])
            .arg(&self.server.binary)
            .args(args)
            .envs(self.server.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let mut preloaded = Vec::new();
        if self.no_fsync {
            preloaded.push("libeatmydata.so".to_owned());
        }
        if let Some(shim) = &self.clock_shim {
            command.env("ORRERY_CLOCK_OFFSET", self.clock_file(i)?);
            preloaded.push(shim.display().to_string());
        }
        if !preloaded.is_empty() {
            command.env("LD_PRELOAD", preloaded.join(":"));
        }
        let ready_before = self.ready_count(i);
        let process = command.spawn().context("nsenter")?;
        let member = &mut self.members[i];
        (member.process, member.ready_before, member.paused) = (Some(process), ready_before, false);
        Ok(())
    }

    /// Waits until a started member logs that it is ready.
    ///
    /// # Errors
    /// Fails if the member exits or `deadline` passes.
    pub async fn wait_ready(&mut self, i: MemberIndex, deadline: Duration) -> Result<()> {
        let start = Instant::now();
        loop {
            if self.ready_count(i) > self.members[i].ready_before {
                return Ok(());
            }
            if let Some(code) = self.exit_status(i) {
                bail!("m{i} exited: {code}");
            }
            if start.elapsed() > deadline {
                bail!("m{i} not ready after {deadline:?}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn ready_count(&self, i: MemberIndex) -> usize {
        let log = fs::read(&self.members[i].log).unwrap_or_default();
        String::from_utf8_lossy(&log).matches(READY).count()
    }

    /// Returns the exit status of a member whose process has exited.
    pub fn exit_status(&mut self, i: MemberIndex) -> Option<String> {
        match self.members[i].process.as_mut()?.try_wait() {
            Ok(None) => None,
            Ok(Some(status)) => Some(status.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }

    pub fn is_running(&mut self, i: MemberIndex) -> bool {
        self.members[i].process.is_some() && self.exit_status(i).is_none()
    }

    pub fn is_paused(&self, i: MemberIndex) -> bool {
        self.members[i].paused
    }

    pub fn kill(&mut self, i: MemberIndex) {
        self.signal(i, Signal::SIGKILL);
        if let Some(mut process) = self.members[i].process.take() {
            let _ = process.wait();
        }
    }

    pub fn pause(&mut self, i: MemberIndex) {
        self.signal(i, Signal::SIGSTOP);
        self.members[i].paused = true;
    }

    pub fn resume(&mut self, i: MemberIndex) {
        self.signal(i, Signal::SIGCONT);
        self.members[i].paused = false;
    }

    /// Sends SIGTERM and waits for the member to exit.
    ///
    /// # Errors
    /// Fails on timeout or an unclean exit.
    pub async fn stop(&mut self, i: MemberIndex) -> Result<()> {
        self.signal(i, Signal::SIGTERM);
        let start = Instant::now();
        while start.elapsed() < STOP_DEADLINE {
            let Some(process) = self.members[i].process.as_mut() else { return Ok(()) };
            if let Some(status) = process.try_wait()? {
                self.members[i].process = None;
                // etcd exits by re-raising the signal, unless it is PID 1.
                let clean = status.success() || self.server.kind == crate::server::Kind::Etcd;
                return if clean { Ok(()) } else { bail!("m{i} stopped with {status}") };
            }
            sleep(POLL_INTERVAL).await;
        }
        self.kill(i);
        bail!("m{i} did not stop within {STOP_DEADLINE:?}")
    }

    /// Cuts power to `members` simultaneously, discarding unsynced writes.
    ///
    /// # Errors
    /// Fails if the host does not support it.
    pub fn lose_power(&mut self, members: &[MemberIndex]) -> Result<()> {
        // Pause first, so that no member can observe and react to the disk failure.
        members.iter().for_each(|i| self.signal(*i, Signal::SIGSTOP));
        for i in members {
            self.world.disks[*i].cut_power()?;
        }
        members.iter().for_each(|i| self.kill(*i));
        for i in members {
            self.world.disks[*i].restore_power()?;
        }
        Ok(())
    }

    /// Deletes a member's data, and configures it to join `initial_cluster` on its next start.
    pub fn wipe(&mut self, i: MemberIndex, initial_cluster: String) -> Result<()> {
        let dir = self.world.disks[i].path().join("data");
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        self.members[i].joins = Some(initial_cluster);
        Ok(())
    }

    /// Sets a member's wall clock offset in nanoseconds.
    ///
    /// # Errors
    /// Fails if the clock shim is not built.
    pub fn shift_clock(&self, i: MemberIndex, nanos: i64) -> Result<()> {
        if self.clock_shim.is_none() {
            bail!("the clock shim is not built");
        }
        write_offset(&self.clock_file(i)?, nanos)
    }

    fn clock_file(&self, i: MemberIndex) -> Result<PathBuf> {
        let path = self.world.directory.join(format!("m{i}.clock"));
        if !path.exists() {
            fs::write(&path, [0; 4096])?;
        }
        Ok(path)
    }

    fn initial_cluster(&self) -> String {
        let members = (0..self.size()).filter(|i| self.members[*i].joins.is_none());
        let entries = members.map(|i| format!("m{i}={}", access::peer_url(i)));
        entries.collect::<Vec<_>>().join(",")
    }

    fn signal(&self, i: MemberIndex, signal: Signal) {
        let Some(process) = &self.members[i].process else { return };
        let Ok(id) = i32::try_from(process.id()) else { return };
        // Ignore the error if the process has already exited.
        let _ = signal::kill(Pid::from_raw(id), signal);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for i in self.all() {
            // A process cannot exit while it waits for a frozen disk. Fails if it is not frozen.
            let _ = self.world.disks[i].thaw();
            self.kill(i);
        }
    }
}

/// Writes in place: the member maps the file and reads its first 8 bytes on every clock read.
fn write_offset(path: &Path, nanos: i64) -> Result<()> {
    use std::os::unix::fs::FileExt;
    let file = OpenOptions::new().write(true).open(path)?;
    file.write_all_at(&nanos.to_le_bytes(), 0)?;
    Ok(())
}
