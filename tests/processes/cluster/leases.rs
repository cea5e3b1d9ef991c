//! Tests of lease visibility across members, and of mass expiry.

use std::time::{Duration, Instant};

use etcd_client::{GetOptions, PutOptions};
use futures::future::join_all;

use testkit::{
    machine::announce,
    members::{Cluster, Setup},
};

/// A follower may apply a grant before the leader, which serves TTL requests.
#[tokio::test]
async fn a_lease_that_was_granted_is_known_at_every_member() {
    grants_are_known(150).await;
}

#[tokio::test]
#[ignore = "long"]
async fn each_of_many_leases_is_known_at_every_member() {
    grants_are_known(300).await;
}

async fn grants_are_known(rounds: usize) {
    let cluster = Cluster::start(3).await;
    let writers: Vec<_> = (0..3).map(|at| cluster.endpoint(at)).collect();
    let writers: Vec<_> = writers.into_iter().map(|url| tokio::spawn(write(url))).collect();
    for round in 0..rounds {
        let (grants, asks) = (round % 3, (round / 3) % 3);
        let id = i64::try_from(round + 1).unwrap();
        let options = etcd_client::LeaseGrantOptions::new().with_id(id);
        cluster.client(grants).await.lease_grant(600, Some(options)).await.unwrap();
        let mut client = cluster.client(asks).await;
        let left = client.lease_time_to_live(id, None).await.unwrap();
        assert!(left.ttl() > 500, "TTL {} s for lease {id} on member {asks}", left.ttl());
        let listed = client.leases().await.unwrap();
        assert!(listed.leases().iter().any(|lease| lease.id() == id), "lease {id} is not listed");
    }
    writers.iter().for_each(tokio::task::JoinHandle::abort);
}

/// Generates write load, so that members apply at different speeds.
async fn write(endpoint: String) {
    let mut client = testkit::members::client(&endpoint).await;
    let value = vec![0; 20_000];
    for round in 0.. {
        client.put(format!("{endpoint}/{}", round % 100), value.clone(), None).await.unwrap();
    }
}

const GRANTERS: i64 = 64;

/// Leases granted together may all expire together.
#[tokio::test]
async fn leases_that_run_out_in_one_second_stop_nobody() {
    run_out_at_once(2_000, 10).await;
}

#[tokio::test]
#[ignore = "long"]
async fn twenty_thousand_leases_that_run_out_in_one_second_stop_nobody() {
    run_out_at_once(20_000, 30).await;
}

/// Grants up to `max` leases with one key each, all expiring `last_second` seconds after the start.
async fn run_out_at_once(most: i64, last_second: u64) {
    let mut setup = Setup::new(3);
    // The granters do not retry, so avoid leader changes.
    setup.flags.push("--election-timeout=5000".to_owned());
    let cluster = setup.start().await;
    let begin = Instant::now();
    let granters: Vec<_> =
        (0..GRANTERS).map(|number| grant(&cluster, number, most, begin, last_second)).collect();
    let leases: i64 = join_all(granters).await.into_iter().sum();
    let granted = begin.elapsed();
    let mut client = cluster.client(0).await;
    let keys = GetOptions::new().with_prefix().with_count_only();
    assert_eq!(client.get("leased/", Some(keys.clone())).await.unwrap().count(), leases);

    // Writes must continue during the expiry.
    let (mut writes, mut slowest) = (0, Duration::ZERO);
    let end = loop {
        let asked = Instant::now();
        client.put("written", "meanwhile", None).await.unwrap();
        slowest = slowest.max(asked.elapsed());
        writes += 1;
        let left = client.get("leased/", Some(keys.clone())).await.unwrap().count();
        if left == 0 {
            break begin.elapsed();
        }
        assert!(begin.elapsed() < Duration::from_secs(120), "{left} keys are left");
    };
    assert!(client.leases().await.unwrap().leases().is_empty());
    announce(&format!(
        "{leases} leases granted in {granted:.1?}, all expired after {:.1?}; {writes} concurrent \
         writes, slowest {slowest:.1?}",
        end
    ));
}

/// Grants one granter's share of the leases, and returns the count. Stops early on a busy machine,
/// so that none expires before they are counted.
async fn grant(
    cluster: &Cluster,
    granter: i64,
    most: i64,
    begin: Instant,
    last_second: u64,
) -> i64 {
    let granting = Duration::from_secs(last_second * 2 / 3);
    let mut client = cluster.client(usize::try_from(granter % 3).unwrap()).await;
    let (mut id, mut granted) = (granter + 1, 0);
    while id <= most && begin.elapsed() < granting {
        let left = last_second.saturating_sub(begin.elapsed().as_secs()).max(2);
        let options = etcd_client::LeaseGrantOptions::new().with_id(id);
        client.lease_grant(i64::try_from(left).unwrap(), Some(options)).await.unwrap();
        let lease = PutOptions::new().with_lease(id);
        client.put(format!("leased/{id}"), "", Some(lease)).await.unwrap();
        id += GRANTERS;
        granted += 1;
    }
    granted
}
