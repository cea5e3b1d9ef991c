//! Tests of forced recovery after permanent quorum loss. One survivor becomes a new cluster, and
//! the other members are rejected until they rejoin.

use std::process::{Command, Stdio};

use etcd_client::GetOptions;
use futures::{StreamExt, stream};
use orrery_proto::{
    etcdserverpb::{
        PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
        kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion,
    },
    region::RegionsShowRequest,
};
use tempfile::TempDir;
use tonic::{Code, Request, Status, Streaming};

use crate::regions::{
    EAST, JAPAN, WEST, eligibility::pin_leader, enable_auth, priorities, regions, run_err, setup,
    start_three, tool, tool_at, wait_for, wait_leader_in, wait_published,
};
use orrery_testkit::{
    load::{LIGHT, Load},
    members::Cluster,
    wait::{expect, until, until_blocking},
};

const EVICTED: &str = "the cluster lost quorum and was recovered by force without this member";

/// The revision bump of a recovery. Exceeds any revision that clients can have seen.
const REV_BUMP: i64 = 1_000_000_000;

/// Metadata key of the session token, in requests and responses.
const TOKEN: &str = "x-ms-session-token";

/// Reads at session consistency and returns the next token.
async fn read(cluster: &Cluster, i: usize, token: Option<&str>) -> Result<String, Status> {
    let mut request = Request::new(RangeRequest { key: "w".into(), ..RangeRequest::default() });
    request.metadata_mut().insert("x-consistency", "session".parse().unwrap());
    if let Some(token) = token {
        request.metadata_mut().insert(TOKEN, token.parse().unwrap());
    }
    let resp = KvClient::new(cluster.channel(i).await).range(request).await?;
    Ok(resp.metadata().get(TOKEN).unwrap().to_str().unwrap().to_owned())
}

/// Opens a watch on all keys from `start_revision`, and waits until it is created.
async fn watch(cluster: &Cluster, i: usize, start_revision: i64) -> Streaming<WatchResponse> {
    let all = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) };
    let requests = stream::once(async { create }).chain(stream::pending());
    let mut watch = WatchClient::new(cluster.channel(i).await).watch(requests).await.unwrap();
    assert!(watch.get_mut().message().await.unwrap().unwrap().created);
    watch.into_inner()
}

/// Writes a key. Returns the new revision and the cluster ID.
async fn put(cluster: &Cluster, i: usize) -> (i64, u64) {
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let resp = KvClient::new(cluster.channel(i).await).put(put).await.unwrap();
    let header = resp.into_inner().header.unwrap();
    (header.revision, header.cluster_id)
}

/// Writes a key, retrying across leader changes.
pub(crate) async fn wait_writable(cluster: &Cluster, i: usize) {
    until("a write", async || cluster.client(i).await.put("k", "v", None).await).await;
}

async fn wait_leaderless(cluster: &Cluster, i: usize) {
    let mut regions = regions(cluster, i).await;
    wait_for(&mut regions, "there is no leader", |status| status.leader == 0).await;
}

