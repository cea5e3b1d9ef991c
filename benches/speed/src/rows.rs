//! Benchmark scenarios. Clusters have 3 members unless the title says otherwise.

mod benchmark;
mod disk;
mod everyday;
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

use crate::{measurement::Metric, testbed::Env};
use orrery_testkit::members::Setup;

/// Metrics from one run on one server.
type Metrics = anyhow::Result<Vec<Metric>>;

/// Approximate duration of a scenario, over all rounds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Length {
    Seconds,
    Minutes,
    Hours,
}

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) length: Length,
    /// Whether the baseline server also runs.
    pub(crate) has_baseline: bool,
    pub(crate) measure: fn(&Env) -> LocalBoxFuture<'_, Metrics>,
}

/// Returns the command-line parser for scenario names.
pub(crate) fn names() -> PossibleValuesParser {
    PossibleValuesParser::new(SCENARIOS.iter().map(|s| PossibleValue::new(s.name).help(s.title)))
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "idle",
        title: "No requests; 2 connections and a watcher per member, on all cores",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(everyday::idle(env)),
    },
    Scenario {
        name: "put-100",
        title: "As `idle`, with 100 puts/s of 16 + 256 B across all members",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(everyday::puts(env, 100)),
    },
    Scenario {
        name: "put-1000",
        title: "As `idle`, with 1,000 puts/s of 16 + 256 B across all members",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(everyday::puts(env, 1000)),
    },
    Scenario {
        name: "put",
        title: "1,000 clients on 100 connections put 16 + 256 B to 100,000 keys",
        length: Length::Seconds,
        has_baseline: true,
        measure: |env| Box::pin(requests::put(env, Setup::new(3))),
    },
    Scenario {
        name: "put-tls",
        title: "As `put`, with mutual TLS",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(requests::put(env, Setup::secured_by(&env.orrery, 3))),
    },
    Scenario {
        name: "put-compacted",
        title: "As `put` for 40 s, compacting every 10 s and fully at the end",
        length: Length::Hours,
        has_baseline: true,
        measure: |env| Box::pin(requests::put_compacted(env)),
    },
    Scenario {
        name: "put-alone",
        title: "One client puts, round-robin across members",
        length: Length::Seconds,
        has_baseline: true,
        measure: |env| Box::pin(requests::put_single_client(env)),
    },
    Scenario {
        name: "txn",
        title: "256 clients on 64 connections update 1 KiB as kube-apiserver does",
        length: Length::Seconds,
        has_baseline: true,
        measure: |env| Box::pin(requests::txn(env, Setup::new(3))),
    },
    Scenario {
        name: "txn-tls",
        title: "As `txn`, with mutual TLS",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(requests::txn(env, Setup::secured_by(&env.orrery, 3))),
    },
    Scenario {
        name: "txn-paced",
        title: "As `txn`, open loop at 1,000 requests/s",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(requests::txn_paced(env)),
    },
    Scenario {
        name: "get",
        title: "1,000 clients on 100 connections get one of 10,000 keys",
        length: Length::Seconds,
        has_baseline: true,
        measure: |env| Box::pin(requests::get(env, Setup::new(3))),
    },
    Scenario {
        name: "get-tls",
        title: "As `get`, with mutual TLS",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(requests::get(env, Setup::secured_by(&env.orrery, 3))),
    },
    Scenario {
        name: "benchmark",
        title: "Puts and gets from etcd's `benchmark`, with 1,000 clients on 100 connections",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(benchmark::measure(env)),
    },
    Scenario {
        name: "list",
        title: "One client lists 10,000 keys of 1 KiB",
        length: Length::Seconds,
        has_baseline: true,
        measure: |env| Box::pin(lists::short(env)),
    },
    Scenario {
        name: "list-long",
        title: "One client lists 200,000 keys of 256 B in pages of 500",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(lists::long(env)),
    },
    Scenario {
        name: "watch",
        title: "100 streams with 100 watchers each watch one key",
        length: Length::Seconds,
        has_baseline: true,
        measure: |env| Box::pin(streams::watch(env)),
    },
    Scenario {
        name: "keep-alive",
        title: "200 clients renew a lease each",
        length: Length::Seconds,
        has_baseline: true,
        measure: |env| Box::pin(streams::keep_alive(env)),
    },
    Scenario {
        name: "expiry",
        title: "20,000 leases with one key each expire within 1 s",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(streams::expiry(env)),
    },
    Scenario {
        name: "disk",
        title: "Bytes written per put, for 200,000 puts at full load, including shutdown",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(disk::full_load(env)),
    },
    Scenario {
        name: "disk-idle",
        title: "Bytes written per put at 2 puts/s for 2 minutes, including shutdown",
        length: Length::Hours,
        has_baseline: true,
        measure: |env| Box::pin(disk::low_load(env)),
    },
    Scenario {
        name: "keys-1m",
        title: "1 million keys of 64 + 256 B",
        length: Length::Hours,
        has_baseline: true,
        measure: |env| Box::pin(sizes::million(env)),
    },
    Scenario {
        name: "keys-10m",
        title: "10 million keys of 64 + 256 B, with request cost relative to 10,000 keys",
        length: Length::Hours,
        has_baseline: true,
        measure: |env| Box::pin(sizes::ten_million(env)),
    },
    Scenario {
        name: "keys-50m",
        title: "50 million keys of 64 + 256 B on one member; without etcd",
        length: Length::Hours,
        has_baseline: false,
        measure: |env| Box::pin(sizes::fifty_million(env)),
    },
    Scenario {
        name: "members",
        title: "Request cost with 5 members relative to 3",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(sizes::members(env)),
    },
    Scenario {
        name: "values",
        title: "64 clients put and get values of 64 B to 256 KiB",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(sizes::values(env)),
    },
    Scenario {
        name: "beside-compaction",
        title: "500 puts/s while 1 million versions are compacted",
        length: Length::Hours,
        has_baseline: true,
        measure: |env| Box::pin(neighbours::compaction(env)),
    },
    Scenario {
        name: "beside-refill",
        title: "500 puts/s while 300,000 keys are deleted, compacted and rewritten",
        length: Length::Hours,
        has_baseline: true,
        measure: |env| Box::pin(neighbours::refill(env)),
    },
    Scenario {
        name: "beside-lists",
        title: "500 puts/s while 20 clients stream 10,000 keys of 10 KiB",
        length: Length::Minutes,
        has_baseline: true,
        measure: |env| Box::pin(neighbours::lists(env)),
    },
    Scenario {
        name: "heartbeat",
        title: "130,000 nodes renew their Lease every 10 s for 10 minutes, on all cores. GKE \
             reports 13,000 writes/s on Spanner",
        length: Length::Hours,
        has_baseline: true,
        measure: |env| Box::pin(kubernetes::heartbeat(env)),
    },
    Scenario {
        name: "cliff",
        title: "10,000 nodes; pods of 50 KB fill 1 GiB, then half are deleted, on all cores; \
             Orrery runs with `--auto-disarm-nospace`. NVIDIA reports that 100,000 nodes and \
             203,000 such pods filled EKS, which then rejected even deletes",
        length: Length::Hours,
        has_baseline: true,
        measure: |env| Box::pin(kubernetes::cliff(env)),
    },
    Scenario {
        name: "api-server",
        title: "150,000 pods of 10 KB are streamed under 1,000 writes/s, on all cores. EKS \
             publishes an objective of 30 s for a list and 1 s for a write",
        length: Length::Hours,
        has_baseline: true,
        measure: |env| Box::pin(kubernetes::api_server(env)),
    },
];
