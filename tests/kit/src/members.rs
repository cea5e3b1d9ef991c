//! A test cluster of server processes on loopback, which can be started, killed, paused and
//! restarted.

mod clients;
mod logs;
mod process;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
};

use etcd_client::{Certificate, Identity, TlsOptions};
use nix::sys::{
    signal::Signal,
    wait::{Id, WaitPidFlag, waitid},
};
use tempfile::TempDir;

pub use self::clients::client;
use self::process::Member;
use crate::{port::Port, wait::until};

/// The log message that signals readiness. etcd's tests wait for the same one.
const READY: &str = "ready to serve client requests";

/// The start of the log message of a panic.
const PANIC: &str = r#""msg":"panic"#;

/// Certificate directory, relative to the cluster's temporary directory.
const CERTIFICATES: &str = "certs";

/// Configuration of a test cluster.
pub struct Setup {
    pub binary: PathBuf,
    pub flags: Vec<String>,
    /// Additional flags for individual members, by index.
    pub member_flags: Vec<Vec<String>>,
    pub environment: Vec<(String, String)>,
    /// Open-file limit for each member. `None` inherits the test's limit.
    pub open_files: Option<u32>,
    /// One data directory per member. It need not exist yet.
    pub data_dirs: Vec<PathBuf>,
    /// Starts the members with `--members-file` instead of `--initial-cluster`.
    pub members_file: Option<PathBuf>,
    has_stable_leader: bool,
    /// Client TLS options, if the members require certificates.
    tls: Option<TlsOptions>,
    root: TempDir,
}

impl Setup {
    /// Configures `size` members of the server under test, with data in a temporary directory.
    pub fn new(size: usize) -> Setup {
        let root = tempfile::Builder::new().prefix("orrery-cluster-").tempdir().unwrap();
        let data_dirs = (0..size).map(|i| root.path().join(format!("m{i}.data"))).collect();
        let (flags, member_flags, environment) = (Vec::new(), Vec::new(), Vec::new());
        let binary = server_under_test();
        Setup {
            binary,
            flags,
            member_flags,
            environment,
            open_files: None,
            data_dirs,
            members_file: None,
            has_stable_leader: false,
            tls: None,
            root,
        }
    }

    /// Like `new`, with mutual TLS for clients and peers.
    pub fn secure(size: usize) -> Setup {
        Setup::secured_by(&crate::orrery(), size)
    }

    /// Like `secure`, with certificates from this binary. Cargo builds none for the benchmarks.
    pub fn secured_by(orrery: &Path, size: usize) -> Setup {
        let mut setup = Setup::new(size);
        let dir = setup.root.path().join(CERTIFICATES);
        let status = Command::new(orrery)
            .args(["certs", "--host", "127.0.0.1", "--out", path_str(&dir)])
            .stdout(Stdio::null())
            .status();
        assert!(status.unwrap().success(), "orrery certs failed");
        let file = |name: &str| path_str(&dir.join(name)).to_owned();
        let listeners = [("", "server", "client-ca.crt"), ("peer-", "peer", "peer-ca.crt")];
        for (prefix, name, ca) in listeners {
            setup.flags.extend([
                format!("--{prefix}cert-file={}", file(&format!("{name}.crt"))),
                format!("--{prefix}key-file={}", file(&format!("{name}.key"))),
                format!("--{prefix}trusted-ca-file={}", file(ca)),
                format!("--{prefix}client-cert-auth"),
            ]);
        }
        let read = |name: &str| fs::read(dir.join(name)).unwrap();
        let identity = Identity::from_pem(read("etcdclient.crt"), read("etcdclient.key"));
        let ca = Certificate::from_pem(read("ca.crt"));
        setup.tls = Some(TlsOptions::new().ca_certificate(ca).identity(identity));
        setup
    }

    /// For tests that depend on which member leads. By default, a leader is replaced once a busy
    /// machine has not run it for 400 ms, or has delayed its log for a second.
    ///
    /// Requests without a quorum then take 25 s to fail, and a removed member 10 s to exit.
    pub fn with_stable_leader(mut self) -> Setup {
        self.has_stable_leader = true;
        self
    }

    /// Returns the certificate directory, if TLS is enabled.
    pub fn certificates(&self) -> Option<PathBuf> {
        self.tls.is_some().then(|| self.root.path().join(CERTIFICATES))
    }

    /// Creates the cluster without starting any member.
    pub fn prepare(self) -> Cluster {
        let members = (0..self.data_dirs.len()).map(|i| self.member(i)).collect();
        Cluster { members, setup: self }
    }

    /// Starts all members, and waits until they are healthy.
    pub async fn start(self) -> Cluster {
        let mut cluster = self.prepare();
        let all = cluster.indices();
        cluster.restart(&all).await.unwrap_or_else(|err| panic!("{err}"));
        // A new cluster can need a second election after its members were ready.
        if !cluster.setup.binary.ends_with("etcd") {
            for i in all {
                until(&format!("m{i} to be healthy"), async || cluster.check_health(i).await).await;
            }
        }
        cluster
    }

