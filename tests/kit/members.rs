//! A test cluster of server processes on loopback, which can be started, killed, paused and
//! restarted.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use etcd_client::{Certificate, Client, ConnectOptions, Identity, TlsOptions};
use nix::{
    sys::{
        signal::{self, Signal},
        wait::{Id, WaitPidFlag, waitid},
    },
    unistd::Pid,
};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::port::Port;

/// The log message that signals readiness. etcd's tests wait for the same one.
const READY: &str = "ready to serve client requests";

/// Startup timeout. Allows for crash recovery on a busy machine.
const START_DEADLINE: Duration = Duration::from_secs(60);

/// Shutdown timeout. Allows for a leadership transfer.
const STOP_DEADLINE: Duration = Duration::from_secs(20);

const POLL: Duration = Duration::from_millis(5);

/// Certificate directory, relative to the cluster's temporary directory.
const CERTIFICATES: &str = "certs";

/// Configuration of a test cluster.
pub struct Setup {
    pub binary: PathBuf,
    pub flags: Vec<String>,
    /// Additional flags for individual members, by index.
    pub own_flags: Vec<Vec<String>>,
    pub environment: Vec<(String, String)>,
    /// Open-file limit for each member. `None` inherits the test's limit.
    pub open_files: Option<u32>,
    /// One data directory per member. It need not exist yet.
    pub data_dirs: Vec<PathBuf>,
    /// Client TLS options, if the members require certificates.
    tls: Option<TlsOptions>,
    home: TempDir,
}

impl Setup {
    /// Configures `size` members of the server under test, with data in a temporary directory.
    pub fn new(size: usize) -> Setup {
        let home = tempfile::Builder::new().prefix("orrery-cluster-").tempdir().unwrap();
        let data_dirs = (0..size).map(|at| home.path().join(format!("m{at}.data"))).collect();
        let (flags, own_flags, environment) = (Vec::new(), Vec::new(), Vec::new());
        let binary = server_under_test();
        Setup {
            binary,
            flags,
            own_flags,
            environment,
            open_files: None,
            data_dirs,
            tls: None,
            home,
        }
    }

    /// Like `new`, with mutual TLS for clients and peers.
    pub fn secure(size: usize) -> Setup {
        let mut setup = Setup::new(size);
        let dir = setup.home.path().join(CERTIFICATES);
        let made = Command::new(crate::orrery())
            .args(["certs", "--host", "127.0.0.1", "--out", path_text(&dir)])
            .stdout(Stdio::null())
            .status();
        assert!(made.unwrap().success(), "orrery certs failed");
        let file = |name: &str| path_text(&dir.join(name)).to_owned();
        for (prefix, name, ca) in
            [("", "server", "client-ca.crt"), ("peer-", "peer", "peer-ca.crt")]
        {
            setup.flags.extend([
                format!("--{prefix}cert-file={}", file(&format!("{name}.crt"))),
                format!("--{prefix}key-file={}", file(&format!("{name}.key"))),
                format!("--{prefix}trusted-ca-file={}", file(ca)),
                format!("--{prefix}client-cert-auth"),
            ]);
        }
        let read = |name: &str| fs::read(dir.join(name)).unwrap();
        let shown = Identity::from_pem(read("etcdclient.crt"), read("etcdclient.key"));
        let authority = Certificate::from_pem(read("ca.crt"));
        setup.tls = Some(TlsOptions::new().ca_certificate(authority).identity(shown));
        setup
    }

    /// Returns the certificate directory, if TLS is enabled.
    pub fn certificates(&self) -> Option<PathBuf> {
        self.tls.is_some().then(|| self.home.path().join(CERTIFICATES))
    }

    /// Creates the cluster without starting any member.
    pub fn prepare(self) -> Cluster {
        let members = (0..self.data_dirs.len()).map(|at| self.member(at)).collect();
        Cluster { members, setup: self }
    }

    pub async fn start(self) -> Cluster {
        let mut cluster = self.prepare();
        let all = cluster.indices();
        cluster.restart(&all).await.unwrap_or_else(|fault| panic!("{fault}"));
        cluster
    }

