//! Benchmark scenarios. Clusters have 3 members unless the title says otherwise.

mod benchmark;
mod disk;
mod kubernetes;
mod lists;
mod neighbours;
mod requests;
mod sizes;
mod streams;

use clap::{
    ValueEnum,
    builder::{PossibleValue, PossibleValuesParser},
};
use futures::future::LocalBoxFuture;

use crate::{measurement::Figure, testbed::Stage};
use testkit::members::Setup;

/// Metrics from one run on one server.
type Figures = anyhow::Result<Vec<Figure>>;

/// Approximate duration of a scenario, over all rounds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Length {
    Seconds,
    Minutes,
    Hours,
}

pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) length: Length,
    /// Whether the baseline server also runs.
    pub(crate) is_compared: bool,
    pub(crate) measure: fn(&Stage) -> LocalBoxFuture<'_, Figures>,
}

/// Returns the command-line parser for scenario names.
pub(crate) fn names() -> PossibleValuesParser {
    PossibleValuesParser::new(ROWS.iter().map(|row| PossibleValue::new(row.name).help(row.title)))
}

pub(crate) const ROWS: &[Row] = &[
    Row {
        name: "put",
        title: "1,000 clients on 100 connections put 16 + 256 B to 100,000 keys",
        length: Length::Seconds,
        is_compared: true,
        measure: |stage| Box::pin(requests::put(stage, Setup::new(3))),
    },
    Row {
        name: "put-tls",
        title: "As `put`, with mutual TLS",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(requests::put(stage, Setup::secure(3))),
    },
    Row {
        name: "put-compacted",
        title: "As `put` for 40 s, compacting every 10 s and fully at the end",
        length: Length::Hours,
        is_compared: true,
        measure: |stage| Box::pin(requests::put_compacted(stage)),
    },
    Row {
        name: "put-alone",
        title: "One client puts, round-robin across members",
        length: Length::Seconds,
        is_compared: true,
        measure: |stage| Box::pin(requests::put_alone(stage)),
    },
    Row {
        name: "txn",
        title: "256 clients on 64 connections update 1 KiB as kube-apiserver does",
        length: Length::Seconds,
        is_compared: true,
        measure: |stage| Box::pin(requests::txn(stage, Setup::new(3))),
    },
    Row {
        name: "txn-tls",
        title: "As `txn`, with mutual TLS",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(requests::txn(stage, Setup::secure(3))),
    },
    Row {
        name: "txn-paced",
        title: "As `txn`, open loop at 1,000 requests/s",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(requests::txn_paced(stage)),
    },
    Row {
        name: "get",
        title: "1,000 clients on 100 connections get one of 10,000 keys",
        length: Length::Seconds,
        is_compared: true,
        measure: |stage| Box::pin(requests::get(stage, Setup::new(3))),
    },
    Row {
        name: "get-tls",
        title: "As `get`, with mutual TLS",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(requests::get(stage, Setup::secure(3))),
    },
    Row {
        name: "benchmark",
        title: "Puts and gets from etcd's `benchmark`, with 1,000 clients on 100 connections",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(benchmark::measure(stage)),
    },
    Row {
        name: "list",
        title: "One client lists 10,000 keys of 1 KiB",
        length: Length::Seconds,
        is_compared: true,
        measure: |stage| Box::pin(lists::short(stage)),
    },
    Row {
        name: "list-long",
        title: "One client lists 200,000 keys of 256 B in pages of 500",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(lists::long(stage)),
    },
    Row {
        name: "watch",
        title: "100 streams with 100 watchers each watch one key",
        length: Length::Seconds,
        is_compared: true,
        measure: |stage| Box::pin(streams::watch(stage)),
    },
    Row {
        name: "keep-alive",
        title: "200 clients renew a lease each",
        length: Length::Seconds,
        is_compared: true,
        measure: |stage| Box::pin(streams::keep_alive(stage)),
    },
    Row {
        name: "expiry",
        title: "20,000 leases with one key each expire within 1 s",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(streams::expiry(stage)),
    },
    Row {
        name: "disk",
        title: "Bytes written per put, for 200,000 puts at full load, including shutdown",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(disk::full_load(stage)),
    },
    Row {
        name: "disk-idle",
        title: "Bytes written per put at 2 puts/s for 2 minutes, including shutdown",
        length: Length::Hours,
        is_compared: true,
        measure: |stage| Box::pin(disk::trickle(stage)),
    },
    Row {
        name: "keys-1m",
        title: "1 million keys of 64 + 256 B",
        length: Length::Hours,
        is_compared: true,
        measure: |stage| Box::pin(sizes::million(stage)),
    },
    Row {
        name: "keys-10m",
        title: "10 million keys of 64 + 256 B, with request cost relative to 10,000 keys",
        length: Length::Hours,
        is_compared: true,
        measure: |stage| Box::pin(sizes::ten_million(stage)),
    },
    Row {
        name: "keys-50m",
        title: "50 million keys of 64 + 256 B on one member; without etcd",
        length: Length::Hours,
        is_compared: false,
        measure: |stage| Box::pin(sizes::fifty_million(stage)),
    },
    Row {
        name: "members",
        title: "Request cost with 5 members relative to 3",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(sizes::members(stage)),
    },
    Row {
        name: "values",
        title: "64 clients put and get values of 64 B to 256 KiB",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(sizes::values(stage)),
    },
    Row {
        name: "beside-compaction",
        title: "500 puts/s while 1 million versions are compacted",
        length: Length::Hours,
        is_compared: true,
        measure: |stage| Box::pin(neighbours::compaction(stage)),
    },
    Row {
        name: "beside-refill",
        title: "500 puts/s while 300,000 keys are deleted, compacted and rewritten",
        length: Length::Hours,
        is_compared: true,
        measure: |stage| Box::pin(neighbours::refill(stage)),
    },
    Row {
        name: "beside-lists",
        title: "500 puts/s while 20 clients stream 10,000 keys of 10 KiB",
        length: Length::Minutes,
        is_compared: true,
        measure: |stage| Box::pin(neighbours::lists(stage)),
    },
    Row {
        name: "heartbeat",
        title: "130,000 nodes renew their Lease every 10 s for 10 minutes, on all cores. GKE \
             reports 13,000 writes/s on Spanner",
        length: Length::Hours,
        is_compared: true,
        measure: |stage| Box::pin(kubernetes::heartbeat(stage)),
    },
    Row {
        name: "cliff",
        title: "10,000 nodes; pods of 50 KB fill 1 GiB, then half are deleted, on all cores; \
             Orrery runs with `--auto-disarm-nospace`. NVIDIA reports that 100,000 nodes and \
             203,000 such pods filled EKS, which then rejected even deletes",
        length: Length::Hours,
        is_compared: true,
        measure: |stage| Box::pin(kubernetes::cliff(stage)),
    },
    Row {
        name: "api-server",
        title: "150,000 pods of 10 KB are streamed under 1,000 writes/s, on all cores. EKS \
             publishes an objective of 30 s for a list and 1 s for a write",
        length: Length::Hours,
        is_compared: true,
        measure: |stage| Box::pin(kubernetes::api_server(stage)),
    },
];
