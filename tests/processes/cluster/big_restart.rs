//! Restart time after SIGKILL and memory usage, with a 1 GiB store.
//!
//! Run separately with `make big-restart`, because it writes gigabytes.

use std::time::{Duration, Instant};

use etcd_client::{Client, Txn, TxnOp};
use tokio::task::JoinSet;

use orrery_testkit::{
    machine,
    members::{Cluster, Setup, client},
    wait::until,
};

const KEYS: usize = 1 << 20;
const VALUE_BYTES: usize = 1 << 10;

/// etcd's default limit of operations in a transaction.
const KEYS_PER_TXN: usize = 128;

const LOADERS: usize = 8;

const FIRST_GET_LIMIT: Duration = Duration::from_secs(2);
const MEMORY_LIMIT: u64 = 1 << 30;

#[tokio::test]
#[ignore = "writes gigabytes; make big-restart"]
async fn one_member_restarts_quickly_with_1_gib() {
    check_restart(1).await;
}

#[tokio::test]
#[ignore = "writes gigabytes; make big-restart"]
async fn three_members_restart_quickly_with_1_gib() {
    check_restart(3).await;
}

async fn check_restart(members: usize) {
    let _lock = machine::exclusive();
    let mut setup = Setup::new(members);
    setup.flags.push(format!("--quota-backend-bytes={}", 8_u64 << 30));
    let mut cluster = setup.start().await;
    let start = Instant::now();
    load(&cluster.endpoints()[0]).await;
    let load_time = start.elapsed();
    let load_rss = peak_rss(&cluster);

    let all = cluster.indices();
    cluster.kill(&all);
    for i in all {
        cluster.spawn(i);
    }
    let first_get = time_to_first_get(&cluster.endpoints()[0]).await;
    cluster.client(0).await.put("after", "restart", None).await.unwrap();
    let restart_rss = peak_rss(&cluster);
    let mib = |bytes: u64| bytes >> 20;
    machine::announce(&format!(
        "{members} members, {KEYS} values of {VALUE_BYTES} bytes: loaded in {load_time:.1?}, first \
         linearizable get {first_get:.2?} after the start, at most {} MiB of memory while loading \
         and {} MiB after the restart",
        mib(load_rss),
        mib(restart_rss),
    ));
    assert!(first_get < FIRST_GET_LIMIT, "the first get took {first_get:?}");
    assert!(load_rss.max(restart_rss) < MEMORY_LIMIT, "memory limit exceeded");
}

async fn load(endpoint: &str) {
    let mut loaders = JoinSet::new();
    for loader in 0..LOADERS {
        let client = client(endpoint).await;
        loaders.spawn(load_shard(client, loader));
    }
    while let Some(result) = loaders.join_next().await {
        result.unwrap();
    }
}

/// Writes one loader's keys. Values are random, so that compression cannot shrink the store.
async fn load_shard(mut client: Client, loader: usize) {
    for chunk in (loader..KEYS / KEYS_PER_TXN).step_by(LOADERS) {
        let puts = (0..KEYS_PER_TXN).map(|i| {
            let number = chunk * KEYS_PER_TXN + i;
            TxnOp::put(key(number), value(number), None)
        });
        client.txn(Txn::new().and_then(puts.collect::<Vec<TxnOp>>())).await.unwrap();
    }
}

fn key(number: usize) -> String {
    format!("load/{number:08}")
}

fn value(number: usize) -> Vec<u8> {
    use rand::{Rng, SeedableRng, rngs::StdRng};
    let mut value = vec![0; VALUE_BYTES];
    StdRng::seed_from_u64(number as u64).fill_bytes(&mut value);
    value
}

async fn time_to_first_get(endpoint: &str) -> Duration {
    let start = Instant::now();
    let last = KEYS - 1;
    let reply =
        until("the first get", async || client(endpoint).await.get(key(last), None).await).await;
    let took = start.elapsed();
    assert_eq!(reply.kvs()[0].value(), value(last));
    took
}

/// Returns the highest peak RSS of any member.
fn peak_rss(cluster: &Cluster) -> u64 {
    let peak = |i| machine::peak_resident_bytes(cluster.pid(i));
    cluster.indices().into_iter().map(peak).max().unwrap()
}
