//! Tests the `etcd-client` crate against 3 members with mutual TLS and authentication, and against
//! a port that serves both TLS and plaintext.

use std::{collections::BTreeSet, time::Duration};

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, Error, GetOptions, LeaseTimeToLiveOptions,
    LockOptions, Permission, PermissionType, ProclaimOptions, PutOptions, ResignOptions, Txn,
    TxnOp, WatchOptions, WatchResponse, WatchStream,
};
use members::{Cluster, Setup};
use orrery_testkit::{
    members,
    wait::{DEADLINE, expect, until},
};
use tokio::time::{sleep, timeout};
use tonic::Code;

const TOKEN_TTL: Duration = Duration::from_secs(10);

/// Starts a cluster with the users `root` and `app`. `app` has access only to the prefix `app/`.
async fn start(flags: &[&str]) -> Cluster {
    let mut setup = Setup::secure(3);
    // At the default cost, logins time out on a busy machine.
    setup.flags.push("--bcrypt-cost=4".to_owned());
    setup.flags.extend(flags.iter().map(|&flag| flag.to_owned()));
    let cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    for user in ["root", "app"] {
        client.user_add(user, password(user), None).await.unwrap();
        client.role_add(user).await.unwrap();
        client.user_grant_role(user, user).await.unwrap();
    }
    let prefix = Permission::new(PermissionType::Readwrite, "app/").with_prefix();
    client.role_grant_permission("app", prefix).await.unwrap();
    client.auth_enable().await.unwrap();
    cluster
}

fn password(user: &str) -> String {
    format!("password of {user}")
}

fn options(cluster: &Cluster, user: &str) -> ConnectOptions {
    cluster.client_options().with_user(user, password(user)).with_auto_token_refresh(true)
}

async fn connect(cluster: &Cluster, user: &str) -> Client {
    Client::connect(cluster.endpoints(), Some(options(cluster, user))).await.unwrap()
}

async fn connect_to(cluster: &Cluster, i: usize, user: &str) -> Client {
    Client::connect([cluster.endpoint(i)], Some(options(cluster, user))).await.unwrap()
}

#[track_caller]
fn assert_status<T>(outcome: Result<T, Error>, code: Code, text: &str) {
    match outcome {
        Err(Error::GRpcStatus(status)) => {
            assert_eq!((status.code(), status.message()), (code, text));
        }
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("expected an error: {text}"),
    }
}

#[track_caller]
fn assert_denied<T>(outcome: Result<T, Error>) {
    assert_status(outcome, Code::PermissionDenied, "etcdserver: permission denied");
}

#[tokio::test]
async fn permitted_requests_succeed() {
    let cluster = start(&[]).await;
    let mut app = connect(&cluster, "app").await;
    app.put("app/a", "1", None).await.unwrap();
    let all = app.get("app/", Some(GetOptions::new().with_prefix())).await.unwrap();
    assert_eq!(all.kvs()[0].value(), b"1");
    let swap = Txn::new()
        .when([Compare::value("app/a", CompareOp::Equal, "1")])
        .and_then([TxnOp::put("app/a", "2", None), TxnOp::get("app/a", None)]);
    assert!(app.txn(swap).await.unwrap().succeeded());

    let from_start = WatchOptions::new().with_prefix().with_start_revision(1);
    let mut watch = app.watch("app/", Some(from_start)).await.unwrap();
    let mut values = Vec::new();
    while values.len() < 2 {
        let resp = timeout(DEADLINE, watch.message()).await.unwrap().unwrap().unwrap();
        values.extend(resp.events().iter().map(|event| event.kv().unwrap().value().to_vec()));
    }
    assert_eq!(values, [b"1", b"2"]);

    let lease = app.lease_grant(600, None).await.unwrap().id();
    app.put("app/leased", "", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let (mut keeper, mut renewals) = app.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl(), 600);
    let with_keys = LeaseTimeToLiveOptions::new().with_keys();
    let resp = app.lease_time_to_live(lease, Some(with_keys)).await.unwrap();
    assert_eq!(resp.keys(), [b"app/leased"]);
    app.lease_revoke(lease).await.unwrap();

    assert_eq!(app.member_list().await.unwrap().members().len(), 3);
    assert_eq!(app.status().await.unwrap().errors(), [""; 0]);
}

