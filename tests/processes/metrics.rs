//! Compares `/metrics` with etcd's, family by family, and checks the values.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
};

use etcd_client::{AlarmAction, AlarmType, Compare, CompareOp, MemberAddOptions, Txn, TxnOp};
use members::{Cluster, Setup};
use orrery_testkit::{
    http,
    machine::skip,
    members, peers,
    wait::{expect, until},
};

/// etcd metrics that Orrery does not export, with the reason.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("etcd_server_go_version", "this server is not written in Go"),
    ("etcd_debugging_mvcc_keys_total", "counting keys requires a full scan"),
    ("etcd_debugging_store_reads_total", "belongs to etcd's v2 store"),
    ("etcd_debugging_store_writes_total", "belongs to etcd's v2 store"),
];

/// Metrics that appear only after events that this test does not trigger.
const UNTRIGGERED: &[&str] = &[
    "etcd_network_server_stream_failures_total",
    "etcd_network_snapshot_receive_failures",
    "etcd_network_snapshot_receive_inflights_total",
    "etcd_network_snapshot_receive_success",
    "etcd_network_snapshot_receive_total_duration_seconds",
    "etcd_network_snapshot_send_failures",
    "etcd_network_snapshot_send_inflights_total",
    "etcd_network_snapshot_send_success",
    "etcd_network_snapshot_send_total_duration_seconds",
];

/// A parsed `/metrics` response.
#[derive(Default)]
struct Metrics {
    /// Keyed by family name.
    families: BTreeMap<String, Family>,
    /// Keyed by series: name and sorted labels.
    samples: BTreeMap<String, f64>,
}

#[derive(Default)]
struct Family {
    kind: String,
    labels: BTreeSet<String>,
    /// Histogram bucket bounds, in order.
    bounds: Vec<String>,
}

impl Metrics {
    fn parse(text: &str) -> Metrics {
        let mut metrics = Metrics::default();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').unwrap();
                metrics.families.entry(name.to_owned()).or_default().kind = kind.to_owned();
            } else if !line.starts_with('#') {
                metrics.sample(line);
            }
        }
        metrics
    }

    fn sample(&mut self, line: &str) {
        let (series, value) = line.rsplit_once(' ').unwrap();
        self.samples.insert(sorted(series), value.parse().unwrap());
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let suffixes = ["_bucket", "_sum", "_count"];
        let base = suffixes.iter().find_map(|suffix| name.strip_suffix(suffix));
        let base = base.filter(|base| self.families.contains_key(*base)).unwrap_or(name);
        let family = self.families.entry(base.to_owned()).or_default();
        for label in labels.trim_end_matches('}').split("\",") {
            match label.split_once("=\"") {
                Some(("le", bound)) => {
                    let bound = bound.trim_end_matches('"').to_owned();
                    if !family.bounds.contains(&bound) {
                        family.bounds.push(bound);
                    }
                }
                Some((label, _)) => drop(family.labels.insert(label.to_owned())),
                None => {}
            }
        }
    }

    fn value(&self, series: &str) -> f64 {
        *self.samples.get(&sorted(series)).unwrap_or_else(|| panic!("{series} is missing"))
    }
}

/// Returns `series` with its labels sorted.
fn sorted(series: &str) -> String {
    let Some((name, labels)) = series.split_once('{') else { return series.to_owned() };
    let mut labels: Vec<&str> =
        labels.trim_end_matches("\"}").split("\",").filter(|label| !label.is_empty()).collect();
    labels.sort_unstable();
    format!("{name}{{{}\"}}", labels.join("\","))
}

impl Family {
    /// Formats the family as a line of the golden file.
    fn line(&self, name: &str) -> String {
        let mut line = format!("{name} {}", self.kind);
        if !self.labels.is_empty() {
            let labels: Vec<&str> = self.labels.iter().map(String::as_str).collect();
            line += &format!(" {{{}}}", labels.join(","));
        }
        if let [first, .., last, end] = self.bounds.as_slice() {
            assert_eq!(end, "+Inf", "{name}");
            line += &format!(" {first}..{last} {}", self.bounds.len());
        }
        line
    }
}

