//! Tests `deploy/prometheus/` with a real Prometheus and 3 members. Every alert and dashboard
//! expression must evaluate and match series. No alert may fire on a healthy cluster, and the right
//! ones must fire on member failure, exhausted space and frequent leader changes.
//!
//! Run with `make prometheus-test`. Uses Debian's Prometheus, or the binary in `PROMETHEUS`.
//! `ORRERY_BIN` selects another server.

mod certificates;

use std::{
    collections::BTreeSet,
    env, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use etcd_client::{AlarmAction, AlarmType, Client, WatchOptions};
use members::{Cluster, Setup};
use nix::{
    fcntl::{FallocateFlags, fallocate},
    sys::statvfs::statvfs,
};
use orrery_testkit::{
    http,
    machine::skip,
    members,
    port::Port,
    wait::{expect, until},
};
use serde_json::Value;
use tokio::{sync::Mutex, time::sleep};

/// The scrape job name.
const JOB: &str = "orrery";

/// Time for which a healthy cluster must raise no alert. Many times the shortened `for` duration.
const QUIET: Duration = Duration::from_secs(15);

/// Time for which the firing alerts must be stable. Longer than a pending alert takes to fire.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Alerts that a busy test machine can trigger on its own.
const LOAD_ALERTS: [&str; 6] = [
    "etcdGRPCRequestsSlow",
    "etcdHighCommitDurations",
    "etcdHighFsyncDurations",
    "etcdMemberCommunicationSlow",
    "etcdMembersDown",
    "orrerySlowApply",
];

/// Runs one cluster at a time, because CPU contention triggers alerts.
static LOCK: Mutex<()> = Mutex::const_new(());

const QUOTA_BYTES: i64 = 16 << 20;

const GIBIBYTE: u64 = 1 << 30;

#[tokio::test]
async fn alerts_and_dashboard_work_on_real_members() {
    let Some(binary) = find_prometheus() else { return };
    let _lock = LOCK.lock().await;
    let mut setup = Setup::new(3);
    setup.flags.push("--metrics=extensive".to_owned());
    // Keep the leader despite CPU contention. Another test covers elections.
    setup.flags.push("--election-timeout=10000".to_owned());
    setup.flags.push("--clock-error-bound=1s".to_owned());
    let files = certificates::PeerFiles::new(&mut setup);
    let mut cluster = setup.start().await;
    let prometheus = Prometheus::start(&binary, &cluster).await;
    let mut client = cluster.client(0).await;
    client.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await.unwrap();
    prometheus.wait_firing(&["orreryAlarm"]).await;
    client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, None).await.unwrap();
    let load = traffic(&cluster).await;
    prometheus.wait_for("all members are scraped", "count(up == 1) == 3").await;
    // `rate` needs two scrapes after the traffic starts.
    prometheus.wait_for("calls are counted", "rate(etcd_mvcc_put_total[20s]) > 1").await;

    // A scrape that takes over a second marks its series stale until the next one.
    until("series for all rules and panels", async || {
        let mut errors = prometheus.rules_without_series().await;
        errors.extend(prometheus.panels_without_series().await);
        errors.is_empty().then_some(()).ok_or(errors.join("\n"))
    })
    .await;
    let start = Instant::now();
    while start.elapsed() < QUIET {
        assert_eq!(prometheus.real_alerts().await, BTreeSet::new(), "on a healthy cluster");
        sleep(Duration::from_secs(1)).await;
    }
    load.abort();

    let endpoints = cluster.endpoints().join(",");
    let set = ["read-mode", "set", "commit-wait", "--force", "--endpoints", &endpoints];
    assert!(Command::new(orrery_testkit::orrery()).args(set).output().unwrap().status.success());
    prometheus.wait_firing(&["orreryReadModeFallback"]).await;
    files.check_alerts(&prometheus).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.kill(&[follower]);
    prometheus.wait_firing(&["etcdMembersDown"]).await;
    let quiet = ["etcdInsufficientMembers", "etcdNoLeader"];
    let firing = prometheus.firing().await;
    assert!(quiet.iter().all(|name| !firing.contains(*name)), "{firing:?} with a majority");
    cluster.kill(&[(follower + 1) % 3]);
    prometheus.wait_firing(&["etcdMembersDown", "etcdInsufficientMembers", "etcdNoLeader"]).await;
    prometheus.wait_firing(&["orreryMemberDegraded"]).await;
}

