//! End-to-end tests of `orrery up`, `verify`, `down` and the WAN emulator.

mod etcd;
mod gray_faults;
mod invalid_input;
mod kubernetes;
mod measure;
mod policy;
mod recovery;
mod resize;
mod roles;
mod status;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf, absolute},
    process::{Command, Output, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use orrery_testkit::wait::{expect, until_blocking};
use serde_json::Value;
use tempfile::TempDir;

fn command(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(orrery_testkit::orrery());
    // The user's environment must not leak into the members.
    command.env("ETCD_NAME", "somebody").env("HTTPS_PROXY", "http://127.0.0.1:1");
    command.current_dir(dir).stdin(Stdio::null()).args(arguments);
    command
}

fn orrery(dir: &Path, arguments: &[&str]) -> Output {
    command(dir, arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Returns the absolute path of an API model fixture, since commands run in another directory.
fn model(name: &str) -> String {
    let path = absolute(format!("tests/fixtures/api-model/{name}.json")).unwrap();
    path.into_os_string().into_string().unwrap()
}

/// A temporary directory with a cluster in `_output`. Runs `orrery down` on drop.
struct Cluster {
    dir: TempDir,
}

impl Cluster {
    fn up(arguments: &[&str]) -> Cluster {
        let cluster = Cluster { dir: TempDir::new().unwrap() };
        cluster.run(&[&["up", "--port", "0"], arguments].concat());
        cluster
    }

    /// Runs a command that must succeed, and returns its stdout.
    #[track_caller]
    fn run(&self, arguments: &[&str]) -> String {
        let output = orrery(self.dir.path(), arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        text(&output.stdout)
    }

    #[track_caller]
    fn assert_healthy(&self) {
        let report = self.run(&["verify"]);
        assert!(report.contains("All checks passed."), "{report}");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("_output").join(name)
    }

    fn json(&self, name: &str) -> Value {
        serde_json::from_slice(&std::fs::read(self.path(name)).unwrap()).unwrap()
    }

    /// Returns the PID of each process, by name.
    fn processes(&self) -> BTreeMap<String, i32> {
        let entries =
            std::fs::read_dir(self.path("run")).unwrap().map(|entry| entry.unwrap().path());
        let process = |path: PathBuf| {
            let value: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
            let name = path.file_stem().unwrap().to_string_lossy().into_owned();
            (name, value["pid"].as_i64().unwrap() as i32)
        };
        entries.map(process).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.path("orrery.json").exists() {
            orrery(self.dir.path(), &["down"]);
        }
    }
}

fn is_running(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

/// Waits until a process that is not a child of the test has exited.
fn wait_exit(pid: i32) {
    until_blocking(&format!("process {pid} to exit"), || expect(!is_running(pid), "it is running"));
}

const REGIONS: [&str; 3] = ["eastus", "eastus2", "centralus"];

#[test]
fn up_verify_restart_and_down() {
    let cluster = Cluster::up(&["--regions", "eastus,eastus2,centralus"]);
    let mut expected = vec![
        "apimodel.json".to_owned(),
        "data".to_owned(),
        "endpoints.json".to_owned(),
        "env".to_owned(),
        "log".to_owned(),
        "orrery.json".to_owned(),
        "orrery.lock".to_owned(),
        "run".to_owned(),
        "topology.json".to_owned(),
        "wan.sock".to_owned(),
    ];
    let pairs = ["ca", "apiserver", "client", "kubectlClient", "etcdserver", "etcdclient"];
    let peers = ["etcdpeer0", "etcdpeer1", "etcdpeer2"];
    for name in pairs.iter().chain(&peers) {
        expected.extend([format!("{name}.crt"), format!("{name}.key")]);
    }
    expected.extend(["client-ca.crt", "peer-ca.crt", "peer-ca.key"].map(str::to_owned));
    expected.sort();
    let entries = std::fs::read_dir(cluster.path("")).unwrap();
    let mut actual: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    actual.sort();
    assert_eq!(actual, expected);
    let before = cluster.processes();
    let names: Vec<&str> = before.keys().map(String::as_str).collect();
    assert_eq!(names, ["centralus-0", "eastus-0", "eastus2-0", "wan"]);

    let report: Value = serde_json::from_str(&cluster.run(&["verify", "-w", "json"])).unwrap();
    assert_eq!(report["isHealthy"], true);
    assert!(REGIONS.contains(&report["leaderRegion"].as_str().unwrap()), "{report}");
    let outcomes = report["checks"].as_array().unwrap().iter().map(|check| {
        format!("{} {}", check["check"].as_str().unwrap(), check["outcome"].as_str().unwrap())
    });
    let writes = REGIONS.map(|_| "write and read ok".to_owned());
    let rest = ["lock ok", "lease ok", "watch ok", "kubectl get nodes skipped"];
    let expected = std::iter::once("keys without values ok".to_owned());
    let expected = expected.chain(writes).chain(rest.map(str::to_owned));
    assert!(outcomes.eq(expected), "{report}");

    // A repeated `up` restarts only the stopped processes.
    cluster.run(&["up"]);
    assert_eq!(cluster.processes(), before);
    let killed = ["eastus2-0", "wan"];
    for name in killed {
        kill(Pid::from_raw(before[name]), Signal::SIGKILL).unwrap();
        wait_exit(before[name]);
    }
    cluster.run(&["up", "--regions", "eastus,eastus2,centralus"]);
    for (name, pid) in cluster.processes() {
        assert_eq!(pid != before[&name], killed.contains(&name.as_str()), "{name}");
    }

    let pids = cluster.processes();
    cluster.run(&["down", "--keep-data"]);
    assert!(pids.values().all(|pid| !is_running(*pid)));
    cluster.run(&["up"]);
    cluster.assert_healthy();

    let pids = cluster.processes();
    std::fs::write(cluster.path("mine"), "a person's").unwrap();
    let out = cluster.run(&["down"]);
    assert!(out.contains("stopped 4 processes") && out.contains("mine"), "{out}");
    assert!(pids.values().all(|pid| !is_running(*pid)));
    assert_eq!(std::fs::read_dir(cluster.path("")).unwrap().count(), 1);
}

#[test]
fn encrypt_converts_a_stopped_cluster_and_stays_on() {
    let cluster = Cluster::up(&["--regions=eastus", "--members-per-region=1"]);
    let refusal = |arguments: &[&str]| text(&orrery(cluster.dir.path(), arguments).stderr);
    assert!(refusal(&["up", "--encrypt"]).contains("down --keep-data first"));
    for arguments in [&["up", "--encrypt"][..], &["up"]] {
        cluster.run(&["down", "--keep-data"]);
        cluster.run(arguments);
        let url = cluster.json("endpoints.json")["members"][0]["client"].clone();
        let tls = [
            "--cacert=_output/ca.crt",
            "--cert=_output/etcdclient.crt",
            "--key=_output/etcdclient.key",
        ];
        let command = ["encryption", "status", "--wait", "--endpoints", url.as_str().unwrap()];
        let status = cluster.run(&[&command[..], &tls].concat());
        assert!(status.contains(" encrypted "), "{status}");
    }
    cluster.run(&["down", "--keep-data"]);
    let (key, moved) = (cluster.path("encryption.key"), cluster.dir.path().join("moved"));
    std::fs::rename(&key, &moved).unwrap();
    assert!(refusal(&["up"]).contains("encryption.key is missing"));
    std::fs::rename(&moved, &key).unwrap();
    cluster.run(&["down"]);
    assert!(!cluster.path("").exists());
}

#[test]
fn backup_stays_on_and_can_be_restored() {
    let cluster = Cluster::up(&["--regions=eastus", "--members-per-region=1", "--backup"]);
    cluster.run(&["down", "--keep-data"]);
    cluster.run(&["up"]);
    assert!(!cluster.run(&["status"]).contains("No backup"));
    cluster.run(&["down", "--keep-data"]);
    let backup = format!("--backup=file://{}", cluster.path("backup").display());
    let key_file = "--backup-key-file=_output/backup.key";
    cluster.run(&["backup", "restore", "--data-dir=restored", &backup, key_file]);

    let (key, moved) = (cluster.path("backup.key"), cluster.dir.path().join("moved"));
    std::fs::rename(&key, &moved).unwrap();
    assert!(text(&orrery(cluster.dir.path(), &["up"]).stderr).contains("backup.key is missing"));
    std::fs::rename(&moved, &key).unwrap();
    cluster.run(&["down"]);
    assert!(!cluster.path("").exists());
}

#[test]
fn applies_rate_limits_from_file_and_flag() {
    let cluster = Cluster { dir: TempDir::new().unwrap() };
    let model = r#"{"apiVersion": "vlabs", "properties": {"masterProfile": {"cosmosEtcd": true},
        "databaseAccount": {"locations": [{"locationName": "eastus", "failoverPriority": 0}],
        "throughput": {"containers": [{"name": "shop", "users": ["a"], "throughput": 400}]}}}}"#;
    std::fs::write(cluster.dir.path().join("model.json"), model).unwrap();
    let output = orrery(cluster.dir.path(), &["up", "--throughput", "450"]);
    assert!(text(&output.stderr).contains("in steps of 100") && !cluster.path("").exists());
    cluster.run(&["up", "--port=0", "--members-per-region=1", "-m=model.json", "--throughput=500"]);
    let json = cluster.run(&["rate-limit", "show", "--output=json"]);
    let containers = &serde_json::from_str::<Value>(&json).unwrap()["budgets"]["containers"];
    assert_eq!([&containers[0]["throughput"], &containers[1]["throughput"]], [400, 500]);
    let saved = &cluster.json("apimodel.json")["properties"]["databaseAccount"]["throughput"];
    assert_eq!(saved["containers"][0]["name"], "shop");
}

/// Runs the commands from the aks-engine articles, with dummy Azure credentials.
#[test]
fn aks_engine_commands_work() {
    let model = model("article");
    let dir = TempDir::new().unwrap();
    let cluster = Cluster { dir };
    let line = "up --port 0 --subscription-id 1234 --client-id a --client-secret b --dns-prefix \
                aks-sg-test --location centralus --resource-group group --force-overwrite";
    let line: Vec<&str> = line.split_whitespace().chain(["--api-model", &model]).collect();
    let output = orrery(cluster.dir.path(), &line);
    assert!(output.status.success(), "{output:?}");
    let out = text(&output.stderr);
    let mut warnings: Vec<&str> = out.lines().filter(|line| line.starts_with("WARN[")).collect();
    warnings.iter_mut().for_each(|line| *line = line.split_once("] ").unwrap().1);
    let expected = [
        "apimodel: agentPoolProfiles is ignored without --kubernetes",
        "apimodel: linuxProfile is ignored",
        "apimodel: orchestratorProfile.kubernetesConfig is ignored",
        "apimodel: masterProfile.vmSize is ignored",
        "--subscription-id is ignored",
        "--client-id is ignored",
        "--client-secret is ignored",
        "--resource-group is ignored",
        "apimodel: missing masterProfile.dnsPrefix will use \"aks-sg-test\"",
    ];
    assert_eq!(warnings, expected);
    assert!(out.contains("] Starting deployment (aks-sg-test-"), "{out}");
    assert!(out.contains("] The leader is in centralus"), "{out}");
    assert!(out.trim_end().ends_with("). Succeeded"), "{out}");

    let saved = cluster.json("apimodel.json");
    let properties = &saved["properties"];
    assert_eq!(properties["masterProfile"]["dnsPrefix"], "aks-sg-test");
    assert_eq!(properties["masterProfile"]["vmSize"], "Standard_D2_v3");
    let locations = &properties["databaseAccount"]["locations"];
    assert_eq!(locations[0]["locationName"], "centralus");
    assert_eq!(locations[2]["failoverPriority"], 2);

    // The keys-only command that Cosmos DB rejected.
    let Some(etcdctl) = etcd::find_binary("etcdctl") else { return };
    let endpoints = cluster.json("endpoints.json");
    let url = endpoints["members"][0]["client"].as_str().unwrap();
    let shell = |rest: &str| {
        let line = format!(
            ". _output/env && ETCDCTL_API=3 {} --cert=_output/etcdclient.crt \
             --key=_output/etcdclient.key --endpoints={url} {rest}",
            etcdctl.display()
        );
        let mut command = Command::new("sh");
        let output = command.current_dir(cluster.dir.path()).args(["-c", &line]).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output.stdout)
    };
    shell("put /registry/namespaces/default value");
    assert_eq!(shell("get /registry --prefix --keys-only").trim(), "/registry/namespaces/default");
}
