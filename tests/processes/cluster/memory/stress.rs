//! Three members with a memory limit get random bursts of every method and route, while a light
//! client reads, writes and renews a lease. `make memory-stress` runs it.
//!
//! Authentication is enabled, and the bursts come from a user without access to the light client's
//! keys, so whatever would change the cluster or that client's data is refused.

mod burst;
mod messages;
pub(super) mod transports;

use std::{collections::BTreeMap, env, io, iter, process, str::FromStr, thread, time::Duration};

use etcd_client::{Client, ConnectOptions, LeaseClient, Permission, PutOptions};
use futures::{StreamExt, future::join_all, stream};
use rand::{SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};

use self::burst::{Burst, Logins, Target};
use super::{Cgroup, start_in};
use orrery_proto::{
    etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
    mark::{format_time, now_ms},
};
use orrery_testkit::{
    http, machine,
    members::{Cluster, Setup},
};

/// Bursts that run at the same time.
const MIXED_BURSTS: usize = 3;

/// Time within which a request of the light client must succeed.
const LIGHT_TIMEOUT: Duration = Duration::from_secs(5);

const LEASE_TTL_SECS: i64 = 10;

fn option<T: FromStr<Err: std::fmt::Debug>>(name: &str, default: T) -> T {
    env::var(format!("ORRERY_STRESS_{name}")).map_or(default, |text| text.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the release build; `make memory-stress` runs it"]
async fn random_bursts() {
    let limit_bytes = option("MIB", 256_u64) << 20;
    let create =
        |member| Cgroup::create(&format!("orrery-{}-{member}", process::id()), limit_bytes);
    let groups = match (0..3).map(create).collect::<io::Result<Vec<_>>>() {
        Ok(groups) => groups,
        Err(error) => return machine::skip(&format!("no memory cgroup: {error}")),
    };
    let dir = tempfile::tempdir().unwrap();
    let mut setup = Setup::new(3);
    setup.flags.extend(
        [
            "--enable-ui",
            "--bcrypt-cost=4",
            "--auth-token-ttl=100000",
            "--auto-compaction-retention=20s",
            "--quota-backend-bytes=8000000000",
        ]
        .map(String::from),
    );
    let cluster = start_in(setup, &groups, dir.path()).await;
    let logins = prepare(&cluster).await;
    let terms = async || {
        let name = "etcd_server_leader_changes_seen_total";
        join_all((0..3).map(|member| http::metric(cluster.client_address(member), name))).await
    };
    let terms_before = terms().await;

    let end = Instant::now() + Duration::from_secs(option("SECONDS", 1800));
    // On a thread of its own, so that the bursts do not delay it in this process.
    let endpoints = cluster.endpoints();
    let light = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(join_all(endpoints.iter().map(|endpoint| light_client(endpoint, end))))
    });
    let mut random = StdRng::seed_from_u64(option("SEED", 1));
    let mut targets = Target::endless(option("SEED", 1));
    let scale = option("SCALE", 1);
    let rounds = iter::repeat_with(|| {
        let draw = |target| Burst::draw(&mut random, target, scale);
        Vec::from_iter(targets.by_ref().take(MIXED_BURSTS).map(draw))
    });
    let rounds = rounds.enumerate().skip(option("ROUND", 0));
    for (round, bursts) in rounds.take_while(|_| Instant::now() < end && !light.is_finished()) {
        let time = format_time(now_ms());
        bursts.iter().for_each(|burst| println!("{time} round {round}: {burst}"));
        join_all(bursts.iter().map(|burst| burst.run(&cluster, &logins))).await;
        assert!(groups.iter().all(|group| !group.has_killed()), "these bursts caused an OOM kill");
        let peak = |member| machine::peak_resident_bytes(cluster.pid(member)) >> 20;
        println!("peak RSS in MiB: {:?}", [0, 1, 2].map(peak));
    }

    let mut outcomes = BTreeMap::<Result<(), String>, usize>::new();
    for outcome in light.join().unwrap().concat() {
        *outcomes.entry(outcome).or_default() += 1;
    }
    machine::announce(&format!("the light client's requests: {outcomes:?}"));
    assert!(outcomes[&Ok(())] * 100 >= outcomes.values().sum::<usize>() * 99);
    assert_eq!(terms().await, terms_before, "there was an election");
}

/// Writes the keys that the bursts read, and enables authentication.
async fn prepare(cluster: &Cluster) -> Logins {
    let mut client = cluster.client(0).await;
    let fill = async |(key, value)| drop(client.kv_client().put(key, value, None).await.unwrap());
    stream::iter(messages::initial_keys(option("SCALE", 1))).for_each_concurrent(32, fill).await;
    for name in ["root", "load", "light"] {
        client.user_add(name, name, None).await.unwrap();
        client.role_add(name).await.unwrap();
        let keys = Permission::read_write(format!("/{name}/")).with_prefix();
        client.role_grant_permission(name, keys).await.unwrap();
        client.user_grant_role(name, name).await.unwrap();
    }
    client.auth_enable().await.unwrap();
    let log_in = async |name: &str| {
        let request = AuthenticateRequest { name: name.to_owned(), password: name.to_owned() };
        let response = AuthClient::new(cluster.channel(0).await).authenticate(request).await;
        response.unwrap().into_inner().token
    };
    Logins { load: log_in("load").await, root: log_in("root").await }
}

/// Writes and reads a leased key five times a second. Returns the outcome of each request.
///
/// # Panics
/// Panics if the lease is lost.
async fn light_client(endpoint: &str, end: Instant) -> Vec<Result<(), String>> {
    let options = ConnectOptions::new().with_user("light", "light");
    let mut client = Client::connect([endpoint], Some(options)).await.unwrap();
    let lease = client.lease_grant(LEASE_TTL_SECS, None).await.unwrap().id();
    let renew = keep_alive(client.lease_client(), lease);
    let requests = async {
        let key = format!("/light/{endpoint}");
        let mut outcomes = Vec::new();
        while Instant::now() < end {
            let options = Some(PutOptions::new().with_lease(lease));
            outcomes.push(outcome(client.put(key.as_str(), "value", options)).await);
            outcomes.push(outcome(client.get(key.as_str(), None)).await);
            sleep(Duration::from_millis(200)).await;
        }
        outcomes
    };
    tokio::select! {
        outcomes = requests => outcomes,
        () = renew => panic!("the lease of the client of {endpoint} is lost"),
    }
}

/// Renews `lease` until it is lost. Like etcd's Go client, opens a new stream after an error.
async fn keep_alive(mut client: LeaseClient, lease: i64) {
    loop {
        match client.keep_alive(lease).await {
            Ok((mut requests, mut responses)) => loop {
                sleep(Duration::from_secs(LEASE_TTL_SECS as u64 / 3)).await;
                let _ = requests.keep_alive().await;
                match responses.message().await {
                    Ok(Some(response)) if response.ttl() > 0 => {}
                    Ok(Some(_)) => return,
                    Ok(None) | Err(_) => break,
                }
            },
            Err(etcd_client::Error::LeaseKeepAliveError(_)) => return,
            Err(_) => sleep(Duration::from_millis(500)).await,
        }
    }
}

async fn outcome<T>(
    request: impl Future<Output = Result<T, etcd_client::Error>>,
) -> Result<(), String> {
    match timeout(LIGHT_TIMEOUT, Box::pin(request)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(etcd_client::Error::GRpcStatus(status))) => Err(status.message().to_owned()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("no response in time".to_owned()),
    }
}
