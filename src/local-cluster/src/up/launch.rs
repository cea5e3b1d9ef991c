//! Starts stopped processes and waits until the cluster serves requests.

use std::{
    ffi::OsString,
    fs,
    path::Path,
    process::{Child, ExitStatus},
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail};
use futures::future::try_join_all;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{
    bootstrap::is_auth_error, certificates, compose, files, plan::MemberSpec, ports::MemberPorts,
};
use crate::{
    cluster_dir::{self, ClusterDir, STRONG_CLIENT, State, TOPOLOGY, stop},
    detached,
    wan::control::{self, Request, Response},
};
use orrery_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, kv_client::KvClient};

/// Overall startup timeout. Allows for elections between the most distant regions on a busy
/// machine.
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// Timeout for a test write, which takes 0.5 s between the most distant regions.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between retries and between process liveness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Grace period for stopping processes after a failed start.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of the log tail that is searched after a process exits.
const LOG_TAIL_BYTES: usize = 16 << 10;

/// Starts and tracks the processes of one `up` run.
#[derive(Default)]
pub(crate) struct Launcher {
    /// Number of processes that were already running.
    pub(crate) running: usize,
    missing: Vec<String>,
    children: Vec<(String, Child)>,
    containers: Vec<String>,
}

impl Launcher {
    /// Determines which processes matching `filter` need to be started, and checks that their ports
    /// are free.
    pub(crate) fn find_stopped(
        &mut self,
        output: &ClusterDir,
        state: &State,
        filter: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        for (i, name) in state.processes().enumerate().filter(|(_, name)| filter(name)) {
            // A new member is started only after it has been added to the cluster.
            let is_pending =
                state.is_joining(name) && !output.path(cluster_dir::DATA).join(name).exists();
            if output.running(name)?.is_some() {
                self.running += 1;
            } else if !is_pending {
                // Index 0 is the WAN emulator.
                state.ports.check(&state.plan, i.checked_sub(1))?;
                self.missing.push(name.to_owned());
            }
        }
        Ok(())
    }

    pub(crate) fn start(&mut self, output: &ClusterDir, state: &State) -> anyhow::Result<()> {
        for dir in [cluster_dir::LOGS, cluster_dir::RUNNING, cluster_dir::DATA] {
            let dir = output.path(dir);
            fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        }
        let names = std::mem::take(&mut self.missing);
        if state.is_contained {
            self.containers = names;
            return compose::start(output, state, &self.containers);
        }
        for name in names {
            self.children.push((name.clone(), spawn(output, state, &name)?));
        }
        Ok(())
    }

    /// Waits until a write succeeds in each of `regions`. Returns the write latencies.
    pub(crate) async fn wait(
        &mut self,
        output: &ClusterDir,
        state: &State,
        regions: Vec<String>,
    ) -> anyhow::Result<Vec<(String, Duration)>> {
        let ready = async {
            load_topology(output, state).await?;
            try_join_all(regions.into_iter().map(|region| wait_writable(output, state, region)))
                .await
        };
        tokio::select! {
            ready = timeout(START_TIMEOUT, ready) => match ready {
                Ok(ready) => ready,
                Err(_) => bail!(
                    "timed out after {START_TIMEOUT:?} waiting for a write in every region; {}",
                    log_summary(output, state)
                ),
            },
            exit = compose::wait_any_exit(output, state, &self.containers) => Err(exit),
            exit = wait_any_exit(&mut self.children, state) => {
                let (name, status) = exit?;
                Err(early_exit_error(output, &name, status))
            }
        }
    }

