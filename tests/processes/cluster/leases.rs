//! Tests of lease visibility across members, of renewals beside a stalled client, and of mass expiry.

use std::time::{Duration, Instant};

use etcd_client::{GetOptions, PutOptions};
use futures::{StreamExt, future::join_all, stream};
use tonic::transport::Endpoint;

use orrery_proto::etcdserverpb::{LeaseKeepAliveRequest, lease_client::LeaseClient};
use orrery_testkit::{
    machine::announce,
    members::{Cluster, Setup},
    wait::DEADLINE,
};

/// A follower may apply a grant before the leader, which serves TTL requests.
#[tokio::test]
async fn granted_lease_is_visible_on_all_members() {
    check_grants_visible(150).await;
}

#[tokio::test]
#[ignore = "long"]
async fn many_leases_are_visible_on_all_members() {
    check_grants_visible(300).await;
}

#[tokio::test]
async fn streams_that_are_not_read_block_no_renewal() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    let lease = client.lease_grant(600, None).await.unwrap().id();
    let endpoint = Endpoint::from_shared(cluster.endpoint(0)).unwrap();
    let stalled = endpoint.initial_stream_window_size(1).connect().await.unwrap();
    let open = async |_| {
        let renewals = stream::iter(1..5000).map(|id| LeaseKeepAliveRequest { id });
        let mut client = LeaseClient::new(stalled.clone());
        client.lease_keep_alive(renewals.chain(stream::pending())).await.unwrap()
    };
    let _streams = join_all((0..40).map(open)).await;
    let (mut requests, mut responses) = client.lease_keep_alive(lease).await.unwrap();
    for _ in 0..200 {
        requests.keep_alive().await.unwrap();
        assert_eq!(responses.message().await.unwrap().unwrap().ttl(), 600);
    }
}

async fn check_grants_visible(rounds: usize) {
    let cluster = Cluster::start(3).await;
    let writers: Vec<_> = (0..3).map(|i| cluster.endpoint(i)).collect();
    let writers: Vec<_> = writers.into_iter().map(|url| tokio::spawn(write(url))).collect();
    for round in 0..rounds {
        let (granter, reader) = (round % 3, (round / 3) % 3);
        let id = i64::try_from(round + 1).unwrap();
        let options = etcd_client::LeaseGrantOptions::new().with_id(id);
        cluster.client(granter).await.lease_grant(600, Some(options)).await.unwrap();
        let mut client = cluster.client(reader).await;
        let resp = client.lease_time_to_live(id, None).await.unwrap();
        assert!(resp.ttl() > 500, "TTL {} s for lease {id} on member {reader}", resp.ttl());
        let list = client.leases().await.unwrap();
        assert!(list.leases().iter().any(|lease| lease.id() == id), "lease {id} is not listed");
    }
    writers.iter().for_each(tokio::task::JoinHandle::abort);
}

/// Generates write load, so that members apply at different speeds.
async fn write(endpoint: String) {
    let mut client = orrery_testkit::members::client(&endpoint).await;
    let value = vec![0; 20_000];
    for round in (0..100).cycle() {
        client.put(format!("{endpoint}/{round}"), value.clone(), None).await.unwrap();
    }
}

const GRANTERS: i64 = 64;

/// Leases granted together may all expire together.
#[tokio::test]
async fn mass_expiry_does_not_block_writes() {
    check_mass_expiry(2_000, 10).await;
}

#[tokio::test]
#[ignore = "long"]
async fn expiry_of_20k_leases_does_not_block_writes() {
    check_mass_expiry(20_000, 30).await;
}

/// Grants up to `max` leases with one key each, all expiring `last_second` seconds after the start.
async fn check_mass_expiry(max: i64, last_second: u64) {
    let mut setup = Setup::new(3);
    // The granters do not retry, so avoid leader changes.
    setup.flags.push("--election-timeout=5000".to_owned());
    let cluster = setup.start().await;
    let start = Instant::now();
    let granters: Vec<_> =
        (0..GRANTERS).map(|number| grant(&cluster, number, max, start, last_second)).collect();
    let leases: i64 = join_all(granters).await.into_iter().sum();
    let grant_time = start.elapsed();
    let mut client = cluster.client(0).await;
    let keys = GetOptions::new().with_prefix().with_count_only();
    assert_eq!(client.get("leased/", Some(keys.clone())).await.unwrap().count(), leases);

    // Writes must continue during the expiry.
    let (mut writes, mut slowest) = (0, Duration::ZERO);
    let end = loop {
        let sent_at = Instant::now();
        client.put("written", "meanwhile", None).await.unwrap();
        slowest = slowest.max(sent_at.elapsed());
        writes += 1;
        let left = client.get("leased/", Some(keys.clone())).await.unwrap().count();
        if left == 0 {
            break start.elapsed();
        }
        assert!(start.elapsed() < DEADLINE, "{left} keys are left");
    };
    assert!(client.leases().await.unwrap().leases().is_empty());
    announce(&format!(
        "{leases} leases granted in {grant_time:.1?}, all expired after {end:.1?}; {writes} \
         concurrent writes, slowest {slowest:.1?}"
    ));
}

/// Grants one granter's share of the leases, and returns the count. Stops early on a busy machine,
/// so that none expires before they are counted.
async fn grant(cluster: &Cluster, granter: i64, max: i64, start: Instant, last_second: u64) -> i64 {
    let window = Duration::from_secs(last_second * 2 / 3);
    let mut client = cluster.client(usize::try_from(granter % 3).unwrap()).await;
    let (mut id, mut granted) = (granter + 1, 0);
    while id <= max && start.elapsed() < window {
        let ttl = last_second.saturating_sub(start.elapsed().as_secs()).max(2);
        let options = etcd_client::LeaseGrantOptions::new().with_id(id);
        client.lease_grant(i64::try_from(ttl).unwrap(), Some(options)).await.unwrap();
        let lease = PutOptions::new().with_lease(id);
        client.put(format!("leased/{id}"), "", Some(lease)).await.unwrap();
        id += GRANTERS;
        granted += 1;
    }
    granted
}