#[tokio::test]
async fn locks_and_elections_respect_permissions() {
    let cluster = start(&[]).await;
    let (mut app, mut other) = (connect(&cluster, "app").await, connect(&cluster, "app").await);
    let lease = app.lease_grant(600, None).await.unwrap().id();
    let owned = LockOptions::new().with_lease(lease);
    let held = app.lock("app/lock", Some(owned.clone())).await.unwrap();
    let mut contender = other.clone();
    let waiter = tokio::spawn(async move { contender.lock("app/lock", None).await });
    until("a second key in the queue", async || {
        let queue = app.get("app/lock/", Some(GetOptions::new().with_prefix())).await.unwrap();
        expect(queue.count() == 2, queue.count())
    })
    .await;
    let released = app.unlock(held.key()).await.unwrap().header().unwrap().revision();
    let acquired = waiter.await.unwrap().unwrap().header().unwrap().revision();
    assert!(acquired >= released, "acquired at revision {acquired}, released at {released}");
    assert_status(
        app.lock("other/lock", Some(owned)).await,
        Code::Unknown,
        "etcdserver: permission denied",
    );

    let campaign = app.campaign("app/election", "one", lease).await.unwrap();
    let mut observed = other.observe("app/election").await.unwrap();
    let first = timeout(DEADLINE, observed.message()).await.unwrap().unwrap().unwrap();
    assert_eq!(first.kv().unwrap().value(), b"one");
    let resign = ResignOptions::new().with_leader(campaign.leader().unwrap().clone());
    app.resign(Some(resign)).await.unwrap();
    assert_status(other.leader("app/election").await, Code::Unknown, "election: no leader");
}

#[tokio::test]
async fn denies_unpermitted_requests() {
    let cluster = start(&[]).await;
    let mut app = connect(&cluster, "app").await;
    assert_denied(app.put("other", "", None).await);
    assert_denied(app.get("app/", Some(GetOptions::new().with_from_key())).await);
    assert_denied(app.delete("other", None).await);
    assert_denied(app.txn(Txn::new().and_then([TxnOp::put("other", "", None)])).await);
    assert_denied(app.hash_kv(0).await);
    assert_denied(app.defragment().await);
    assert_denied(app.member_remove(1).await);
    assert_denied(app.user_list().await);
    assert_denied(app.auth_disable().await);
    let reason = match app.watch("other", None).await {
        Ok(mut stream) => stream.message().await.unwrap().unwrap().cancel_reason().to_owned(),
        Err(error) => error.to_string(),
    };
    assert!(reason.contains("permission denied"), "{reason}");

    let wrong = cluster.client_options().with_user("app", "wrong");
    assert_status(
        Client::connect(cluster.endpoints(), Some(wrong)).await,
        Code::InvalidArgument,
        "etcdserver: authentication failed, invalid user ID or password",
    );
    // The certificate's common name is not a user.
    assert_denied(cluster.client(0).await.put("app/a", "", None).await);
    // Another member may apply the change later.
    let mut root = connect_to(&cluster, 0, "root").await;
    root.put("other", "", None).await.unwrap();
    root.auth_disable().await.unwrap();
    cluster.client(0).await.put("app/a", "", None).await.unwrap();
}

#[tokio::test]
async fn clients_reauthenticate_after_token_expiry() {
    let cluster = start(&["--auth-token-ttl=10"]).await;
    let mut fresh = connect(&cluster, "app").await;
    let stale = options(&cluster, "app").with_auto_token_refresh(false);
    // One member, because each counts the TTL from when it has applied the login.
    let mut stale = Client::connect([cluster.endpoint(0)], Some(stale)).await.unwrap();
    let mut watch = open(&mut fresh, "app/a").await;
    let lease = fresh.lease_grant(600, None).await.unwrap().id();
    for round in 0..2 {
        until("a read with a new token", async || {
            stale.refresh_token().await?;
            stale.get("app/a", None).await
        })
        .await;
        let (mut keeper, mut renewals) = fresh.lease_keep_alive(lease).await.unwrap();
        sleep(TOKEN_TTL + Duration::from_secs(2)).await;
        fresh.put("app/a", format!("{round}"), None).await.unwrap();
        let text = "etcdserver: invalid auth token";
        assert_status(stale.get("app/a", None).await, Code::Unauthenticated, text);
        // Every keep-alive is checked against its stream's token; a watch outlasts it.
        keeper.keep_alive().await.unwrap();
        assert_status(renewals.message().await, Code::Unauthenticated, text);
        let resp = loop {
            let resp = timeout(DEADLINE, watch.message()).await.unwrap().unwrap().unwrap();
            if !resp.events().is_empty() {
                break resp;
            }
        };
        let value = resp.events()[0].kv().unwrap().value_str().unwrap().to_owned();
        assert_eq!(value, round.to_string());
    }
}

async fn next(watch: &mut WatchStream) -> Result<WatchResponse, Error> {
    timeout(DEADLINE, watch.message()).await.unwrap().map(Option::unwrap)
}

async fn open(client: &mut Client, key: &str) -> WatchStream {
    let mut watch = client.watch(key, None).await.unwrap();
    assert!(next(&mut watch).await.unwrap().created());
    watch
}