    fn command(&self) -> Command {
        let Some(files) = self.open_files else { return Command::new(&self.binary) };
        let mut command = Command::new("prlimit");
        command.arg(format!("--nofile={files}:{files}")).arg(&self.binary);
        command
    }

    /// Returns the environment of a member. A stable leader's settings add to those of the test.
    fn variables(&self) -> BTreeMap<String, String> {
        let mut variables = BTreeMap::from_iter(self.environment.iter().cloned());
        if self.has_stable_leader {
            variables.insert("ETCD_HEARTBEAT_INTERVAL".into(), "2000".into());
            variables.insert("ETCD_ELECTION_TIMEOUT".into(), "10000".into());
            let failpoints = variables.entry("FAILPOINTS".into()).or_default();
            failpoints.insert_str(0, "degraded-leader-stays=return;");
        }
        variables
    }

    fn member(&self, i: usize) -> Member {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        Member {
            client_port: Port::reserve(scheme),
            peer_port: Port::reserve(scheme),
            data_dir: self.data_dirs[i].clone(),
            log: self.root.path().join(format!("m{i}.log")),
            log_offset: 0,
            process: None,
            initial: true,
            removed: false,
        }
    }
}

/// Returns `ORRERY_BIN` if set, otherwise the binary that cargo built.
pub fn server_under_test() -> PathBuf {
    let path = std::env::var_os("ORRERY_BIN");
    path.map_or_else(crate::orrery, PathBuf::from)
}

/// Returns whether the server under test is a real etcd.
pub fn tests_etcd() -> bool {
    server_under_test().ends_with("etcd")
}

/// A cluster on loopback. Dropping it kills all members.
pub struct Cluster {
    members: Vec<Member>,
    setup: Setup,
}

impl Cluster {
    /// Starts members of the server under test and waits until all are healthy.
    pub async fn start(size: usize) -> Cluster {
        Setup::new(size).start().await
    }

