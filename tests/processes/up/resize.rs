//! Tests of growing and shrinking a running cluster under load.

use std::{
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use etcd_client::{Certificate, Client, ConnectOptions, GetOptions, Identity, TlsOptions};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{runtime::Runtime, task::JoinHandle};

use super::{Cluster, command, is_running, orrery, text};
use testkit::wait::{DEADLINE, until_blocking};

/// Timeout for one attempt.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Connects to one member.
    async fn client(&self, url: String) -> Option<Client> {
        let read = |name: &str| std::fs::read(self.path(name)).unwrap();
        let identity = Identity::from_pem(read("etcdclient.crt"), read("etcdclient.key"));
        let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(read("ca.crt")));
        let options = ConnectOptions::new().with_tls(tls.identity(identity));
        let connecting = Client::connect([url], Some(options.with_connect_timeout(RPC_TIMEOUT)));
        tokio::time::timeout(RPC_TIMEOUT, connecting).await.ok()?.ok()
    }

    /// Returns the client URLs of the current members.
    fn urls(&self) -> Vec<String> {
        let endpoints = self.json("endpoints.json");
        let members = endpoints["members"].as_array().unwrap().iter();
        members.map(|member| member["client"].as_str().unwrap().to_owned()).collect()
    }

    fn names(&self) -> Vec<String> {
        self.processes().into_keys().filter(|name| name != "wan").collect()
    }
}

/// Writes keys sequentially, retrying each on other members until it succeeds.
struct Writer {
    stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    task: JoinHandle<Duration>,
}

impl Writer {
    fn start(cluster: &Arc<Cluster>, runtime: &Runtime) -> Writer {
        let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let task = runtime.spawn(write(cluster.clone(), stop.clone(), written.clone()));
        Writer { stop, written, task }
    }

    /// Stops writing. Returns the number of keys and the highest latency.
    fn finish(self, runtime: &Runtime) -> (u64, Duration) {
        self.stop.store(true, Relaxed);
        let slowest = runtime.block_on(self.task).unwrap();
        (self.written.load(Relaxed), slowest)
    }
}

async fn write(cluster: Arc<Cluster>, stop: Arc<AtomicBool>, written: Arc<AtomicU64>) -> Duration {
    let (mut client, mut next, mut slowest) = (None, 0, Duration::ZERO);
    while !stop.load(Relaxed) {
        let (key, start) = (format!("load/{}", written.load(Relaxed)), Instant::now());
        loop {
            if client.is_none() {
                let urls = cluster.urls();
                client = cluster.client(urls[next % urls.len()].clone()).await;
                next += 1;
            }
            if let Some(connected) = &mut client {
                let put = tokio::time::timeout(RPC_TIMEOUT, connected.put(key.as_str(), "v", None));
                if matches!(put.await, Ok(Ok(_))) {
                    break;
                }
                client = None;
            }
            assert!(start.elapsed() < DEADLINE, "{key} was not written");
        }
        written.fetch_add(1, Relaxed);
        slowest = slowest.max(start.elapsed());
    }
    slowest
}

const THREE: &str = "eastus,eastus2,centralus";

/// Also kills `orrery up` mid-change, and checks that the next run resumes it.
#[test]
fn grows_to_five_and_shrinks_under_load() {
    let runtime = Runtime::new().unwrap();
    let cluster = Arc::new(Cluster::up(&["--regions", THREE]));
    let before = cluster.processes();
    let writer = Writer::start(&cluster, &runtime);

    let five = ["up", "--regions", "eastus,eastus2,centralus,westus2,northeurope"];
    let mut killed = command(cluster.dir.path(), &five).stderr(Stdio::null()).spawn().unwrap();
    until_blocking("the first new member", || {
        assert!(killed.try_wait().unwrap().is_none(), "orrery up exited early");
        cluster.path("data/westus2-0").metadata()
    });
    killed.kill().unwrap();
    killed.wait().unwrap();
    cluster.run(&["up"]);
    let names = ["centralus-0", "eastus-0", "eastus2-0", "northeurope-0", "westus2-0"];
    assert_eq!(cluster.names(), names);
    let report = cluster.run(&["verify"]);
    assert!(report.contains("All checks passed."), "{report}");
    let locations = &cluster.json("apimodel.json")["properties"]["databaseAccount"]["locations"];
    assert_eq!(locations[4]["locationName"], "northeurope");

    let pids = cluster.processes();
    cluster.run(&["up", "--regions", THREE]);
    assert_eq!(cluster.processes(), before, "remaining members were restarted");
    assert!(pids.iter().all(|(name, pid)| is_running(*pid) == before.contains_key(name)));
    assert!(!cluster.path("data/westus2-0").exists() && !cluster.path("etcdpeer3.crt").exists());
    let report = cluster.run(&["verify"]);
    assert!(report.contains("All checks passed."), "{report}");

    let (written, slowest) = writer.finish(&runtime);
    println!("{written} writes, the slowest in {slowest:?}");
    let count = runtime.block_on(async {
        let mut client = cluster.client(cluster.urls()[0].clone()).await.unwrap();
        let options = GetOptions::new().with_prefix().with_count_only();
        client.get("load/", Some(options)).await.unwrap().count()
    });
    assert_eq!(u64::try_from(count).unwrap(), written);
}

#[test]
fn rejected_change_has_no_effect() {
    let cluster = Cluster::up(&["--regions", THREE]);
    let before = (cluster.processes(), cluster.json("orrery.json"));
    let rejects = |arguments: &[&str], msg: &str| {
        let output = orrery(cluster.dir.path(), &[&["up"], arguments].concat());
        let err = text(&output.stderr);
        assert!(!output.status.success() && err.trim_end().contains(msg), "{output:?}");
        assert_eq!((cluster.processes(), cluster.json("orrery.json")), before);
        err.lines().count()
    };
    assert_eq!(rejects(&["--dns-prefix", "other"], "cannot rename cluster orrery to other"), 1);
    assert_eq!(rejects(&["--regions", "eastus,eastus2"], "only two regions"), 1);
    assert_eq!(rejects(&["--regions", "eastus,atlantis,centralus"], "unknown region"), 1);
}

/// The only remaining member is paused, so removing the other two would lose quorum.
#[test]
fn rejects_change_that_loses_quorum() {
    let cluster = Cluster::up(&["--regions", "eastus"]);
    let before = (cluster.processes(), cluster.json("orrery.json"));
    let signal = |signal| kill(Pid::from_raw(before.0["eastus-0"]), signal).unwrap();
    signal(Signal::SIGSTOP);
    let output = orrery(cluster.dir.path(), &["up", "--members-per-region", "1"]);
    signal(Signal::SIGCONT);
    assert!(text(&output.stderr).contains("not a quorum: cannot reach eastus-0"), "{output:?}");
    assert_eq!((cluster.processes(), cluster.json("orrery.json")), before);
}
