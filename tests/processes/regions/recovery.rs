//! Tests of forced recovery after permanent quorum loss. One survivor becomes a new cluster, and
//! the other members are rejected until they rejoin.

use std::{
    process::{Command, Stdio},
    time::Instant,
};

use base::proto::{
    etcdserverpb::{
        PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
        kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion,
    },
    region::{RegionsShowRequest, RegionsShowResponse},
};
use futures::{StreamExt, stream};
use tempfile::TempDir;
use tokio::time::sleep;
use tonic::{Code, Request, Status, Streaming};

use crate::regions::{
    DEADLINE, EAST, JAPAN, POLL, WEST, Writer, channel, eligibility::stay_put, keys, refused,
    regions, setup, shown, three, tool, tool_at, until, until_led_from, with_users,
};
use testkit::members::Cluster;

const LEFT_OUT: &str = "the cluster was recovered by force without this member";

/// The revision bump of a recovery. Exceeds any revision that clients can have seen.
const SKIPPED: i64 = 1_000_000_000;

/// Metadata key of the session token, in requests and responses.
const TOKEN: &str = "x-ms-session-token";

/// Reads at session consistency and returns the next token.
async fn read(cluster: &Cluster, at: usize, token: Option<&str>) -> Result<String, Status> {
    let mut request = Request::new(RangeRequest { key: "w".into(), ..RangeRequest::default() });
    request.metadata_mut().insert("x-consistency", "session".parse().unwrap());
    if let Some(token) = token {
        request.metadata_mut().insert(TOKEN, token.parse().unwrap());
    }
    let answer = KvClient::new(channel(cluster, at).await).range(request).await?;
    Ok(answer.metadata().get(TOKEN).unwrap().to_str().unwrap().to_owned())
}

/// Opens a watch on all keys from `start_revision`, and waits until it is created.
async fn watch(cluster: &Cluster, at: usize, start_revision: i64) -> Streaming<WatchResponse> {
    let all = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) };
    let requests = stream::once(async { create }).chain(stream::pending());
    let mut watch = WatchClient::new(channel(cluster, at).await).watch(requests).await.unwrap();
    assert!(watch.get_mut().message().await.unwrap().unwrap().created);
    watch.into_inner()
}

/// Writes a key. Returns the new revision and the cluster ID.
async fn put(cluster: &Cluster, at: usize) -> (i64, u64) {
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let answer = KvClient::new(channel(cluster, at).await).put(put).await.unwrap();
    let header = answer.into_inner().header.unwrap();
    (header.revision, header.cluster_id)
}

/// Writes a key, retrying across leader changes.
pub(crate) async fn until_written(cluster: &Cluster, at: usize) {
    let begun = Instant::now();
    while cluster.client(at).await.put("k", "v", None).await.is_err() {
        assert!(begun.elapsed() < DEADLINE, "no leader");
    }
}