    /// Stops only the processes that this run started.
    pub(crate) fn stop(&mut self, output: &ClusterDir) {
        let containers = self.containers.iter().filter_map(|name| output.running(name).ok()?);
        stop(&containers.collect::<Vec<_>>(), STOP_TIMEOUT);
        for (_, child) in &mut self.children {
            // The PID of an exited process may have been reused.
            if matches!(child.try_wait(), Ok(None)) {
                let pid = nix::unistd::Pid::from_raw(child.id() as i32);
                let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
            }
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for (_, child) in &mut self.children {
            while Instant::now() < deadline && matches!(child.try_wait(), Ok(None)) {
                std::thread::sleep(POLL_INTERVAL);
            }
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Starts a member. Returns the child process, or `None` for a container.
pub(super) fn start(
    output: &ClusterDir,
    state: &State,
    name: &str,
) -> anyhow::Result<Option<Child>> {
    match state.is_contained {
        true => compose::start(output, state, &[name.to_owned()]).map(|()| None),
        false => spawn(output, state, name).map(Some),
    }
}

pub(super) fn early_exit_error(
    output: &ClusterDir,
    name: &str,
    status: ExitStatus,
) -> anyhow::Error {
    anyhow!("{name} exited during startup ({status}): {}", last_log(&output.log(name)))
}

/// Returns the command-line arguments of a member or of the WAN emulator.
pub(super) fn arguments(output: &ClusterDir, state: &State, name: &str) -> Vec<OsString> {
    match state.plan.position(name) {
        Some(i) => member_arguments(output, state, i),
        None => vec!["wan".into(), "--topology".into(), output.path(TOPOLOGY).into()],
    }
}

fn spawn(output: &ClusterDir, state: &State, name: &str) -> anyhow::Result<Child> {
    let server = state.plan.server.as_deref().filter(|_| name != cluster_dir::NETWORK);
    let mut command =
        detached::logged_command(output, name, server, arguments(output, state, name))?;
    if let Some(proxy) = proxy(state, name) {
        command.env("HTTPS_PROXY", proxy);
    }
    // Keeps the path of the control socket short.
    command.current_dir(output.dir());
    command.spawn().with_context(|| name.to_owned())
}

/// Returns the URL of the member's regional proxy. The user name identifies the member.
pub(super) fn proxy(state: &State, name: &str) -> Option<String> {
    let member = state.plan.members.iter().find(|member| member.name == name)?;
    let i = state.plan.regions().iter().position(|region| *region == member.region)?;
    let host = if state.is_contained { cluster_dir::NETWORK } else { "127.0.0.1" };
    Some(format!("http://{name}@{host}:{}", state.ports.proxies[i]))
}

fn member_arguments(output: &ClusterDir, state: &State, i: usize) -> Vec<OsString> {
    let members = &state.plan.members;
    let member = &members[i];
    // `--initial-cluster` lists the existing members plus this one.
    let is_listed = |other: &usize| *other == i || !state.is_joining(&members[*other].name);
    let initial = (0..members.len()).filter(is_listed);
    let initial = initial.map(|i| format!("{}={}", members[i].name, state.peer_url(i)));
    let cluster_state = if state.is_joining(&member.name) { "existing" } else { "new" };
    let peer = certificates::peer(state.certificate(i));
    let file = |name: String| output.path(&name).into_os_string();
    let ca_bundle = |name| certificates::ca_bundle(output.dir(), name).into_os_string();
    let data_dir = output.path(cluster_dir::DATA).join(&member.name);
    let MemberPorts { client, peer: peers } = state.ports.members[i];
    let listen = |port: u16| format!("https://{}:{port}", state.address()).into();
    let flags: [(&str, OsString); 18] = [
        ("--name", member.name.clone().into()),
        ("--data-dir", data_dir.into()),
        ("--listen-client-urls", listen(client)),
        ("--advertise-client-urls", state.client_url(i).into()),
        ("--listen-peer-urls", listen(peers)),
        ("--initial-advertise-peer-urls", state.peer_url(i).into()),
        ("--initial-cluster", initial.collect::<Vec<_>>().join(",").into()),
        ("--initial-cluster-state", cluster_state.into()),
        ("--initial-cluster-token", state.deployment.clone().into()),
        ("--cert-file", file("etcdserver.crt".to_owned())),
        ("--key-file", file("etcdserver.key".to_owned())),
        ("--trusted-ca-file", ca_bundle(orrery_tls::CLIENT_CA_FILE)),
        ("--client-cert-auth", "true".into()),
        ("--peer-cert-file", file(format!("{peer}.crt"))),
        ("--peer-key-file", file(format!("{peer}.key"))),
        ("--peer-trusted-ca-file", ca_bundle(orrery_tls::PEER_CA_FILE)),
        ("--peer-client-cert-auth", "true".into()),
        ("--log-outputs", "stderr".into()),
    ];
    let key = state
        .is_encrypted
        .then(|| ("--encryption-key-file", output.path(cluster_dir::MASTER_KEY).into()));
    let backup_url = url::Url::from_file_path(output.path(cluster_dir::BACKUP));
    let backup = [
        ("--backup-to", backup_url.expect("the directory is absolute").as_str().into()),
        ("--backup-key-file", output.path(cluster_dir::BACKUP_KEY).into()),
    ];
    let backup = backup.into_iter().filter(|_| state.backs_up(member));
    let common = flags.into_iter().chain(key).chain(backup).map(|(flag, value)| {
        let mut argument = OsString::from(flag);
        argument.push("=");
        argument.push(value);
        argument
    });
    let extra = server_flags(state, member).into_iter().map(OsString::from);
    common.chain(extra).collect()
}

/// Returns the flags that differ between Orrery and etcd. etcd needs explicit Raft timing, which
/// Orrery tunes automatically.
fn server_flags(state: &State, member: &MemberSpec) -> Vec<String> {
    if state.plan.server.is_some() {
        let (heartbeat, election) = state.plan.timing();
        let flags = [("heartbeat-interval", heartbeat), ("election-timeout", election)];
        return flags.map(|(flag, time)| format!("--{flag}={}", time.as_millis())).into();
    }
    let labels = [format!("--region={}", member.region), format!("--zone={}", member.zone)];
    let default = state.plan.account.consistency_policy.flag();
    let strong = default.as_ref().map(|_| format!("--identity-consistency={STRONG_CLIENT}=strong"));
    // In containers, peer connections come from the WAN emulator's address, which is in no SAN.
    let any_address = state.is_contained.then(|| "--peer-skip-client-san-verification".to_owned());
    let role = member.role.flag().map(str::to_owned);
    let optional = [default, strong, role, any_address].into_iter().flatten();
    // The members share one clock, synchronized or not.
    let always =
        ["--enable-ui", "--unsafe-disk-faults", "--clock-error-bound=1ms"].map(str::to_owned);
    labels.into_iter().chain(optional).chain(always).collect()
}

/// Loads the current topology into the WAN emulator, retrying until it is listening.
pub(super) async fn load_topology(output: &ClusterDir, state: &State) -> anyhow::Result<()> {
    let (socket, topology) = (output.path(cluster_dir::CONTROL), files::topology(state));
    let request = Request::Load { topology };
    loop {
        match control::call(&socket, &request).await {
            Ok(Response::Done { .. }) => return Ok(()),
            Ok(Response::Refused { error }) => {
                bail!("the WAN emulator rejected the topology: {error}")
            }
            // Not listening yet.
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Retries a test write on the region's members until one succeeds.
async fn wait_writable(
    output: &ClusterDir,
    state: &State,
    region: String,
) -> anyhow::Result<(String, Duration)> {
    let endpoints = state.endpoints(&region);
    let local = endpoints.iter().filter(|endpoint| endpoint.member_region == region);
    let local: Vec<&str> = local.map(|endpoint| endpoint.url.as_str()).collect();
    for url in local.iter().cycle() {
        match test_write(output, url, &region).await {
            Ok(latency) => return Ok((region, latency)),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
    bail!("{region} has no member")
}

/// Writes a test key and deletes it again. Returns the write latency.
pub(super) async fn test_write(
    output: &ClusterDir,
    url: &str,
    region: &str,
) -> anyhow::Result<Duration> {
    timeout(WRITE_TIMEOUT, write(output, url, region)).await.context("write timed out")?
}

async fn write(output: &ClusterDir, url: &str, region: &str) -> anyhow::Result<Duration> {
    let mut client = KvClient::new(output.connect(url).await?);
    let key = format!("orrery/up/{region}").into_bytes();
    let start = Instant::now();
    let put =
        PutRequest { key: key.clone().into(), value: "hello".into(), ..PutRequest::default() };
    match client.put(put).await {
        Ok(_) => {}
        Err(status) if is_auth_error(&status) => return Ok(start.elapsed()),
        Err(status) => return Err(status.into()),
    }
    let latency = start.elapsed();
    let delete = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
    client.delete_range(delete).await?;
    Ok(latency)
}

/// Waits until a child exits, and returns its name and status. Ignores the clean exit of a leaving
/// member, which follows its removal.
async fn wait_any_exit(
    children: &mut [(String, Child)],
    state: &State,
) -> anyhow::Result<(String, ExitStatus)> {
    loop {
        for (name, child) in children.iter_mut() {
            if let Some(status) = child.try_wait()?
                && !(status.success() && state.is_leaving(name))
            {
                return Ok((name.clone(), status));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns each member's last log message, because the logs of a failed start are deleted.
fn log_summary(output: &ClusterDir, state: &State) -> String {
    if state.is_contained {
        return "see docker logs for member output".to_owned();
    }
    let members = state.plan.members.iter();
    let lines =
        members.map(|m| format!("last log of {}: {}", m.name, last_log(&output.log(&m.name))));
    lines.collect::<Vec<_>>().join("; ")
}

/// Returns the last message in a log file, without its JSON envelope.
pub(super) fn last_log(log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    last_line(&String::from_utf8_lossy(&text[text.len().saturating_sub(LOG_TAIL_BYTES)..]))
}

pub(super) fn last_line(text: &str) -> String {
    let line = text.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("no output");
    let Ok(value) = serde_json::from_str::<Value>(line) else { return line.to_owned() };
    let msg = value["error"].as_str().or(value["msg"].as_str());
    msg.unwrap_or(line).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_last_log_message() {
        let dir = tempfile::TempDir::new().unwrap();
        let log = dir.path().join("log");
        #[track_caller]
        fn check(log: &Path, text: &str, expected: &str) {
            fs::write(log, text).unwrap();
            assert_eq!(last_log(log), expected);
        }
        assert_eq!(last_log(&log), "no output");
        check(&log, "orrery: wan: port taken\n\n", "orrery: wan: port taken");
        check(&log, "{\"msg\":\"one\"}\n{\"msg\":\"failed\",\"error\":\"no disk\"}\n", "no disk");
        check(&log, "{\"msg\":\"one\"}\n", "one");
    }
}