    pub fn indices(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|&i| !self.members[i].removed).collect()
    }

    /// Returns the client URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.indices().into_iter().map(|i| self.endpoint(i)).collect()
    }

    pub fn endpoint(&self, i: usize) -> String {
        self.members[i].client_port.url()
    }

    pub fn peer_url(&self, i: usize) -> String {
        self.members[i].peer_port.url()
    }

    /// Allocates ports and a data directory for a new member, and returns its index. Start it after
    /// adding it to the cluster.
    pub fn prepare_member(&mut self) -> usize {
        let i = self.members.len();
        self.setup.data_dirs.push(self.setup.root.path().join(format!("m{i}.data")));
        let member = self.setup.member(i);
        self.members.push(Member { initial: false, ..member });
        i
    }

    /// Assigns a new peer port to a stopped member.
    pub fn change_peer_port(&mut self, i: usize) {
        assert!(self.members[i].process.is_none(), "member {i} is running");
        self.members[i].peer_port = self.setup.member(i).peer_port;
    }

    /// Swaps the peer ports of two stopped members.
    pub fn swap_peer_ports(&mut self, pair: [usize; 2]) {
        let [a, b] = self.members.get_disjoint_mut(pair).unwrap();
        std::mem::swap(&mut a.peer_port, &mut b.peer_port);
    }

    /// Allocates ports and a data directory path for a second process with the same name as member
    /// `original`. The duplicate is excluded from `indices`.
    pub fn prepare_duplicate(&mut self, original: usize) -> usize {
        let i = self.prepare_member();
        self.members[i].removed = true;
        self.set_member_flags(i, &[&format!("--name=m{original}")]);
        i
    }

    /// Marks a member as removed, which excludes it from `indices`.
    pub fn mark_removed(&mut self, i: usize) {
        self.members[i].removed = true;
    }

    /// Makes a member without data join the existing cluster at its next start.
    pub fn mark_joining(&mut self, i: usize) {
        self.members[i].initial = false;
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
    pub fn set_member_flags(&mut self, i: usize, flags: &[&str]) {
        let all = &mut self.setup.member_flags;
        all.resize(all.len().max(i + 1), Vec::new());
        all[i] = flags.iter().map(|flag| (*flag).to_owned()).collect();
    }

    pub fn data_dir(&self, i: usize) -> &Path {
        &self.members[i].data_dir
    }

    /// Deletes the data of a stopped member.
    pub fn wipe(&self, i: usize) {
        assert!(self.members[i].process.is_none(), "member {i} is running");
        fs::remove_dir_all(&self.members[i].data_dir).unwrap();
    }

    /// Waits for a member to exit.
    pub async fn wait_exit(&mut self, i: usize) -> ExitStatus {
        let process = self.members[i].process.as_mut().expect("member was started");
        let exited = async || process.try_wait().unwrap().ok_or("it is running");
        let status = until(&format!("m{i} to exit"), exited).await;
        self.members[i].process = None;
        status
    }

    pub fn client_address(&self, i: usize) -> SocketAddr {
        self.members[i].client_port.address
    }

    pub fn peer_address(&self, i: usize) -> SocketAddr {
        self.members[i].peer_port.address
    }

    /// Returns the PID of a running member.
    pub fn pid(&self, i: usize) -> u32 {
        self.members[i].pid().expect("member is running")
    }

    /// Sends SIGKILL to all `victims`, then waits for them to exit.
    pub fn kill(&mut self, victims: &[usize]) {
        for &i in victims {
            self.members[i].signal(Signal::SIGKILL);
        }
        for &i in victims {
            self.members[i].kill();
        }
    }

    /// Sends SIGSTOP, and returns once all threads of these members have stopped.
    pub fn pause(&self, victims: &[usize]) {
        for &i in victims {
            self.members[i].signal(Signal::SIGSTOP);
        }
        // SIGSTOP is asynchronous: on a busy machine, other threads keep serving requests until one
        // handles it. WNOWAIT leaves an exited member's status for its `Child` to collect.
        let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        for &i in victims {
            waitid(Id::Pid(self.members[i].running_pid()), flags).unwrap();
        }
    }

    /// Resumes paused members with SIGCONT.
    pub fn resume(&self, paused: &[usize]) {
        for &i in paused {
            self.members[i].signal(Signal::SIGCONT);
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn stop(&mut self, i: usize) {
        self.members[i].signal(Signal::SIGTERM);
        self.wait_exit(i).await;
    }

    /// Starts stopped members and waits until they are ready.
    ///
    /// # Errors
    /// Fails if one of them exits instead.
    pub async fn restart(&mut self, members: &[usize]) -> Result<(), String> {
        for &i in members {
            self.spawn(i);
        }
        until(&format!("members {members:?} to be ready"), async || {
            if members.iter().all(|&i| self.members[i].is_ready()) {
                return Ok(Ok(()));
            }
            for &i in members {
                let process = self.members[i].process.as_mut().expect("just started");
                if let Some(status) = process.try_wait().unwrap() {
                    self.members[i].process = None;
                    return Ok(Err(format!("member {i} exited during startup: {status}")));
                }
            }
            Err("they are starting")
        })
        .await
    }

    /// Starts a stopped member without waiting for it.
    pub fn spawn(&mut self, i: usize) {
        let arguments = self.arguments(i);
        let member = &mut self.members[i];
        assert!(member.process.is_none(), "member {i} is already running");
        let log = File::options().create(true).append(true).open(&member.log).unwrap();
        member.log_offset = member.log_length();
        let process = self
            .setup
            .command()
            .args(arguments)
            .args(&self.setup.flags)
            .args(self.setup.member_flags.get(i).into_iter().flatten())
            .envs(self.setup.variables())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", self.setup.binary.display()));
        member.process = Some(process);
    }

    /// Returns the flags that identify a member and its cluster. `snapshot restore` accepts them
    /// too.
    pub fn identity_flags(&self, i: usize) -> Vec<String> {
        let peers: Vec<String> =
            self.indices().iter().map(|&i| format!("m{i}={}", self.peer_url(i))).collect();
        vec![
            format!("--name=m{i}"),
            format!("--data-dir={}", path_str(self.data_dir(i))),
            format!("--initial-advertise-peer-urls={}", self.peer_url(i)),
            format!("--initial-cluster={}", peers.join(",")),
            format!("--initial-cluster-token={}", path_str(self.setup.root.path())),
        ]
    }

    fn arguments(&self, i: usize) -> Vec<String> {
        let state = if self.members[i].initial { "new" } else { "existing" };
        let mut arguments = self.identity_flags(i);
        if let Some(file) = &self.setup.members_file {
            arguments.retain(|flag| !flag.starts_with("--initial-cluster"));
            arguments.push(format!("--members-file={}", path_str(file)));
        }
        arguments.extend([
            format!("--listen-client-urls={}", self.endpoint(i)),
            format!("--advertise-client-urls={}", self.endpoint(i)),
            format!("--listen-peer-urls={}", self.peer_url(i)),
            format!("--initial-cluster-state={state}"),
        ]);
        arguments
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            // An instrumented binary writes its profile only when it exits normally.
            if std::env::var_os("LLVM_PROFILE_FILE").is_some() {
                member.terminate();
            }
            member.kill();
        }
        // A member survives the panic of a read or a background job, which its test may not notice.
        let has_panic =
            |member: &&Member| member.log.exists() && member.log_from(0).contains(PANIC);
        let panicked = self.members.iter().find(has_panic).map(|member| member.log.clone());
        if std::thread::panicking() || panicked.is_some() {
            self.setup.root.disable_cleanup(true);
            eprintln!("logs and data are kept in {}", self.setup.root.path().display());
            assert!(std::thread::panicking(), "a member has panicked: {panicked:?}");
            return;
        }
        // `TempDir` ignores removal errors, which would silently fill the disk.
        let root = self.setup.root.path();
        fs::remove_dir_all(root).unwrap_or_else(|error| panic!("{}: {error}", root.display()));
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}
