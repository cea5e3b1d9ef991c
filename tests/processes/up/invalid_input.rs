//! Tests that invalid input gives a one-line error and exit status 1, and starts nothing.

use std::{net::TcpListener, path::Path};

use tempfile::TempDir;

use super::{Cluster, is_running, model, orrery, text};

/// Asserts that the command fails with one line containing `msg`, and creates no files.
#[track_caller]
fn rejects(dir: &Path, arguments: &[&str], msg: &str) {
    let before = std::fs::read_dir(dir).unwrap().count();
    let output = orrery(dir, arguments);
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {stderr}");
    let lines: Vec<&str> = stderr.lines().filter(|line| !line.starts_with("WARN[")).collect();
    let [line] = lines.as_slice() else { panic!("{arguments:?}: {stderr}") };
    assert!(line.starts_with("Error: ") && line.contains(msg), "{arguments:?}: {line}");
    assert!(output.stdout.is_empty(), "{arguments:?}");
    assert_eq!(std::fs::read_dir(dir).unwrap().count(), before, "{arguments:?} created files");
}

#[test]
fn rejects_invalid_regions_and_flags() {
    let dir = TempDir::new().unwrap();
    let rejects = |arguments: &str, msg: &str| {
        let arguments: Vec<&str> = arguments.split_whitespace().collect();
        rejects(dir.path(), &arguments, msg);
    };
    rejects("up --regions eastus,westeurope", "start a voter or a witness in a third region");
    rejects(
        "up --regions eastus,atlantis,japaneast",
        "unknown region \"atlantis\": use one of centralus,",
    );
    rejects("up --regions eastus,westus2,southeastasia", "round-trip time between westus2 and");
    rejects("up --regions eastus,japaneast,eastus", "region eastus is listed twice");
    rejects("up --members-per-region 0", "0 is not in 1..");
    rejects("up --port 99999", "99999 is not in 0..");
    rejects("up --no-such-flag", "up: unknown flag: --no-such-flag");
    rejects("up --api-model no.json", "up: no.json: No such file");
    rejects(&format!("up --api-model {}", model("broken")), "line 1, column 14: not valid JSON");
    rejects("verify", "no cluster found; run orrery up first");
    rejects("down", "no cluster found; run orrery up first");
    rejects("wan --topology no.json", "wan: no.json: No such file");
}

#[test]
fn rejects_invalid_accounts() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("model.json");
    let rejects = |locations: &[(&str, i64)], msg: &str| {
        let list = locations.iter().map(|(name, priority)| {
            format!(r#"{{"locationName": "{name}", "failoverPriority": {priority}}}"#)
        });
        let list = list.collect::<Vec<_>>().join(", ");
        let text = format!(
            r#"{{"apiVersion": "vlabs", "properties": {{
                "masterProfile": {{"count": 1, "dnsPrefix": "p", "cosmosEtcd": true}},
                "databaseAccount": {{"locations": [{list}]}}}}}}"#
        );
        std::fs::write(&file, text).unwrap();
        rejects(dir.path(), &["up", "--api-model", "model.json"], msg);
    };
    rejects(
        &[("East US", 0), ("West Europe", 1), ("Japan East", 1)],
        "model.json: failover priority 1 is given to both westeurope and japaneast",
    );
    rejects(
        &[("East US", 0), ("West Europe", 1), ("Japan East", 3)],
        "model.json: no region has failover priority 2",
    );
    rejects(&[("East US", 0), ("West Europe", 1)], "start a voter or a witness in a third region");
    rejects(&[("East US", 0), ("Atlantis", 1), ("Japan East", 2)], "unknown region \"atlantis\"");
    rejects(&[("East US", -1)], "locations[0].failoverPriority: expected a whole number, found -1");
}

#[test]
fn reports_port_in_use_with_purpose() {
    let dir = TempDir::new().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let msg = format!("{port} for clients of eastus-0: already in use by another process");
    rejects(dir.path(), &["up", "--port", &port], &msg);
}

#[test]
fn leaves_foreign_directory_untouched() {
    let dir = TempDir::new().unwrap();
    std::fs::create_dir(dir.path().join("_output")).unwrap();
    std::fs::write(dir.path().join("_output/thesis.tex"), "chapter 1").unwrap();
    for command in ["up", "down", "verify"] {
        rejects(dir.path(), &[command], "was not created by orrery up");
    }
    assert!(dir.path().join("_output/thesis.tex").exists());
}

/// Modifies the files and ports of a stopped cluster.
#[test]
fn rejects_restart_with_bad_files_or_busy_ports() {
    let cluster = Cluster::up(&["--regions", "eastus", "--members-per-region", "1"]);
    cluster.run(&["down", "--keep-data"]);
    let before = cluster.processes();
    let rejects = |msg: &str| {
        rejects(cluster.dir.path(), &["up"], msg);
        assert_eq!(cluster.processes(), before);
        assert!(before.values().all(|pid| !is_running(*pid)));
    };
    let key = std::fs::read(cluster.path("etcdclient.key")).unwrap();
    std::fs::copy(cluster.path("client.key"), cluster.path("etcdclient.key")).unwrap();
    rejects("etcdclient.key is not the key of");
    self::rejects(cluster.dir.path(), &["verify"], "etcdclient.key is not the key of");
    std::fs::remove_file(cluster.path("etcdclient.key")).unwrap();
    rejects("etcdclient.crt exists but");
    std::fs::write(cluster.path("etcdclient.key"), key).unwrap();

    let endpoints = cluster.json("endpoints.json");
    let client = endpoints["members"][0]["client"].as_str().unwrap();
    let taken = TcpListener::bind(client.strip_prefix("https://").unwrap()).unwrap();
    rejects("for clients of eastus-0: already in use by another process");
    drop(taken);
    let proxy = endpoints["regions"][0]["proxy"].as_str().unwrap();
    let taken = TcpListener::bind(proxy.strip_prefix("http://").unwrap()).unwrap();
    rejects("for the proxy of eastus: already in use by another process");
    drop(taken);

    let state = std::fs::read_to_string(cluster.path("orrery.json")).unwrap();
    std::fs::write(cluster.path("orrery.json"), state.replace("\"format\": 1", "\"format\": 9"))
        .unwrap();
    rejects("unsupported format 9");
    std::fs::write(cluster.path("orrery.json"), state).unwrap();
    cluster.run(&["up"]);
}