    fn command(&self) -> Command {
        let Some(files) = self.open_files else { return Command::new(&self.binary) };
        let mut command = Command::new("prlimit");
        command.arg(format!("--nofile={files}:{files}")).arg(&self.binary);
        command
    }

    fn member(&self, at: usize) -> Member {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        Member {
            client_port: Port::reserve(scheme),
            peer_port: Port::reserve(scheme),
            data_dir: self.data_dirs[at].clone(),
            log: self.home.path().join(format!("m{at}.log")),
            log_read: 0,
            process: None,
            founder: true,
            removed: false,
        }
    }
}

/// Returns `ORRERY_BIN` if set, otherwise the binary that cargo built.
pub fn server_under_test() -> PathBuf {
    let named = std::env::var_os("ORRERY_BIN");
    named.map_or_else(crate::orrery, PathBuf::from)
}

struct Member {
    client_port: Port,
    peer_port: Port,
    data_dir: PathBuf,
    log: PathBuf,
    /// Log offset at which the current process's output starts.
    log_read: usize,
    process: Option<Child>,
    /// Whether the member is part of the initial cluster, rather than added later.
    founder: bool,
    /// Whether the member has been removed from the cluster.
    removed: bool,
}

impl Member {
    fn is_ready(&self) -> bool {
        let log = fs::read(&self.log).unwrap_or_default();
        let ours = log.get(self.log_read..).unwrap_or_default();
        ours.windows(READY.len()).any(|window| window == READY.as_bytes())
    }

    fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    fn running_pid(&self) -> Pid {
        Pid::from_raw(self.pid().expect("member is running").try_into().unwrap())
    }

    fn signal(&self, signal: Signal) {
        signal::kill(self.running_pid(), signal).unwrap();
    }

    /// Sends SIGKILL and waits for the process to exit.
    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }
}

/// A cluster on loopback. Dropping it kills all members.
pub struct Cluster {
    members: Vec<Member>,
    setup: Setup,
}

impl Cluster {
    /// Starts members of the server under test and waits until all are ready.
    pub async fn start(size: usize) -> Cluster {
        Setup::new(size).start().await
    }

