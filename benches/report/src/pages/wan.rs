//! The tables of the page on failover and reads across regions.

use orrery_testkit::results::Table;

use super::{FIGURES, Sections};
use crate::{
    lookup::{Report, Suite},
    markdown::origins,
};

const MODES: [&str; 4] = ["read-index", "leader-lease", "commit-wait", "etcd"];
const REGIONS: [&str; 3] = ["eastus", "westeurope", "japaneast"];

pub(super) fn sections(suite: &Suite) -> Sections {
    let figures = [suite.joined(FIGURES).into()];
    let result = |row: &str| Report(&figures).cell(row, 1).to_owned();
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
    let sections = [
        ("lost", Table::new(["mode", "median write gap", "longest", "failed requests"], lost)),
        ("latency", Table::new([&["p99"][..], &REGIONS].concat(), latency)),
        ("apiserver", Table::new(["median", "`commit-wait`", "etcd"], api_server)),
        ("packet-loss", Table::new(["", "`read-index`"], packet_loss)),
    ];
    let sections = sections.into_iter().map(|(name, table)| (name, vec![table.into()]));
    sections.chain([("origins", vec![origins(&suite.0)])]).collect()
}

fn label(mode: &str) -> String {
    if mode == "etcd" { mode.to_owned() } else { format!("`{mode}`") }
}