#[tokio::test]
#[ignore = "long"]
async fn alerts_before_and_after_quota_is_exceeded() {
    let Some(binary) = find_prometheus() else { return };
    let _lock = LOCK.lock().await;
    let mut setup = Setup::new(3);
    setup.flags.push(format!("--quota-backend-bytes={QUOTA_BYTES}"));
    let cluster = setup.start().await;
    let prometheus = Prometheus::start(&binary, &cluster).await;
    prometheus.wait_only(&[]).await;

    let mut client = cluster.client(0).await;
    let mut written = 0;
    while client.status().await.unwrap().db_size() < QUOTA_BYTES * 97 / 100 {
        assert!(put(&mut client, written).await, "rejected after {written} values");
        written += 1;
    }
    let growing = ["etcdDatabaseQuotaLowSpace", "etcdExcessiveDatabaseGrowth"];
    prometheus.wait_only(&growing).await;
    while put(&mut client, written).await {
        written += 1;
    }
    prometheus.wait_only(&[growing[0], growing[1], "orreryAlarm"]).await;
}

/// Puts a 16 KiB value. Returns false if the space is exhausted.
async fn put(client: &mut Client, number: usize) -> bool {
    match client.put(format!("key{number}"), vec![b'x'; 16 << 10], None).await {
        Ok(_) => true,
        Err(error) => {
            assert!(error.to_string().contains("space exceeded"), "{error}");
            false
        }
    }
}

#[tokio::test]
#[ignore = "long"]
async fn alerts_on_full_disk() {
    let Some(binary) = find_prometheus() else { return };
    let _lock = LOCK.lock().await;
    // Simulate a small disk with a reserve that covers most of the free space.
    let disk = tempfile::Builder::new().prefix("orrery-prometheus-").tempdir().unwrap();
    let free = || statvfs(disk.path()).map(|s| s.blocks_available() * s.fragment_size()).unwrap();
    assert!(free() > 4 * GIBIBYTE, "only {} bytes are free here", free());
    let reserve = free() - 2 * GIBIBYTE;
    let mut setup = Setup::new(3);
    setup.flags.push(format!("--disk-reserve-bytes={reserve}"));
    let cluster = setup.start().await;
    let prometheus = Prometheus::start(&binary, &cluster).await;
    prometheus.wait_only(&[]).await;

    let file = fs::File::create(disk.path().join("file")).unwrap();
    // Other processes may have freed space in the meantime.
    let length = i64::try_from(free().saturating_sub(reserve) + GIBIBYTE).unwrap();
    fallocate(&file, FallocateFlags::empty(), 0, length).unwrap();
    prometheus.wait_only(&["orreryAlarm"]).await;
    drop(cluster);
}

#[tokio::test]
#[ignore = "long"]
async fn alerts_on_unavailable_backup_store() {
    let Some(binary) = find_prometheus() else { return };
    let _lock = LOCK.lock().await;
    let dir = tempfile::tempdir().unwrap();
    let (key, target) = (dir.path().join("key"), dir.path().join("backup"));
    fs::write(&key, "0123456789abcdef".repeat(4)).unwrap();
    let mut setup = Setup::new(3);
    setup.flags.push(format!("--backup-to=file://{}", target.display()));
    setup.flags.push(format!("--backup-key-file={}", key.display()));
    let cluster = setup.start().await;
    let prometheus = Prometheus::start(&binary, &cluster).await;
    prometheus.wait_only(&[]).await;

    fs::rename(&target, dir.path().join("away")).unwrap();
    fs::write(&target, "no directory").unwrap();
    assert!(put(&mut cluster.client(0).await, 0).await);
    prometheus.wait_only(&["orreryBackupBehind"]).await;
}

