//! The tables of the page on failover and reads across regions.

use testkit::results::{origins, table};

use crate::reference::report::{Report, row_origin};

const MODES: [&str; 4] = ["read-index", "leader-lease", "commit-wait", "etcd"];
const REGIONS: [&str; 3] = ["eastus", "westeurope", "japaneast"];

pub(super) fn sections() -> Vec<(&'static str, String)> {
    let report = Report::stored("wan");
    let records: Vec<_> =
        report.rows_from("measurement").iter().skip(1).map(|row| row_origin(row)).collect();
    let result = |row: &str| report.cell(row, 1);
    let lost = MODES.map(|mode| {
        let result = |what| result(&format!("lost-{mode}: {what}"));
        [label(mode), result("median"), result("longest"), result("failed")]
    });
    let latency = ["reads", "writes"].into_iter().flat_map(|kind| MODES.map(|mode| (kind, mode)));
    let latency = latency.map(|(kind, mode)| {
        let p99 = REGIONS.map(|region| result(&format!("latency-{mode}: {region}, p99 of {kind}")));
        [&[format!("{}: {kind}", label(mode))][..], &p99].concat()
    });
    let api_server = ["GET", "consistent LIST"].map(|verb| {
        let median = |server| result(&format!("apiserver: median {verb}, {server}"));
        [verb.to_owned(), median("Orrery"), median("etcd")]
    });
    let packet_loss = [("Elections", "elections"), ("Failed requests", "failed")]
        .map(|(label, row)| [label.to_owned(), result(&format!("packet-loss: {row}"))]);
    vec![
        ("origins", origins(&records)),
        ("lost", table(["mode", "median write gap", "longest", "failed requests"], lost)),
        ("latency", table([&["p99"][..], &REGIONS].concat(), latency)),
        ("apiserver", table(["median", "`commit-wait`", "etcd"], api_server)),
        ("packet-loss", table(["", "`read-index`"], packet_loss)),
    ]
}

fn label(mode: &str) -> String {
    if mode == "etcd" { mode.to_owned() } else { format!("`{mode}`") }
}