async fn scrape(address: SocketAddr) -> String {
    http_get(address, "/metrics").await
}

async fn http_get(address: SocketAddr, path: &str) -> String {
    let request =
        http::Request { method: "GET", path, headers: Vec::new(), body: "", lines: usize::MAX };
    let resp = http::send(address, &request).await;
    assert_eq!(resp.status, 200);
    resp.body
}

async fn scrape_all(cluster: &Cluster) -> Vec<Metrics> {
    let mut all = Vec::new();
    for member in cluster.indices() {
        all.push(Metrics::parse(&scrape(cluster.client_address(member)).await));
    }
    all
}

/// Returns the union of the families that 3 members export after some traffic.
async fn families_of(binary: PathBuf) -> BTreeMap<String, Family> {
    let mut setup = Setup::new(3);
    setup.binary = binary;
    setup.flags.push("--metrics=extensive".to_owned());
    let cluster = setup.start().await;
    for member in cluster.indices() {
        traffic(&cluster, member).await;
        for path in ["/health", "/livez", "/readyz"] {
            until(path, async || {
                let response = http::get(cluster.client_address(member), path).await;
                (response.status == 200).then_some(()).ok_or(response.body)
            })
            .await;
        }
    }
    rare_events(&cluster).await;
    let mut families: BTreeMap<String, Family> = BTreeMap::new();
    for metrics in scrape_all(&cluster).await {
        for (name, family) in metrics.families {
            let merged = families.entry(name).or_default();
            merged.labels.extend(family.labels);
            merged.kind = family.kind;
            if merged.bounds.is_empty() {
                merged.bounds = family.bounds;
            }
        }
    }
    families
}

/// Triggers rare events whose series appear only on first use.
async fn rare_events(cluster: &Cluster) {
    let mut client = cluster.client(0).await;
    client.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await.unwrap();
    let learner = MemberAddOptions::new().with_is_learner();
    // Rejected until the members have been connected for a while.
    let add = async || client.member_add(["http://127.0.0.1:1"], Some(learner.clone())).await;
    let added = until("the addition", add).await;
    let learner = added.member().unwrap().id();
    assert!(client.member_promote(learner).await.is_err());
}

/// Exercises every API once, so that lazily created series exist.
async fn traffic(cluster: &Cluster, member: usize) {
    let mut client = cluster.client(member).await;
    for key in 0..10 {
        client.put(format!("key{key}"), "value", None).await.unwrap();
    }
    client.get("key1", None).await.unwrap();
    client.delete("key2", None).await.unwrap();
    let txn = Txn::new().when([Compare::version("key3", CompareOp::Greater, 0)]).and_then([
        TxnOp::put("a", "b", None),
        TxnOp::put("c", "d", None),
        TxnOp::get("a", None),
    ]);
    client.txn(txn).await.unwrap();
    let lease = client.lease_grant(100, None).await.unwrap().id();
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    renewals.message().await.unwrap().unwrap();
    client.lease_revoke(lease).await.unwrap();
    let mut watch = client.watch("key", None).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    let put = client.put("key", "value", None).await.unwrap();
    while watch.message().await.unwrap().unwrap().events().is_empty() {}
    client.compact(put.header().unwrap().revision() - 1, None).await.unwrap();
    assert!(client.compact(500, None).await.is_err());
}