#[tokio::test]
#[ignore = "long"]
async fn alerts_on_frequent_leader_changes() {
    let Some(binary) = find_prometheus() else { return };
    let _lock = LOCK.lock().await;
    let cluster = Setup::new(3).start().await;
    let prometheus = Prometheus::start(&binary, &cluster).await;
    prometheus.wait_only(&[]).await;

    let mut client = cluster.client(0).await;
    let load = tokio::spawn(async move {
        for number in 0..u64::MAX {
            // Writes may fail briefly during a leader change.
            let _ = client.put("key", number.to_string(), None).await;
            sleep(Duration::from_millis(20)).await;
        }
    });
    for changes in 1..=6 {
        let leader = cluster.leader().await;
        let status = cluster.client((leader + 1) % 3).await.status().await.unwrap();
        let next = status.header().unwrap().member_id();
        cluster.client(leader).await.move_leader(next).await.unwrap();
        let seen = format!("min(etcd_server_leader_changes_seen_total) > {changes}");
        prometheus.wait_for("the change is scraped", &seen).await;
    }
    prometheus.wait_only(&["etcdHighNumberOfLeaderChanges"]).await;
    load.abort();
}

/// Returns `$PROMETHEUS` or the binary on `PATH`. Prints a skip notice if there is neither.
fn find_prometheus() -> Option<PathBuf> {
    let from_env = env::var_os("PROMETHEUS").filter(|path| !path.is_empty()).map(PathBuf::from);
    let installed = || {
        let dirs = env::split_paths(&env::var_os("PATH")?).collect::<Vec<_>>();
        dirs.into_iter().map(|dir| dir.join("prometheus")).find(|p| p.is_file())
    };
    let path = from_env.or_else(installed);
    if path.is_none() {
        skip("Prometheus: not found (apt-get install prometheus, or set PROMETHEUS)");
    }
    path
}

/// Spawns a light workload of puts, reads, watches, keep-alives and compactions.
async fn traffic(cluster: &Cluster) -> tokio::task::JoinHandle<()> {
    let mut client = cluster.client(0).await;
    let lease = client.lease_grant(60, None).await.unwrap().id();
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await.unwrap();
    let watch = Some(WatchOptions::new().with_prefix());
    let mut events = client.watch("key", watch).await.unwrap();
    let mut other = cluster.client(1).await;
    tokio::spawn(async move {
        for number in 0..u64::MAX {
            let key = format!("key{}", number % 10);
            let put = client.put(key.clone(), number.to_string(), None).await.unwrap();
            other.get(key, None).await.unwrap();
            events.message().await.unwrap().unwrap();
            if number % 10 == 9 {
                keeper.keep_alive().await.unwrap();
                renewals.message().await.unwrap().unwrap();
                let revision = put.header().unwrap().revision();
                client.compact(revision - 1, None).await.unwrap();
            }
            sleep(Duration::from_millis(100)).await;
        }
    })
}

/// A Prometheus process that scrapes the members every second. Killed on drop.
struct Prometheus {
    address: SocketAddr,
    process: Child,
    _port: Port,
    _dir: tempfile::TempDir,
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill(); // it may have exited already
        let _ = self.process.wait();
    }
}