#[tokio::test]
async fn revocation_cancels_only_the_affected_streams_and_watchers() {
    let cluster = start(&[]).await;
    // One member, because another may not have applied the latest change yet.
    let connect = async |user| connect_to(&cluster, 0, user).await;
    let (mut root, mut app) = (connect("root").await, connect("app").await);
    root.role_add("guest").await.unwrap();
    root.role_grant_permission("guest", Permission::read("public")).await.unwrap();
    root.user_grant_role("app", "guest").await.unwrap();
    let lease = root.lease_grant(600, None).await.unwrap().id();
    let leader = root.campaign("app/election", "old", lease).await.unwrap().take_leader().unwrap();
    let mut observer = app.observe("app/election").await.unwrap();
    observer.message().await.unwrap().unwrap();
    let mut watch = open(&mut app, "app/secret").await;
    watch.watch("public", None).await.unwrap();
    let public = next(&mut watch).await.unwrap().watch_id();

    root.user_revoke_role("app", "app").await.unwrap();
    root.put("app/secret", "new", None).await.unwrap();
    root.proclaim("new", Some(ProclaimOptions::new().with_leader(leader))).await.unwrap();
    let canceled = next(&mut watch).await.unwrap();
    assert!(canceled.canceled() && canceled.events().is_empty(), "{canceled:?}");
    assert!(canceled.cancel_reason().ends_with("permission denied"), "{canceled:?}");
    assert_status(observer.message().await, Code::Unknown, "etcdserver: permission denied");
    root.put("public", "new", None).await.unwrap();
    let event = next(&mut watch).await.unwrap();
    assert_eq!((event.watch_id(), event.events().len()), (public, 1));

    // These end a stream, even if it is idle.
    let revoked = "etcdserver: the credentials of this stream are no longer valid; open a new one";
    root.user_change_password("app", password("app")).await.unwrap();
    assert_status(next(&mut watch).await, Code::Unavailable, revoked);
    let mut watch = open(&mut connect("app").await, "public").await;
    root.user_delete("app").await.unwrap();
    assert_status(next(&mut watch).await, Code::Unavailable, revoked);
    root.auth_disable().await.unwrap();
    let mut anonymous = cluster.client(0).await;
    anonymous.get("public", None).await.unwrap();
    let mut watch = open(&mut anonymous, "public").await;
    anonymous.auth_enable().await.unwrap();
    assert_status(next(&mut watch).await, Code::Unavailable, revoked);
}

/// Writes keys until `count` more are acknowledged. Retries timeouts and unavailability, and panics
/// on other errors.
async fn write(client: &mut Client, written: &mut BTreeSet<String>, count: usize) {
    for _ in 0..count {
        let key = format!("app/w/{:05}", written.len());
        until("a write", async || {
            match timeout(Duration::from_secs(3), client.put(key.clone(), "", None)).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(Error::GRpcStatus(status))) => {
                    // tonic reports a connection that breaks mid-call as a transport error.
                    let is_transport = status.message() == "transport error";
                    assert!(is_transport || status.code() == Code::Unavailable, "{status:?}");
                    Err(status.to_string())
                }
                Ok(Err(other)) => panic!("{other}"),
                Err(elapsed) => Err(elapsed.to_string()),
            }
        })
        .await;
        written.insert(key);
    }
}

/// Both URLs are configured while clients migrate to TLS.
#[tokio::test]
async fn one_port_serves_tls_and_plaintext() {
    let mut cluster = Setup::secure(1).prepare();
    let address = cluster.client_address(0);
    let urls = format!("--listen-client-urls=http://{address},https://{address}");
    cluster.set_member_flags(0, &[&urls]);
    cluster.restart(&[0]).await.unwrap_or_else(|err| panic!("{err}"));
    cluster.client(0).await.put("key", "by TLS", None).await.unwrap();
    let mut plain = members::client(&format!("http://{address}")).await;
    let resp = plain.get("key", None).await.unwrap();
    assert_eq!(resp.kvs()[0].value(), b"by TLS");
}

#[tokio::test]
async fn tokens_leases_and_watches_survive_leader_loss() {
    let mut cluster = start(&[]).await;
    let leader = cluster.leader().await;
    let mut app = connect(&cluster, "app").await;
    let lease = app.lease_grant(300, None).await.unwrap().id();
    app.put("app/leased", "", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let mut follower = connect_to(&cluster, (leader + 1) % 3, "app").await;
    let prefix = WatchOptions::new().with_prefix();
    let mut watch = follower.watch("app/w/", Some(prefix)).await.unwrap();
    assert!(next(&mut watch).await.unwrap().created());

    let mut written = BTreeSet::new();
    write(&mut app, &mut written, 50).await;
    cluster.kill(&[leader]);
    write(&mut app, &mut written, 50).await;
    let (mut keeper, mut renewals) = follower.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl(), 300);
    cluster.restart(&[leader]).await.unwrap();
    write(&mut app, &mut written, 50).await;

    let mut seen = BTreeSet::new();
    while seen.len() < written.len() {
        let response = timeout(DEADLINE, watch.message()).await.unwrap().unwrap().unwrap();
        let keys = response.events().iter().map(|event| event.kv().unwrap().key_str().unwrap());
        seen.extend(keys.map(str::to_owned));
    }
    assert_eq!(seen, written);
    let resp = app.lease_time_to_live(lease, None).await.unwrap();
    assert!(resp.ttl() > 0, "lease expired");
}
