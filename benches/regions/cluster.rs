//! Runs an `orrery up` cluster in a temporary directory, and `orrery` commands against it.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use orrery_testkit::members::server_under_test;
use serde::Deserialize;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use crate::report::Report;

/// A local cluster. Shut down and deleted on drop.
pub(crate) struct Cluster {
    dir: TempDir,
}

/// Client endpoints by region.
#[derive(Deserialize)]
struct Endpoints {
    regions: Vec<RegionEndpoints>,
}

#[derive(Deserialize)]
struct RegionEndpoints {
    endpoints: Vec<Endpoint>,
}

#[derive(Deserialize)]
struct Endpoint {
    url: String,
}

/// A running command. On drop it gets SIGTERM and is awaited, so that it can undo its faults.
pub(crate) struct Process {
    cmdline: String,
    log_path: PathBuf,
    child: Child,
}

impl Cluster {
    /// Starts a cluster on ephemeral ports, so that several can run at once.
    pub(crate) async fn up(args: &[&str]) -> anyhow::Result<Cluster> {
        let cluster = Cluster { dir: tempfile::Builder::new().prefix("regions-").tempdir()? };
        cluster.run(&[&["up", "--port", "0"], args].concat()).await?;
        Ok(cluster)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a command to completion.
    pub(crate) async fn run(&self, args: &[&str]) -> anyhow::Result<()> {
        self.start(args)?.finish().await
    }

    /// Spawns a command. Its output goes to a file to keep the progress output readable.
    pub(crate) fn start(&self, args: &[&str]) -> anyhow::Result<Process> {
        let cmdline = format!("orrery {}", args.join(" "));
        println!("  {cmdline}");
        let log_path = self.path("said");
        let log = File::options().create(true).append(true).open(&log_path)?;
        let mut command = Command::new(server_under_test());
        command.current_dir(self.dir.path()).args(args).stdin(Stdio::null());
        let child = command.stdout(log.try_clone()?).stderr(log).spawn()?;
        Ok(Process { cmdline, log_path, child })
    }

    /// Runs `orrery sla` against all regions while `fault` runs, and returns its report.
    pub(crate) async fn probe_during(
        &self,
        args: &[&str],
        fault: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Report> {
        let sla = [&["sla", "--for", "24h", "--report", "report"], args].concat();
        let mut sla = self.start(&sla)?;
        // Record a baseline before and after the fault.
        let margin = Duration::from_secs(2);
        tokio::time::sleep(margin).await;
        fault.await?;
        tokio::time::sleep(margin).await;
        sla.signal(Signal::SIGTERM);
        sla.wait().await?;
        self.report()
    }

    /// Reads the report of the last `orrery sla` run.
    pub(crate) fn report(&self) -> anyhow::Result<Report> {
        let text = fs::read_to_string(self.path("report.json"))?;
        serde_json::from_str(&text).context("report.json")
    }

    /// Returns each region's connections to all members, local members first.
    pub(crate) fn connections(&self) -> anyhow::Result<Vec<Vec<Channel>>> {
        let read = |name: &str| fs::read(self.path("_output").join(name));
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("ca.crt")?))
            .identity(Identity::from_pem(read("etcdclient.crt")?, read("etcdclient.key")?));
        let connect = |endpoint: &Endpoint| {
            let channel = Channel::from_shared(endpoint.url.clone())?;
            Ok(channel.tls_config(tls.clone())?.connect_lazy())
        };
        let endpoints: Endpoints = serde_json::from_slice(&read("endpoints.json")?)?;
        let regions = endpoints.regions.iter();
        regions.map(|region| region.endpoints.iter().map(connect).collect()).collect()
    }

    /// Copies the report files of the last run to `dir`.
    pub(crate) fn save_report(&self, dir: &Path, name: &str) -> anyhow::Result<()> {
        fs::create_dir_all(dir)?;
        for extension in ["html", "json", "jsonl", "svg"] {
            let dest = dir.join(name).with_added_extension(extension);
            fs::copy(self.path("report").with_added_extension(extension), dest)?;
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let mut command = std::process::Command::new(server_under_test());
        let down = command.current_dir(self.dir.path()).arg("down").stdin(Stdio::null());
        // Best effort: the cluster may never have started.
        let _ = down.stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
}

impl Process {
    pub(crate) async fn finish(mut self) -> anyhow::Result<()> {
        let status = self.child.wait().await?;
        let output = fs::read_to_string(&self.log_path)?;
        let last = output.lines().next_back().unwrap_or_default();
        ensure!(status.success(), "{}: {status}: {last}", self.cmdline);
        Ok(())
    }

    /// Waits for exit, accepting any exit code. `orrery sla` uses it for findings, which are also
    /// in its report.
    pub(crate) async fn wait(mut self) -> anyhow::Result<()> {
        let status = self.child.wait().await?;
        ensure!(status.code().is_some(), "{}: {status}", self.cmdline);
        Ok(())
    }

    fn signal(&mut self, signal: Signal) {
        // The child has not been reaped, so its PID cannot have been reused.
        if let Some(pid) = self.child.id() {
            let _ = kill(Pid::from_raw(pid as i32), signal);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::SIGTERM);
        while matches!(self.child.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