async fn until_leaderless(cluster: &Cluster, at: usize) {
    let mut regions = regions(cluster, at).await;
    until(&mut regions, "without a leader", |shown| shown.leader == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_goes_on_alone_where_nobody_has_been_and_the_others_join_anew() {
    let mut cluster = three().await;
    let (_, old_cluster) = put(&cluster, 2).await;
    let writer = Writer::start(cluster.client(0).await);
    while keys(&cluster, 2).await.len() < 100 {
        sleep(POLL).await;
    }
    let before = keys(&cluster, 2).await;
    let token = read(&cluster, 2, None).await.unwrap();
    let seen: i64 = token.rsplit(':').next().unwrap().parse().unwrap();
    // Simulates a client that saw later revisions on a lost member.
    let ahead = seen + 100_000;
    cluster.kill(&[0, 1]);
    writer.stop().await;
    until_leaderless(&cluster, 2).await;
    let mut old_watch = watch(&cluster, 2, ahead).await;

    report_and_change_nothing(&cluster);
    one_that_answers_is_not_lost(&cluster);
    let pid = cluster.pid(2);
    let done = tool(&cluster, &["force-recover", "--accept-data-loss"]);
    let said = String::from_utf8(done.stdout).unwrap();
    assert!(said.starts_with("m2 is a cluster of its own and serves: "), "{said}");
    assert_eq!((done.status.code(), cluster.pid(2)), (Some(0), pid));

    let (revision, new_cluster) = put(&cluster, 2).await;
    assert!(revision > seen + SKIPPED && revision < seen + SKIPPED + 100_000, "{revision}");
    assert_ne!(new_cluster, old_cluster);
    let kept = keys(&cluster, 2).await;
    assert!(before.iter().all(|number| kept.contains(number)));
    let mut japan = regions(&cluster, 2).await;
    let now = until_led_from(&mut japan, JAPAN).await;
    assert_eq!(shown(now.account), "japaneast eastus westeurope");

    // Old revisions and session tokens are rejected, not misinterpreted.
    while let Ok(Some(_)) = old_watch.message().await {}
    let mut again = watch(&cluster, 2, ahead).await;
    let canceled = again.message().await.unwrap().unwrap();
    assert!(canceled.canceled && canceled.compact_revision >= seen + SKIPPED, "{canceled:?}");
    let old_session = read(&cluster, 2, Some(&token)).await.unwrap_err();
    assert_eq!(old_session.code(), Code::FailedPrecondition);
    assert!(old_session.message().contains("of another epoch"), "{old_session}");
    let next = read(&cluster, 2, None).await.unwrap();
    assert!(next.starts_with(&format!("{new_cluster:x}:1:")), "{next}");
    assert_eq!(read(&cluster, 2, Some(&next)).await.unwrap(), next);

    the_others_have_no_place(&mut cluster, &kept).await;
    they_join_anew(&mut cluster, &kept).await;
}

fn report_and_change_nothing(cluster: &Cluster) {
    let report = tool(cluster, &["force-recover"]);
    let (said, error) = (String::from_utf8(report.stdout), String::from_utf8(report.stderr));
    let (said, error) = (said.unwrap(), error.unwrap());
    assert!(said.contains("1 of 3 voters answer: no majority; m2 has the most"), "{said}");
    assert!(
        error.starts_with("Error: nothing was changed; --accept-data-loss makes m2"),
        "{error}"
    );
    assert_eq!((error.lines().count(), report.status.code()), (1, Some(5)));
    let report = tool(cluster, &["force-recover", "-w", "json"]);
    let report: serde_json::Value = serde_json::from_slice(&report.stdout).unwrap();
    let answers = |region: &str| {
        let mut members = report["members"].as_array().unwrap().iter();
        members.find(|member| member["region"] == region).unwrap()["answers"].as_bool()
    };
    assert_eq!([EAST, WEST, JAPAN].map(answers), [Some(false), Some(false), Some(true)]);
}

/// Recovery is rejected if a member's client URL responds, even though the survivor has no peer
/// connection to it.
fn one_that_answers_is_not_lost(cluster: &Cluster) {
    let (home, url) = (TempDir::new().unwrap(), cluster.endpoint(0));
    let mut stand_in = Command::new(testkit::orrery())
        .arg(format!("--data-dir={}", home.path().join("data").display()))
        .arg(format!("--listen-client-urls={url}"))
        .arg(format!("--advertise-client-urls={url}"))
        .arg("--listen-peer-urls=http://127.0.0.1:0")
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let begun = Instant::now();
    while !tool_at(&url, &["list"]).status.success() {
        assert!(begun.elapsed() < DEADLINE, "stand-in did not start");
    }
    let output = tool_at(&cluster.endpoint(2), &["force-recover", "--accept-data-loss"]);
    stand_in.kill().unwrap();
    stand_in.wait().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(
        said.starts_with("Error: nothing was changed: m0 is not lost, it answers at"),
        "{said}"
    );
}

/// Evicted members can neither restart with their data nor bootstrap the old cluster again.
async fn the_others_have_no_place(cluster: &mut Cluster, kept: &[u64]) {
    for at in [0, 1] {
        cluster.spawn(at);
    }
    for at in [0, 1] {
        assert!(cluster.ended(at).await.success());
        assert!(cluster.log(at).contains(LEFT_OUT));
        cluster.wipe(at);
    }
    for at in [0, 1] {
        cluster.spawn(at);
        assert!(!cluster.ended(at).await.success());
        assert!(cluster.log(at).contains("exists: it was recovered by force, as http"));
    }
    assert_eq!(keys(cluster, 2).await, kept);
}

async fn they_join_anew(cluster: &mut Cluster, kept: &[u64]) {
    let mut survivor = cluster.client(2).await;
    for (joined, at) in [(1, 0), (2, 1)] {
        cluster.wipe(at);
        // Rejected until the previous member has been connected for a while.
        let begun = Instant::now();
        while let Err(refused) = survivor.member_add([cluster.peer_url(at)], None).await {
            assert!(begun.elapsed() < DEADLINE, "{refused}");
            sleep(POLL).await;
        }
        cluster.join(at);
        cluster.restart(&[at]).await.unwrap();
        assert_eq!(keys(cluster, at).await, kept);
        // The Raft configuration trails the member list. The new member votes only once promoted.
        let begun = Instant::now();
        while cluster.log(2).matches("Some(Promote(").count() < joined {
            assert!(begun.elapsed() < DEADLINE, "m{at} does not vote");
            sleep(POLL).await;
        }
    }
    // Any two members form a quorum again.
    cluster.kill(&[2]);
    until_written(cluster, 0).await;
    assert_eq!(keys(cluster, 1).await, kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_recovered_by_force_while_a_majority_answers() {
    let mut cluster = three().await;
    let force = ["force-recover", "--accept-data-loss"];
    let (said, status) = refused(&cluster, &force);
    assert_eq!(said, "Error: member m0 in eastus leads: there is nothing to recover");
    assert_eq!(status, Some(5));
    // Leave two members that do not campaign automatically.
    let mut west = regions(&cluster, 1).await;
    stay_put(&cluster, &mut west).await;
    cluster.kill(&[0]);
    // The CLI prefers a member that still reports a leader.
    until_leaderless(&cluster, 1).await;
    until_leaderless(&cluster, 2).await;
    let (said, _) = refused(&cluster, &force);
    assert!(said.starts_with("Error: a majority of the voters answers (m"), "{said}");
    assert!(said.contains("m1 in westeurope") && said.contains("m2 in japaneast"), "{said}");
    assert_eq!(west.show(RegionsShowRequest {}).await.unwrap().get_ref().members.len(), 3);
}

async fn until_led_by(cluster: &Cluster, at: usize) {
    let heir = cluster.client(at).await.status().await.unwrap();
    let heir = heir.header().unwrap().member_id();
    let mut leader = cluster.leader().await;
    while leader != at {
        // Fails if that member has just lost leadership.
        let _ = cluster.client(leader).await.move_leader(heir).await;
        leader = cluster.leader().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_believes_in_a_leader_that_has_lost_its_majority() {
    let mut cluster = setup(&[EAST, WEST, JAPAN, JAPAN]).start().await;
    Box::pin(until_led_by(&cluster, 2)).await;
    cluster.kill(&[0, 1]);
    for at in [2, 3] {
        until_leaderless(&cluster, at).await;
    }
    // One returning member restores the quorum.
    cluster.restart(&[0]).await.unwrap();
    until_written(&cluster, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_several_survivors_the_one_that_has_most_goes_on_if_root_says_so() {
    let mut cluster = setup(&[EAST, WEST, JAPAN, JAPAN]).start().await;
    // Member 3 must know all members but miss the later writes. So the leader must be a member that
    // is killed, or it would catch member 3 up.
    let is_told =
        |shown: &RegionsShowResponse| shown.members.iter().all(|it| !it.region.is_empty());
    until(&mut regions(&cluster, 3).await, "regions are published", is_told).await;
    // Stop cleanly, so that the member persists its state.
    cluster.stop(3).await;
    Box::pin(until_led_by(&cluster, 0)).await;
    until_written(&cluster, 0).await;
    with_users(&cluster, 0).await;
    cluster.kill(&[0, 1]);
    cluster.spawn(3);
    // Wait until both survivors see each other and no leader.
    let (begun, look) = (Instant::now(), ["force-recover", "--user", "root:p"]);
    let words = b"Error: nothing was changed; --accept-data-loss makes m2";
    for at in [2, 3] {
        loop {
            let said = tool_at(&cluster.endpoint(at), &look).stderr;
            if said.starts_with(words) {
                break;
            }
            assert!(begun.elapsed() < DEADLINE, "m{at}: {}", String::from_utf8_lossy(&said));
        }
    }

    #[track_caller]
    fn check(cluster: &Cluster, at: usize, login: &str, words: &str) {
        let arguments = ["force-recover", "--accept-data-loss", "--user", login];
        let output = tool_at(&cluster.endpoint(at), &arguments);
        let (said, error) = (String::from_utf8(output.stdout), String::from_utf8(output.stderr));
        let said = said.unwrap() + &error.unwrap();
        assert!(said.starts_with(words), "{login}: {said}");
    }
    check(&cluster, 2, "", "Error: etcdserver: user name is empty");
    check(&cluster, 2, "alice:p", "Error: etcdserver: permission denied");
    check(&cluster, 2, "root:x", "Error: etcdserver: authentication failed");
    // Member 3 has no users yet, but knows that member 2 has a longer log.
    check(&cluster, 3, "root:p", "m2 is a cluster of its own and serves: ");
    assert!(cluster.ended(3).await.success());
    assert!(cluster.log(3).contains(LEFT_OUT));
}