    pub fn indices(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|&at| !self.members[at].removed).collect()
    }

    /// Returns the client URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.indices().into_iter().map(|at| self.endpoint(at)).collect()
    }

    pub fn endpoint(&self, at: usize) -> String {
        self.members[at].client_port.url()
    }

    pub fn peer_url(&self, at: usize) -> String {
        self.members[at].peer_port.url()
    }

    /// Allocates ports and a data directory for a new member, and returns its index. Start it after
    /// adding it to the cluster.
    pub fn prepare_member(&mut self) -> usize {
        let at = self.members.len();
        self.setup.data_dirs.push(self.setup.home.path().join(format!("m{at}.data")));
        let member = self.setup.member(at);
        self.members.push(Member { founder: false, ..member });
        at
    }

    /// Assigns a new peer port to a stopped member.
    pub fn move_peers(&mut self, at: usize) {
        assert!(self.members[at].process.is_none(), "member {at} is running");
        self.members[at].peer_port = self.setup.member(at).peer_port;
    }

    /// Swaps the peer ports of two stopped members.
    pub fn swap_peers(&mut self, pair: [usize; 2]) {
        let [one, other] = self.members.get_disjoint_mut(pair).unwrap();
        std::mem::swap(&mut one.peer_port, &mut other.peer_port);
    }

    /// Allocates ports and a data directory path for a second process with the same name as member
    /// `original`. The duplicate is excluded from `indices`.
    pub fn prepare_twin(&mut self, of: usize) -> usize {
        let at = self.prepare_member();
        self.members[at].removed = true;
        self.set_own_flags(at, &[&format!("--name=m{of}")]);
        at
    }

    /// Marks a member as removed, which excludes it from `indices`.
    pub fn forget(&mut self, at: usize) {
        self.members[at].removed = true;
    }

    /// Makes a member without data join the existing cluster at its next start.
    pub fn join(&mut self, at: usize) {
        self.members[at].founder = false;
    }

    /// Sets the extra flags for all later starts.
    pub fn set_flags(&mut self, flags: &[&str]) {
        self.setup.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    }

    /// Sets the environment variables for all later starts.
    pub fn set_environment(&mut self, variables: &[(&str, &str)]) {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        self.setup.environment = variables.iter().map(owned).collect();
    }

    /// Sets the extra flags for later starts of one member.
    pub fn set_own_flags(&mut self, at: usize, flags: &[&str]) {
        let all = &mut self.setup.own_flags;
        all.resize(all.len().max(at + 1), Vec::new());
        all[at] = flags.iter().map(|flag| (*flag).to_owned()).collect();
    }

    pub fn data_dir(&self, at: usize) -> &Path {
        &self.members[at].data_dir
    }

    /// Deletes the data of a stopped member.
    pub fn wipe(&self, at: usize) {
        assert!(self.members[at].process.is_none(), "member {at} is running");
        fs::remove_dir_all(&self.members[at].data_dir).unwrap();
    }

    /// Waits for a member to exit on its own.
    pub async fn ended(&mut self, at: usize) -> ExitStatus {
        let begin = Instant::now();
        let process = self.members[at].process.as_mut().expect("member was started");
        let status = loop {
            if let Some(status) = process.try_wait().unwrap() {
                break status;
            }
            assert!(begin.elapsed() < STOP_DEADLINE, "member {at} did not exit");
            sleep(POLL).await;
        };
        self.members[at].process = None;
        status
    }

    pub fn client_address(&self, at: usize) -> SocketAddr {
        self.members[at].client_port.address
    }

    pub fn peer_address(&self, at: usize) -> SocketAddr {
        self.members[at].peer_port.address
    }

    /// Returns the PID of a running member.
    pub fn pid(&self, at: usize) -> u32 {
        self.members[at].pid().expect("member is running")
    }

    /// Returns a member's log across all restarts.
    pub fn log(&self, at: usize) -> String {
        String::from_utf8_lossy(&fs::read(&self.members[at].log).unwrap()).into_owned()
    }

    /// Sends SIGKILL to all `victims`, then waits for them to exit.
    pub fn kill(&mut self, victims: &[usize]) {
        for &at in victims {
            self.members[at].signal(Signal::SIGKILL);
        }
        for &at in victims {
            self.members[at].kill();
        }
    }

    /// Sends SIGSTOP, and returns once all threads of these members have stopped.
    pub fn pause(&self, victims: &[usize]) {
        for &at in victims {
            self.members[at].signal(Signal::SIGSTOP);
        }
        // SIGSTOP is asynchronous: on a busy machine, other threads keep serving requests until one
        // handles it. WNOWAIT leaves an exited member's status for its `Child` to collect.
        let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        for &at in victims {
            waitid(Id::Pid(self.members[at].running_pid()), flags).unwrap();
        }
    }

    /// Resumes paused members with SIGCONT.
    pub fn resume(&self, paused: &[usize]) {
        for &at in paused {
            self.members[at].signal(Signal::SIGCONT);
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn stop(&mut self, at: usize) {
        self.members[at].signal(Signal::SIGTERM);
        let begin = Instant::now();
        let process = self.members[at].process.as_mut().expect("member is running");
        while process.try_wait().unwrap().is_none() {
            assert!(begin.elapsed() < STOP_DEADLINE, "member {at} did not stop");
            sleep(POLL).await;
        }
        self.members[at].process = None;
    }

    /// Starts stopped members and waits until they are ready.
    pub async fn restart(&mut self, members: &[usize]) -> Result<(), String> {
        for &at in members {
            self.spawn(at);
        }
        let begin = Instant::now();
        while !members.iter().all(|&at| self.members[at].is_ready()) {
            for &at in members {
                let process = self.members[at].process.as_mut().expect("just started");
                if let Some(status) = process.try_wait().unwrap() {
                    self.members[at].process = None;
                    return Err(format!("member {at} exited during startup: {status}"));
                }
            }
            if begin.elapsed() > START_DEADLINE {
                return Err(format!("members {members:?} not ready after {START_DEADLINE:?}"));
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Starts a stopped member without waiting for it.
    pub fn spawn(&mut self, at: usize) {
        let arguments = self.arguments(at);
        let member = &mut self.members[at];
        assert!(member.process.is_none(), "member {at} is already running");
        let log = File::options().create(true).append(true).open(&member.log).unwrap();
        member.log_read = log.metadata().unwrap().len().try_into().unwrap();
        let process = self
            .setup
            .command()
            .args(arguments)
            .args(&self.setup.flags)
            .args(self.setup.own_flags.get(at).into_iter().flatten())
            .envs(self.setup.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", self.setup.binary.display()));
        member.process = Some(process);
    }

    /// Returns the flags that identify a member and its cluster. `snapshot restore` accepts them
    /// too.
    pub fn identity_flags(&self, at: usize) -> Vec<String> {
        let everybody: Vec<String> =
            self.indices().iter().map(|&at| format!("m{at}={}", self.peer_url(at))).collect();
        vec![
            format!("--name=m{at}"),
            format!("--data-dir={}", path_text(self.data_dir(at))),
            format!("--initial-advertise-peer-urls={}", self.peer_url(at)),
            format!("--initial-cluster={}", everybody.join(",")),
            format!("--initial-cluster-token={}", path_text(self.setup.home.path())),
        ]
    }

    fn arguments(&self, at: usize) -> Vec<String> {
        let state = if self.members[at].founder { "new" } else { "existing" };
        let mut arguments = self.identity_flags(at);
        arguments.extend([
            format!("--listen-client-urls={}", self.endpoint(at)),
            format!("--advertise-client-urls={}", self.endpoint(at)),
            format!("--listen-peer-urls={}", self.peer_url(at)),
            format!("--initial-cluster-state={state}"),
        ]);
        arguments
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&self) -> usize {
        let begin = Instant::now();
        while begin.elapsed() < START_DEADLINE {
            for (at, member) in self.members.iter().enumerate() {
                if member.process.is_some() && leads(&mut self.client(at).await).await {
                    return at;
                }
            }
            sleep(POLL).await;
        }
        panic!("no leader in {START_DEADLINE:?}");
    }

    /// Returns a client pinned to one member.
    pub async fn client(&self, at: usize) -> Client {
        let endpoints = [self.members[at].client_port.url()];
        let client = Client::connect(endpoints, Some(self.client_options())).await;
        client.expect("the endpoint is a URL")
    }

    /// Returns the connection options for this cluster, without user credentials.
    pub fn client_options(&self) -> ConnectOptions {
        match &self.setup.tls {
            Some(tls) => client_options().with_tls(tls.clone()),
            None => client_options(),
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            member.kill();
        }
        if std::thread::panicking() {
            self.setup.home.disable_cleanup(true);
            eprintln!("logs and data are kept in {}", self.setup.home.path().display());
            return;
        }
        // `TempDir` ignores removal errors, which would silently fill the disk.
        let home = self.setup.home.path();
        fs::remove_dir_all(home).unwrap_or_else(|error| panic!("{}: {error}", home.display()));
    }
}

/// Returns a client for one endpoint. It connects lazily and reconnects as needed.
pub async fn client(endpoint: &str) -> Client {
    Client::connect([endpoint], Some(client_options())).await.expect("the endpoint is a URL")
}

fn client_options() -> ConnectOptions {
    ConnectOptions::new()
        .with_connect_timeout(Duration::from_secs(1))
        .with_timeout(Duration::from_secs(10))
}

async fn leads(client: &mut Client) -> bool {
    let Ok(status) = client.status().await else { return false };
    status.header().is_some_and(|header| header.member_id() == status.leader())
}

fn path_text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}
