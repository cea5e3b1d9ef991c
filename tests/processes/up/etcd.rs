//! Runs etcd on the emulated WAN.

use std::{
    fs::File,
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use orrery_testkit::{machine::skip, wait::until_blocking};
use serde_json::json;
use tempfile::TempDir;

const REGIONS: [&str; 3] = ["eastus", "westeurope", "japaneast"];
const ROUND_TRIPS: [[u64; 3]; 3] = [[1, 84, 158], [84, 1, 226], [158, 226, 1]];

/// Returns the binary `name` from the directory of `$ETCD` or of the cached etcd.
pub(crate) fn find_binary(name: &str) -> Option<PathBuf> {
    let etcd = orrery_testkit::peers::etcd();
    let binary = etcd.map(|etcd| etcd.with_file_name(name)).filter(|path| path.is_file());
    if binary.is_none() {
        skip(&format!("{name} on the emulated WAN: no etcd"));
    }
    binary
}

/// Child processes that are killed on drop.
struct Children(Vec<Child>);

impl Drop for Children {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns consecutive free ports. They are below the ephemeral range because they are bound only
/// later.
fn ports<const COUNT: usize>() -> [u16; COUNT] {
    loop {
        let first = rand::random_range(1000..3200) * 10;
        let ports = std::array::from_fn(|n| first + n as u16);
        if ports.iter().all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()) {
            return ports;
        }
    }
}

fn spawn(command: &mut Command, log: &Path) -> Child {
    let log = File::create(log).unwrap();
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
}

/// Generates certificates in `dir`, and starts a WAN emulator with one member per region.
fn start_wan(dir: &Path, proxies: &[u16; 3], relay: u16, client: u16) -> Child {
    let hosts = REGIONS.map(|region| format!("*.{region}.demo.test")).join(",");
    let orrery = || {
        let mut command = Command::new(orrery_testkit::orrery());
        command.current_dir(dir);
        command
    };
    let hosts = format!("localhost,127.0.0.1,{hosts}");
    assert!(
        orrery().args(["certs", "--out", "certs", "--host", &hosts]).status().unwrap().success()
    );
    let regions = REGIONS.iter().zip(proxies);
    let topology = json!({
        "cluster": "demo",
        "control": "wan.sock",
        "regions": regions.map(|(name, port)| json!({
            "name": name, "proxy": format!("127.0.0.1:{port}"),
        })).collect::<Vec<_>>(),
        "members": REGIONS.map(|region| json!({
            "name": format!("{region}-0"), "region": region, "zone": "1", "host": "127.0.0.1",
        })),
        "relays": [{
            "region": "westeurope", "member": "eastus-0",
            "listen": format!("127.0.0.1:{relay}"), "port": client,
        }],
        "matrix": {"names": REGIONS, "milliseconds": ROUND_TRIPS},
    });
    std::fs::write(dir.join("topology.json"), topology.to_string()).unwrap();
    spawn(orrery().args(["wan", "--topology", "topology.json"]), &dir.join("wan.log"))
}

#[test]
fn etcd_forms_cluster_over_emulated_wan() {
    let (Some(etcd), Some(etcdctl)) = (find_binary("etcd"), find_binary("etcdctl")) else { return };
    let dir = TempDir::new().unwrap();
    let [a, b, c, d, e, f, g, h, i, relay] = ports();
    let (clients, peers, proxies) = ([a, b, c], [d, e, f], [g, h, i]);
    let mut children = Children(vec![start_wan(dir.path(), &proxies, relay, clients[0])]);
    let url = |n: usize| {
        let region = REGIONS[n];
        format!("https://{region}-0.{region}.demo.test:{}", peers[n])
    };
    let initial: Vec<String> = (0..3).map(|n| format!("{}-0={}", REGIONS[n], url(n))).collect();
    for n in 0..3 {
        let name = format!("{}-0", REGIONS[n]);
        let client = format!("https://127.0.0.1:{}", clients[n]);
        let flags = [
            format!("--name={name}"),
            format!("--data-dir={name}"),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls=https://127.0.0.1:{}", peers[n]),
            format!("--initial-advertise-peer-urls={}", url(n)),
            format!("--initial-cluster={}", initial.join(",")),
            "--heartbeat-interval=230".to_owned(),
            "--election-timeout=2300".to_owned(),
            "--cert-file=certs/server.crt".to_owned(),
            "--key-file=certs/server.key".to_owned(),
            "--trusted-ca-file=certs/ca.crt".to_owned(),
            "--client-cert-auth".to_owned(),
            "--peer-cert-file=certs/peer.crt".to_owned(),
            "--peer-key-file=certs/peer.key".to_owned(),
            "--peer-trusted-ca-file=certs/ca.crt".to_owned(),
            "--peer-client-cert-auth".to_owned(),
        ];
        let mut command = Command::new(&etcd);
        command.current_dir(dir.path()).args(flags);
        command.env("HTTPS_PROXY", format!("http://{name}@127.0.0.1:{}", proxies[n]));
        children.0.push(spawn(&mut command, &dir.path().join(format!("{name}.log"))));
    }
    let put = |port: u16| {
        let mut command = Command::new(&etcdctl);
        command.current_dir(dir.path()).args([
            &format!("--endpoints=https://127.0.0.1:{port}"),
            "--cacert=certs/ca.crt",
            "--cert=certs/etcdclient.crt",
            "--key=certs/etcdclient.key",
            "put",
            "k",
            "v",
        ]);
        let start = Instant::now();
        let output = command.output().unwrap();
        output.status.success().then(|| start.elapsed())
    };
    let log = || std::fs::read_to_string(dir.path().join("eastus-0.log")).unwrap();
    for port in clients {
        until_blocking(&format!("a write through {port}"), || put(port).ok_or_else(log));
    }
    // In any region, the leader's nearest follower is at least an 84 ms round trip away.
    for port in clients {
        assert!(put(port).unwrap() >= Duration::from_millis(84));
    }
    // Through the relay, the TCP handshake, TLS and the request each add a round trip.
    assert!(put(relay).unwrap() >= Duration::from_millis(84 * 4));
}