#[tokio::test]
async fn exports_etcd_names_types_labels_and_buckets() {
    let mut families = families_of(members::server_under_test()).await;
    let golden = include_str!("../golden/metrics.txt");
    let mut problems = Vec::new();
    for line in golden.lines().filter(|line| !line.starts_with('#')) {
        let name = line.split(' ').next().unwrap();
        let excepted = EXCEPTIONS.iter().any(|(excepted, _)| *excepted == name);
        match families.remove(name) {
            Some(_) if excepted => problems.push(format!("{name}: stale exception")),
            Some(family) if family.line(name) == line => {}
            // The family has no series yet, so its labels are not visible.
            Some(family) if family.labels.is_empty() && line.contains('{') => {
                if !line.starts_with(&family.line(name)) {
                    problems.push(format!("etcd: {line}, ours: {}", family.line(name)));
                }
            }
            Some(family) => problems.push(format!("etcd: {line}, ours: {}", family.line(name))),
            None if excepted || UNTRIGGERED.contains(&name) => {}
            None => problems.push(format!("missing: {line}")),
        }
    }
    let unknown = families.keys().filter(|name| name.starts_with("etcd_"));
    problems.extend(unknown.map(|name| format!("etcd has no {name}")));
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[tokio::test]
async fn exposed_families_are_documented() {
    let page = std::fs::read_to_string("docs/reference/metrics.md").unwrap();
    for (name, family) in families_of(members::server_under_test()).await {
        let start = format!("| `{name}` | {} |", family.kind);
        let (_, row) = page.split_once(&start).unwrap_or_else(|| panic!("missing: {start}"));
        let labels = row.split('|').next().unwrap().split('`').skip(1).step_by(2);
        assert_eq!(family.labels, labels.map(str::to_owned).collect(), "{name}");
    }
}

#[tokio::test]
async fn golden_list_matches_etcd() {
    let Some(etcd) = peers::etcd() else {
        return skip("etcd metric list: no etcd (run make peers)");
    };
    let golden = include_str!("../golden/metrics.txt");
    let golden: BTreeMap<&str, &str> = golden
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| (line.split(' ').next().unwrap(), line))
        .collect();
    let mut problems = Vec::new();
    for (name, family) in families_of(etcd).await {
        let is_go_runtime = ["go_", "promhttp_"].iter().any(|p| name.starts_with(p));
        let line = family.line(&name);
        match golden.get(name.as_str()) {
            _ if is_go_runtime => {}
            Some(entry) if entry.starts_with(&line) => {}
            entry => problems.push(format!("etcd: {line}, golden: {entry:?}")),
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// The expected increase of each series after `traffic` on a single member.
const DELTAS: &[(&str, f64)] = &[
    ("etcd_mvcc_put_total", 13.0),
    ("etcd_mvcc_delete_total", 1.0),
    ("etcd_mvcc_txn_total", 1.0),
    ("etcd_debugging_lease_granted_total", 1.0),
    ("etcd_debugging_lease_revoked_total", 1.0),
    // Includes the renewal sent when the stream is opened.
    ("etcd_debugging_lease_renewed_total", 2.0),
    ("etcd_debugging_lease_ttl_total_sum", 100.0),
    ("etcd_debugging_mvcc_events_total", 1.0),
    (r#"etcd_server_apply_duration_seconds_count{version="v3",op="Put",success="true"}"#, 11.0),
    (
        r#"etcd_server_apply_duration_seconds_count{version="v3",op="Compaction",success="false"}"#,
        1.0,
    ),
    (r#"etcd_server_request_duration_seconds_count{type="Txn",success="true"}"#, 1.0),
    (r#"etcd_server_range_duration_seconds_count{success="true"}"#, 1.0),
    (
        r#"grpc_server_handled_total{grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Compact",grpc_code="OutOfRange"}"#,
        1.0,
    ),
];

/// Checked on Orrery only, because etcd also counts transaction compares as ranges.
const ORRERY_DELTAS: &[(&str, f64)] = &[("etcd_mvcc_range_total", 2.0)];

#[tokio::test]
async fn values_match_workload() {
    let (before, after) = around_traffic(&Cluster::start(1).await).await;
    let delta = |series: &str| delta(&before, &after, series);
    for (series, expected) in DELTAS.iter().chain(ORRERY_DELTAS) {
        assert_eq!(delta(series), *expected, "{series}");
    }
    let syncs = delta("etcd_disk_wal_fsync_duration_seconds_count");
    assert!((10.0..1000.0).contains(&syncs), "{syncs} fsyncs for 15 sequential entries");
    assert!(delta("etcd_disk_wal_write_bytes_total") > 500.0);
    assert!(delta("etcd_disk_backend_commit_duration_seconds_count") >= 10.0);
    assert!(after.value("etcd_debugging_mvcc_db_compaction_keys_total") >= 0.0);
    assert!(
        delta(r#"etcd_server_client_requests_total{type="unary",client_api_version="unknown"}"#)
            > 10.0
    );
}

#[tokio::test]
async fn expected_values_match_etcd() {
    let Some(etcd) = peers::etcd() else {
        return skip("etcd metric values: no etcd (run make peers)");
    };
    let mut setup = Setup::new(1);
    setup.binary = etcd;
    let (before, after) = around_traffic(&setup.start().await).await;
    for (series, expected) in DELTAS {
        assert_eq!(delta(&before, &after, series), *expected, "{series}");
    }
}

async fn around_traffic(cluster: &Cluster) -> (Metrics, Metrics) {
    let before = scrape_all(cluster).await.swap_remove(0);
    traffic(cluster, 0).await;
    (before, scrape_all(cluster).await.swap_remove(0))
}

fn delta(before: &Metrics, after: &Metrics, series: &str) -> f64 {
    after.value(series) - before.samples.get(&sorted(series)).unwrap_or(&0.0)
}

#[tokio::test]
async fn reports_peer_metrics() {
    let cluster = Cluster::start(3).await;
    traffic(&cluster, 0).await;
    for member in cluster.indices() {
        let address = cluster.client_address(member);
        // Idle peers probe each other only periodically.
        let metrics = until("round trips to both peers", async || {
            let metrics = Metrics::parse(&scrape(address).await);
            let peers = count(&metrics, "etcd_network_peer_round_trip_time_seconds_count{");
            expect(peers == 2, peers).map(|()| metrics)
        })
        .await;
        let count = |name: &str| count(&metrics, name);
        assert_eq!(count("etcd_network_known_peers{"), 3);
        assert_eq!(count("etcd_network_active_peers{"), 2);
        assert_eq!(count("etcd_network_peer_sent_bytes_total{"), 2);
        assert_eq!(count("etcd_network_peer_received_bytes_total{"), 2);
    }
}

/// Counts the series with this prefix that have a positive value.
fn count(metrics: &Metrics, name: &str) -> usize {
    let samples = metrics.samples.iter();
    samples.filter(|(series, value)| series.starts_with(name) && **value > 0.0).count()
}

#[tokio::test]
async fn openmetrics_has_same_names() {
    let cluster = Cluster::start(1).await;
    let request = http::Request {
        method: "GET",
        path: "/metrics",
        headers: vec![("Accept".to_owned(), "application/openmetrics-text".to_owned())],
        body: "",
        lines: usize::MAX,
    };
    // The cluster version is set only after the member starts serving.
    let resp = until("the cluster version", async || {
        let resp = http::send(cluster.client_address(0), &request).await;
        expect(resp.body.contains("\netcd_cluster_version{"), &resp.body).map(|()| resp)
    })
    .await;
    assert!(resp.header("content-type").unwrap().starts_with("application/openmetrics-text;"));
    assert!(resp.body.ends_with("# EOF\n"));
    let names = |text: &str| -> BTreeSet<String> {
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        samples.map(|line| line.split(['{', ' ']).next().unwrap().to_owned()).collect()
    };
    assert_eq!(names(&resp.body), names(&scrape(cluster.client_address(0)).await));
}