fn read_asset(name: &str) -> String {
    let path = Path::new("deploy/prometheus").join(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Speeds up alert rules: `for` becomes 2 s, and 1 min subquery steps become 1 s.
fn speed_up(alerts: &str) -> String {
    let wait = |line: &str| match line.split_once("for: ") {
        Some((indent, time)) if indent.trim().is_empty() && time.ends_with('m') => {
            format!("{indent}for: 2s\n")
        }
        _ => format!("{line}\n"),
    };
    alerts.lines().map(wait).collect::<String>().replace("m:1m]", "m:1s]")
}

impl Prometheus {
    async fn start(binary: &Path, cluster: &Cluster) -> Prometheus {
        let dir = tempfile::Builder::new().prefix("orrery-prometheus-").tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        fs::write(file("alerts.yml"), speed_up(&read_asset("alerts.yml"))).unwrap();
        let targets = cluster.indices().into_iter().map(|i| cluster.client_address(i));
        let targets: Vec<String> = targets.map(|address| format!("{address:?}")).collect();
        let config = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\n\
             rule_files: [alerts.yml]\n\
             scrape_configs:\n\
             - job_name: {JOB}\n  static_configs:\n  - targets: [\"{}\"]\n",
            targets.join("\", \"")
        );
        fs::write(file("prometheus.yml"), config).unwrap();
        let port = Port::reserve("http");
        let address = port.address;
        let log_path = file("log");
        let log = fs::File::create(&log_path).unwrap();
        let process = Command::new(binary)
            .arg(format!("--config.file={}", file("prometheus.yml").display()))
            .arg(format!("--storage.tsdb.path={}", file("data").display()))
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut prometheus = Prometheus { address, process, _port: port, _dir: dir };
        prometheus.wait_ready(&log_path).await;
        prometheus
    }

    async fn wait_ready(&mut self, log: &Path) {
        until("Prometheus to be ready", async || {
            let output = fs::read_to_string(log).unwrap();
            assert!(self.process.try_wait().unwrap().is_none(), "Prometheus exited: {output}");
            let response = http::try_get(self.address, "/-/ready").await;
            expect(response.is_ok_and(|response| response.status == 200), output)
        })
        .await;
    }

    /// Runs an instant query. Returns the series or Prometheus's error.
    async fn query(&self, expression: &str) -> Result<Vec<Value>, String> {
        let form = ("Content-Type".to_owned(), "application/x-www-form-urlencoded".to_owned());
        let request = http::Request {
            method: "POST",
            path: "/api/v1/query",
            headers: vec![form],
            body: &format!("query={}", url_encode(expression)),
            lines: usize::MAX,
        };
        let resp = http::send(self.address, &request).await;
        let resp: Value = serde_json::from_str(&resp.body).unwrap();
        if resp["status"] != "success" {
            return Err(resp["error"].to_string());
        }
        Ok(resp["data"]["result"].as_array().unwrap().clone())
    }

    async fn get(&self, path: &str) -> Value {
        let resp = http::get(self.address, path).await;
        assert_eq!(resp.status, 200, "{path}: {}", resp.body);
        serde_json::from_str::<Value>(&resp.body).unwrap()["data"].take()
    }

    async fn wait_for(&self, label: &str, expression: &str) {
        until(label, async || {
            expect(!self.query(expression).await.unwrap().is_empty(), "no series")
        })
        .await;
    }

    /// Returns the names of the firing alerts.
    async fn firing(&self) -> BTreeSet<String> {
        let alerts = self.get("/api/v1/alerts").await;
        let alerts = alerts["alerts"].as_array().unwrap().iter();
        let firing = alerts.filter(|alert| alert["state"] == "firing");
        firing.map(|alert| alert["labels"]["alertname"].as_str().unwrap().to_owned()).collect()
    }

    /// Like `firing`, but ignores `LOAD_ALERTS`.
    async fn real_alerts(&self) -> BTreeSet<String> {
        let mut firing = self.firing().await;
        firing.retain(|name| !LOAD_ALERTS.contains(&name.as_str()));
        firing
    }

    async fn wait_firing(&self, names: &[&str]) {
        until(&format!("{names:?} to fire"), async || {
            let firing = self.firing().await;
            expect(names.iter().all(|name| firing.contains(*name)), format!("{firing:?}"))
        })
        .await;
    }

    /// Waits until exactly these alerts have fired for `SETTLE_TIME`. Fails if any other fires.
    async fn wait_only(&self, names: &[&str]) {
        self.wait_for("all members are scraped", "count(up == 1) == 3").await;
        let expected: BTreeSet<String> = names.iter().map(|&name| name.to_owned()).collect();
        let mut since = None;
        until(&format!("only {expected:?} to fire"), async || {
            let firing = self.real_alerts().await;
            assert!(firing.is_subset(&expected), "expected {expected:?}, firing {firing:?}");
            since = (firing == expected).then(|| since.unwrap_or_else(Instant::now));
            expect(since.is_some_and(|since| since.elapsed() >= SETTLE_TIME), format!("{firing:?}"))
        })
        .await;
    }

    /// Reports rules that fail to evaluate, or can never fire because they match no series.
    async fn rules_without_series(&self) -> Vec<String> {
        let resp = self.get("/api/v1/rules").await;
        let groups = resp["groups"].as_array().unwrap().iter();
        let rules = groups.flat_map(|group| group["rules"].as_array().unwrap().clone());
        let rules: Vec<Value> = rules.collect();
        let alerts = read_asset("alerts.yml").matches("- alert:").count();
        assert_eq!(rules.len(), alerts, "not all rules were loaded");
        let mut errors = Vec::new();
        for rule in rules {
            let name = rule["name"].as_str().unwrap();
            if rule["health"] != "ok" {
                errors.push(format!("{name}: {} {}", rule["health"], rule["lastError"]));
            }
            let expr = with_bool(rule["query"].as_str().unwrap());
            errors.extend(self.without_series(name, &expr).await);
        }
        errors
    }

    async fn panels_without_series(&self) -> Vec<String> {
        let dashboard: Value = serde_json::from_str(&read_asset("dashboard.json")).unwrap();
        let mut errors = Vec::new();
        for variable in dashboard["templating"]["list"].as_array().unwrap() {
            let query = variable["query"].as_str().unwrap();
            if let Some(values) = query.strip_prefix("label_values(") {
                let (metric, label) = values.trim_end_matches(')').split_once(", ").unwrap();
                let expr = format!("count by ({label}) ({metric}{{{label}=\"{JOB}\"}})");
                errors.extend(self.without_series(query, &expr).await);
            }
        }
        let mut expressions = 0;
        for panel in dashboard["panels"].as_array().unwrap() {
            let title = panel["title"].as_str().unwrap();
            for target in panel["targets"].as_array().unwrap_or(&Vec::new()) {
                let expression = target["expr"].as_str().unwrap();
                let expr = expression.replace("$cluster", JOB).replace("$__rate_interval", "20s");
                errors.extend(self.without_series(title, &expr).await);
                expressions += 1;
            }
        }
        assert!(expressions > 50, "only {expressions} expressions in the dashboard");
        errors
    }

    async fn without_series(&self, name: &str, expression: &str) -> Option<String> {
        match self.query(expression).await {
            Ok(series) if series.is_empty() => Some(format!("{name}: no series: {expression}")),
            Ok(_) => None,
            Err(error) => Some(format!("{name}: {error}: {expression}")),
        }
    }
}

/// Adds `bool` to each comparison, so that the expression returns all series rather than only those
/// past the threshold.
fn with_bool(expression: &str) -> String {
    let words: Vec<&str> = expression.split_whitespace().collect();
    let mut out = Vec::new();
    for (i, word) in words.iter().enumerate() {
        out.push((*word).to_owned());
        let compares = ["<", ">", "==", ">="].contains(word);
        if compares && words.get(i + 1) != Some(&"bool") {
            out.push("bool".to_owned());
        }
    }
    out.join(" ")
}

/// Percent-encodes a form value.
fn url_encode(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => char::from(byte).to_string(),
            byte => format!("%{byte:02X}"),
        })
        .collect()
}

#[test]
fn rewrites_alert_expressions() {
    for (alert, expected) in [
        ("a > 0", "a > bool 0"),
        ("sum(up == bool 0) < (b + 1) / 2", "sum(up == bool 0) < bool (b + 1) / 2"),
        ("a{x=\">\"}\n  >= 4", "a{x=\">\"} >= bool 4"),
    ] {
        assert_eq!(with_bool(alert), expected);
    }
    assert_eq!(speed_up("  for: 5m\n  x: for: 5m"), "  for: 2s\n  x: for: 5m\n");
    assert_eq!(speed_up("(a)[15m:1m]"), "(a)[15m:1s]\n");
}
