//! Golden tests of the JSON gateway and the other HTTP endpoints against etcd's responses.
//!
//! `tests/golden/gateway.txt` holds the requests and responses. They are also checked against the
//! etcd binary in `ETCD`, by default the one from `make peers`. `ORRERY_GATEWAY_RECORD=1` records
//! etcd's responses into the file.

mod authority;
mod pages;
mod samples;
mod secure;
mod websocket;

use std::{env, path::PathBuf};

use members::{Cluster, Setup};
use orrery_testkit::{http, machine::skip, members, peers::etcd};
use samples::Samples;

#[tokio::test]
async fn responses_match_golden_file() {
    let cluster = Setup::new(1).start().await;
    let samples = Samples::read();
    let responses = samples.replay(cluster.client_address(0)).await;
    let diffs = samples.diff(&responses);
    assert!(diffs.is_empty(), "{}", diffs.join("\n"));
}

#[tokio::test]
async fn golden_file_matches_etcd() {
    let Some(etcd) = etcd() else {
        return skip("gateway samples on etcd: no etcd (set ETCD, or run make peers)");
    };
    let mut setup = Setup::new(1);
    setup.binary = etcd;
    let cluster = setup.start().await;
    let samples = Samples::read();
    let responses = samples.replay(cluster.client_address(0)).await;
    if env::var_os("ORRERY_GATEWAY_RECORD").is_some() {
        return samples.record(&responses);
    }
    let diffs = samples.diff(&responses);
    assert!(diffs.is_empty(), "{}", diffs.join("\n"));
}

/// Starts the server under test, and etcd if available, with these flags.
async fn start_both(flags: &[&str]) -> Vec<Cluster> {
    let mut clusters = vec![start_orrery(flags).await];
    match etcd() {
        Some(binary) => clusters.push(start(binary, flags).await),
        None => skip("HTTP tests on etcd: no etcd (set ETCD, or run make peers)"),
    }
    clusters
}

async fn start_orrery(flags: &[&str]) -> Cluster {
    start(members::server_under_test(), flags).await
}

async fn start(binary: PathBuf, flags: &[&str]) -> Cluster {
    let mut setup = Setup::new(1);
    setup.binary = binary;
    setup.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    setup.start().await
}