/// Returns the keys that a [`Load`] has written.
async fn keys(cluster: &Cluster, i: usize) -> Vec<String> {
    let all = GetOptions::new().with_prefix().with_keys_only();
    let response = cluster.client(i).await.get("load/", Some(all)).await.unwrap();
    response.kvs().iter().map(|kv| kv.key_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_recovers_with_revision_bump_and_others_rejoin() {
    let mut cluster = start_three().await;
    let (_, old_cluster) = put(&cluster, 2).await;
    let load = Load::start(vec![cluster.channel(0).await], LIGHT);
    until("100 keys", async || expect(keys(&cluster, 2).await.len() >= 100, "fewer")).await;
    let before = keys(&cluster, 2).await;
    let token = read(&cluster, 2, None).await.unwrap();
    let seen: i64 = token.rsplit(':').next().unwrap().parse().unwrap();
    // Simulates a client that saw later revisions on a lost member.
    let ahead = seen + 100_000;
    cluster.kill(&[0, 1]);
    drop(load);
    wait_leaderless(&cluster, 2).await;
    let mut old_watch = watch(&cluster, 2, ahead).await;

    check_dry_run(&cluster);
    check_live_member_blocks_recovery(&cluster);
    let pid = cluster.pid(2);
    let output = tool(&cluster, &["recover", "--accept-data-loss"]);
    let out = String::from_utf8(output.stdout).unwrap();
    assert!(out.starts_with("m2 is serving as a single-member cluster: "), "{out}");
    assert_eq!((output.status.code(), cluster.pid(2)), (Some(0), pid));

    let (revision, new_cluster) = put(&cluster, 2).await;
    assert!(revision > seen + REV_BUMP && revision < seen + REV_BUMP + 100_000, "{revision}");
    assert_ne!(new_cluster, old_cluster);
    let stored = keys(&cluster, 2).await;
    assert!(before.iter().all(|key| stored.contains(key)));
    let mut japan = regions(&cluster, 2).await;
    let now = wait_leader_in(&mut japan, JAPAN).await;
    assert_eq!(priorities(now.account), "japaneast eastus westeurope");

    // Old revisions and session tokens are rejected, not misinterpreted.
    while let Ok(Some(_)) = old_watch.message().await {}
    let mut new_watch = watch(&cluster, 2, ahead).await;
    let canceled = new_watch.message().await.unwrap().unwrap();
    assert!(canceled.canceled && canceled.compact_revision >= seen + REV_BUMP, "{canceled:?}");
    let old_session = read(&cluster, 2, Some(&token)).await.unwrap_err();
    assert_eq!(old_session.code(), Code::FailedPrecondition);
    assert!(old_session.message().contains("of another epoch"), "{old_session}");
    let next = read(&cluster, 2, None).await.unwrap();
    assert!(next.starts_with(&format!("{new_cluster:x}:1:")), "{next}");
    assert_eq!(read(&cluster, 2, Some(&next)).await.unwrap(), next);

    check_evicted(&mut cluster, &stored).await;
    rejoin(&mut cluster, &stored).await;
}

fn check_dry_run(cluster: &Cluster) {
    let report = tool(cluster, &["recover"]);
    let (out, error) = (String::from_utf8(report.stdout), String::from_utf8(report.stderr));
    let (out, error) = (out.unwrap(), error.unwrap());
    assert!(out.contains("1 of 3 voters respond: no majority; m2 has the most recent"), "{out}");
    assert!(
        error.starts_with("Error: nothing was changed; --accept-data-loss makes m2"),
        "{error}"
    );
    assert_eq!((error.lines().count(), report.status.code()), (1, Some(5)));
    let report = tool(cluster, &["recover", "-w", "json"]);
    let report: serde_json::Value = serde_json::from_slice(&report.stdout).unwrap();
    let responds = |region: &str| {
        let mut members = report["members"].as_array().unwrap().iter();
        members.find(|member| member["region"] == region).unwrap()["answers"].as_bool()
    };
    assert_eq!([EAST, WEST, JAPAN].map(responds), [Some(false), Some(false), Some(true)]);
}

/// Recovery is rejected if a member's client URL responds, even though the survivor has no peer
/// connection to it.
fn check_live_member_blocks_recovery(cluster: &Cluster) {
    let (dir, url) = (TempDir::new().unwrap(), cluster.endpoint(0));
    let mut stand_in = Command::new(orrery_testkit::orrery())
        .arg(format!("--data-dir={}", dir.path().join("data").display()))
        .arg(format!("--listen-client-urls={url}"))
        .arg(format!("--advertise-client-urls={url}"))
        .arg("--listen-peer-urls=http://127.0.0.1:0")
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    until_blocking("the stand-in", || {
        expect(tool_at(&url, &["list"]).status.success(), "no reply")
    });
    let output = tool_at(&cluster.endpoint(2), &["recover", "--accept-data-loss"]);
    stand_in.kill().unwrap();
    stand_in.wait().unwrap();
    let out = String::from_utf8(output.stderr).unwrap();
    assert!(out.starts_with("Error: nothing was changed: m0 is not lost, it responds at"), "{out}");
}

/// Evicted members can neither restart with their data nor bootstrap the old cluster again.
async fn check_evicted(cluster: &mut Cluster, stored: &[String]) {
    for i in [0, 1] {
        cluster.spawn(i);
    }
    for i in [0, 1] {
        assert!(cluster.wait_exit(i).await.success());
        assert!(cluster.log(i).contains(EVICTED));
        cluster.wipe(i);
    }
    for i in [0, 1] {
        cluster.spawn(i);
        assert!(!cluster.wait_exit(i).await.success());
        let log = cluster.log(i);
        let error = log.lines().find(|line| line.contains("exists: according to http"));
        assert!(error.is_some_and(|line| line.contains("it was recovered by force")), "{log}");
    }
    assert_eq!(keys(cluster, 2).await, stored);
}

async fn rejoin(cluster: &mut Cluster, stored: &[String]) {
    let mut survivor = cluster.client(2).await;
    for (joined, i) in [(1, 0), (2, 1)] {
        cluster.wipe(i);
        // Rejected until the previous member has been connected for a while.
        until("the addition", async || survivor.member_add([cluster.peer_url(i)], None).await)
            .await;
        cluster.mark_joining(i);
        cluster.restart(&[i]).await.unwrap();
        assert_eq!(keys(cluster, i).await, stored);
        // The Raft configuration trails the member list. The new member votes only once promoted.
        let is_promoted = |log: &str| log.matches("Some(Promote(").count() >= joined;
        cluster.wait_log_until(2, "the promotion", is_promoted).await;
    }
    // Any two members form a quorum again.
    cluster.kill(&[2]);
    wait_writable(cluster, 0).await;
    assert_eq!(keys(cluster, 1).await, stored);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_recovery_while_quorum_responds() {
    let mut cluster = start_three().await;
    let force = ["recover", "--accept-data-loss"];
    let (out, status) = run_err(&cluster, &force);
    assert_eq!(out, "Error: member m0 in eastus is the leader: there is nothing to recover");
    assert_eq!(status, Some(5));
    // Leave two members that do not campaign automatically.
    let mut west = regions(&cluster, 1).await;
    pin_leader(&cluster, &mut west).await;
    cluster.kill(&[0]);
    // The CLI prefers a member that still reports a leader.
    wait_leaderless(&cluster, 1).await;
    wait_leaderless(&cluster, 2).await;
    let (out, _) = run_err(&cluster, &force);
    assert!(out.starts_with("Error: a majority of voters is reachable (m"), "{out}");
    assert!(out.contains("m1 in westeurope") && out.contains("m2 in japaneast"), "{out}");
    assert_eq!(west.show(RegionsShowRequest {}).await.unwrap().get_ref().members.len(), 3);
}

async fn make_leader(cluster: &Cluster, i: usize) {
    let target = cluster.client(i).await.status().await.unwrap();
    let target = target.header().unwrap().member_id();
    let mut leader = cluster.leader().await;
    while leader != i {
        // Fails if that member has just lost leadership.
        let _ = cluster.client(leader).await.move_leader(target).await;
        leader = cluster.leader().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_quorum_is_not_reported() {
    let mut cluster = setup(&[EAST, WEST, JAPAN, JAPAN]).start().await;
    Box::pin(make_leader(&cluster, 2)).await;
    cluster.kill(&[0, 1]);
    for i in [2, 3] {
        wait_leaderless(&cluster, i).await;
    }
    // One returning member restores the quorum.
    cluster.restart(&[0]).await.unwrap();
    wait_writable(&cluster, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_picks_freshest_survivor_and_requires_root() {
    let mut cluster = setup(&[EAST, WEST, JAPAN, JAPAN]).start().await;
    // Member 3 must know all members but miss the later writes. So the leader must be a member that
    // is killed, or it would catch member 3 up.
    wait_published(&mut regions(&cluster, 3).await).await;
    // Stop cleanly, so that the member persists its state.
    cluster.stop(3).await;
    Box::pin(make_leader(&cluster, 0)).await;
    wait_writable(&cluster, 0).await;
    enable_auth(&cluster, 0).await;
    cluster.kill(&[0, 1]);
    cluster.spawn(3);
    // Wait until both survivors see each other and no leader.
    let dry_run = ["recover", "--user", "root:p"];
    let expected = b"Error: nothing was changed; --accept-data-loss makes m2";
    for i in [2, 3] {
        until("the dry run", async || {
            let out = tool_at(&cluster.endpoint(i), &dry_run).stderr;
            expect(out.starts_with(expected), String::from_utf8_lossy(&out))
        })
        .await;
    }

    #[track_caller]
    fn check(cluster: &Cluster, i: usize, login: &str, expected: &str) {
        let arguments = ["recover", "--accept-data-loss", "--user", login];
        let output = tool_at(&cluster.endpoint(i), &arguments);
        let (out, error) = (String::from_utf8(output.stdout), String::from_utf8(output.stderr));
        let out = out.unwrap() + &error.unwrap();
        assert!(out.starts_with(expected), "{login}: {out}");
    }
    check(&cluster, 2, "", "Error: etcdserver: user name is empty");
    check(&cluster, 2, "alice:p", "Error: etcdserver: permission denied");
    check(&cluster, 2, "root:x", "Error: etcdserver: authentication failed");
    // Member 3 has no users yet, but knows that member 2 has a longer log.
    check(&cluster, 3, "root:p", "m2 is serving as a single-member cluster: ");
    assert!(cluster.wait_exit(3).await.success());
    assert!(cluster.log(3).contains(EVICTED));
}
