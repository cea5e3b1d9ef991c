//! Multi-region tests with real members: leader placement, failover, and that no write is lost.
//! Policy validation and placement rules have unit tests in `src/region-policy/`.

mod eligibility;
mod recovery;
mod roles;
mod witness;

use std::process::Command;

use eligibility::wait_passive;
use members::{Cluster, Setup};
use orrery_proto::{
    etcdserverpb::{
        AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
        auth_client::AuthClient,
    },
    region::{
        Account, Force, Location, RegionsChangeResponse, RegionsConfigureRequest,
        RegionsFailoverRequest, RegionsOfflineRequest, RegionsOnlineRequest,
        RegionsSetPrioritiesRequest, RegionsShowRequest, RegionsShowResponse,
        regions_client::RegionsClient,
    },
};
use orrery_testkit::{
    load::{LIGHT, Load},
    members,
    wait::{expect, until, until_blocking},
    with_token,
};
use tonic::{Code, Response, Status, transport::Channel};

const EAST: &str = "eastus";
const WEST: &str = "westeurope";
const JAPAN: &str = "japaneast";

/// The region of each member, by index.
const REGIONS: [&str; 3] = [EAST, WEST, JAPAN];

fn setup(regions: &[&str]) -> Setup {
    let mut setup = Setup::new(regions.len());
    setup.flags = vec!["--heartbeat-interval=50".to_owned(), "--election-timeout=500".to_owned()];
    let flags = |region: &&str| vec![format!("--region={region}"), "--zone=1".to_owned()];
    setup.member_flags = regions.iter().map(flags).collect();
    setup
}

type Regions = RegionsClient<Channel>;

async fn regions(cluster: &Cluster, i: usize) -> Regions {
    RegionsClient::new(cluster.channel(i).await)
}

fn locations(order: &[&str]) -> Vec<Location> {
    let location = |(priority, name): (u32, &&str)| Location {
        location_name: (*name).to_owned(),
        failover_priority: priority,
        offline: false,
    };
    (0..).zip(order).map(location).collect()
}

fn configure(order: &[&str], enable_automatic_failover: Option<bool>) -> RegionsConfigureRequest {
    let locations = locations(order);
    RegionsConfigureRequest { locations, enable_automatic_failover, failback: None }
}

fn failover(to: &str, force: bool) -> RegionsFailoverRequest {
    RegionsFailoverRequest { location_name: to.to_owned(), force: force.then(Force::default) }
}

fn offline(region: &str) -> RegionsOfflineRequest {
    RegionsOfflineRequest { location_name: region.to_owned(), force: None }
}

fn online(region: &str, force: bool) -> RegionsOnlineRequest {
    RegionsOnlineRequest { location_name: region.to_owned(), force: force.then(Force::default) }
}

/// Formats the regions in priority order, with `-` before offline ones.
fn priorities(policy: Option<Account>) -> String {
    let show = |location: &Location| {
        format!("{}{}", if location.offline { "-" } else { "" }, location.location_name)
    };
    policy.unwrap().locations.iter().map(show).collect::<Vec<_>>().join(" ")
}

/// Polls the region status until `pred` holds, and returns it.
async fn wait_for(
    regions: &mut Regions,
    label: &str,
    pred: impl Fn(&RegionsShowResponse) -> bool,
) -> RegionsShowResponse {
    until(label, async || {
        let status = regions.show(RegionsShowRequest {}).await.unwrap().into_inner();
        expect(pred(&status), format!("{status:?}")).map(|()| status)
    })
    .await
}

async fn wait_leader_in(regions: &mut Regions, region: &str) -> RegionsShowResponse {
    let label = format!("the leader is in {region}");
    wait_for(regions, &label, |status| status.leader_region == region).await
}

/// Waits until every member has published its region.
async fn wait_published(regions: &mut Regions) {
    let all_published = |s: &RegionsShowResponse| s.members.iter().all(|m| !m.region.is_empty());
    wait_for(regions, "all regions are published", all_published).await;
}

/// Starts one member in each of 3 regions, with the leader in the first.
async fn start_three() -> Cluster {
    let cluster = setup(&REGIONS).start().await;
    let mut east = regions(&cluster, 0).await;
    let all_published = |status: &RegionsShowResponse| {
        let mut regions: Vec<&str> =
            status.members.iter().map(|member| member.region.as_str()).collect();
        regions.sort_unstable();
        regions == [EAST, JAPAN, WEST]
    };
    wait_for(&mut east, "all regions are published", all_published).await;
    let policy = retry_change(async || east.configure(configure(&REGIONS, None)).await).await;
    assert_eq!(priorities(policy), "eastus westeurope japaneast");
    wait_leader_in(&mut east, EAST).await;
    cluster
}

/// Runs a region change and returns the new policy. Retries transient errors, as an operator would:
/// a transfer target with a slow disk may lose the election, and leave the cluster briefly without
/// a leader.
async fn retry_change(
    mut call: impl AsyncFnMut() -> Result<Response<RegionsChangeResponse>, Status>,
) -> Option<Account> {
    let check = |err: &Status| {
        let is_transient = err.message().ends_with("nothing was changed")
            || matches!(err.code(), Code::Unavailable | Code::DeadlineExceeded);
        assert!(is_transient, "{err}");
    };
    until("a region change", async || call().await.inspect_err(check)).await.into_inner().account
}

/// Performs a planned failover.
async fn fail_over(regions: &mut Regions, to: &str) -> Option<Account> {
    retry_change(async || regions.failover(failover(to, false)).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_failover_loses_no_writes() {
    let cluster = start_three().await;
    let mut japan = regions(&cluster, 2).await;
    for i in [1, 2] {
        let load = Load::start(vec![cluster.channel(i).await], LIGHT);
        for to in [WEST, JAPAN, EAST] {
            let policy = fail_over(&mut japan, to).await;
            assert_eq!(policy.unwrap().locations[0].location_name, to);
            wait_leader_in(&mut japan, to).await;
        }
        load.finish().await.assert_kept(cluster.channel(i).await).await;
    }
    let order = locations(&[WEST, JAPAN, EAST]);
    let set = RegionsSetPrioritiesRequest { locations: order, force: None };
    let policy = retry_change(async || japan.set_priorities(set.clone()).await).await;
    assert_eq!(priorities(policy), "westeurope japaneast eastus");
    wait_leader_in(&mut japan, WEST).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_region_fails_over_without_failback() {
    let mut cluster = start_three().await;
    let load = Load::start(vec![cluster.channel(1).await], LIGHT);
    load.wait_writes(1).await;
    cluster.kill(&[0]);
    let mut west = regions(&cluster, 1).await;
    let is_replaced = |status: &RegionsShowResponse| {
        let policy = status.account.as_ref();
        policy.is_some_and(|policy| policy.locations[0].location_name == WEST)
            && status.leader_region == WEST
    };
    let after = wait_for(&mut west, "the write region is replaced", is_replaced).await;
    assert_eq!(priorities(after.account), "westeurope eastus japaneast");
    let stats = load.finish().await;
    cluster.restart(&[0]).await.unwrap();
    let is_back = |status: &RegionsShowResponse| {
        status.members.iter().any(|m| m.region == EAST && m.connected && m.lag == 0)
            && status.leader_region == WEST
    };
    let back = wait_for(&mut west, "eastus has caught up", is_back).await;
    assert_eq!(priorities(back.account), "westeurope eastus japaneast");
    stats.assert_kept(cluster.channel(0).await).await;
}

/// Runs a command that must fail. Returns its one-line error and exit status.
fn run_err(cluster: &Cluster, arguments: &[&str]) -> (String, Option<i32>) {
    let output = tool(cluster, arguments);
    let msg = String::from_utf8(output.stderr).unwrap();
    assert_eq!(msg.lines().count(), 1, "{msg}");
    (msg.trim().to_owned(), output.status.code())
}

/// Runs a command until it succeeds, retrying like [`retry_change`]. Returns its stdout.
fn run_ok(cluster: &Cluster, arguments: &[&str]) -> String {
    until_blocking("the command to succeed", || {
        let output = tool(cluster, arguments);
        if output.status.success() {
            return Ok(String::from_utf8(output.stdout).unwrap());
        }
        let err = String::from_utf8(output.stderr).unwrap();
        let is_transient = err.trim_end().ends_with("nothing was changed")
            || err.starts_with("Error: etcdserver: ")
            || err.contains("code = DeadlineExceeded");
        assert!(is_transient, "{err}");
        Err(err)
    })
}

fn tool(cluster: &Cluster, arguments: &[&str]) -> std::process::Output {
    tool_at(&cluster.endpoints().join(","), arguments)
}

/// Runs `orrery recover`, or a subcommand of `orrery region`.
fn tool_at(endpoints: &str, arguments: &[&str]) -> std::process::Output {
    let mut command = Command::new(orrery_testkit::orrery());
    command.args((arguments[0] != "recover").then_some("region"));
    command.args(arguments).args(["--endpoints", endpoints]);
    command.output().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_lists_regions_and_reports_errors() {
    let cluster = setup(&[EAST, WEST, WEST]).start().await;
    let mut client = regions(&cluster, 0).await;
    wait_published(&mut client).await;
    #[track_caller]
    fn check(cluster: &Cluster, arguments: &[&str], msg: &str) {
        let (out, status) = run_err(cluster, arguments);
        assert!(out.starts_with(&format!("Error: {msg}")), "{arguments:?}: {out}");
        assert_eq!(status, Some(5));
    }
    check(&cluster, &["failover", "--to", WEST], "no region policy is configured");
    let two = "voters are in only two regions, eastus and westeurope: losing the larger one \
               loses quorum, and the other cannot elect a leader or accept writes; start \
               a voter or a witness in a third region";
    check(&cluster, &["configure", "--locations", "eastus=0,westeurope=1"], two);
    check(
        &cluster,
        &["configure", "--locations", "eastus=0,mars=1"],
        "region mars has no members; known regions: eastus, westeurope",
    );
    check(
        &cluster,
        &["configure", "--locations", "eastus=1,westeurope=1"],
        "failover priority 1 is given to both eastus and westeurope",
    );
    check(
        &cluster,
        &["configure", "--locations", "eastus=0,westeurope=2"],
        "no region has failover priority 1",
    );
    let list = tool(&cluster, &["list", "-w", "json"]);
    let list: serde_json::Value = serde_json::from_slice(&list.stdout).unwrap();
    assert_eq!(list["locations"][1]["locationName"], WEST);
    assert_eq!(list["locations"][1]["members"].as_array().unwrap().len(), 2);
    assert_eq!(list["locations"][1]["members"][0]["zone"], "1");
    let table = String::from_utf8(tool(&cluster, &["list"]).stdout).unwrap();
    assert!(
        table.contains("no region policy: create one with `orrery region configure`"),
        "{table}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_move_the_leader_even_if_the_policy_is_unchanged() {
    let mut cluster = start_three().await;
    run_ok(&cluster, &["configure", "--failback", "automatic", "--failback-after", "1h"]);
    let mut west = regions(&cluster, 1).await;
    let order = "eastus=0,westeurope=1,japaneast=2";
    for command in [
        &["failover", "--to", EAST][..],
        &["set-priorities", order],
        &["configure", "--locations", order],
    ] {
        let target = cluster.client(1).await.status().await.unwrap().header().unwrap().member_id();
        drop(cluster.client(0).await.move_leader(target).await);
        wait_for(&mut west, "the leader has left", |it| ![EAST, ""].contains(&&*it.leader_region))
            .await;
        run_ok(&cluster, command);
        let shown = regions(&cluster, 0).await.show(RegionsShowRequest {}).await.unwrap();
        assert_eq!(shown.get_ref().leader_region, EAST, "{command:?}");
    }
    cluster.kill(&[0]);
    let has_moved = |it: &RegionsShowResponse| it.leader_answered && it.leader_region != EAST;
    wait_for(&mut west, "another region leads", has_moved).await;
    let (error, status) = run_err(&cluster, &["failover", "--to", EAST]);
    assert!(error.contains("eastus") && status == Some(5), "{error}");
}

async fn add_user(auth: &mut AuthClient<Channel>, name: &str) -> Result<(), Status> {
    let (name, password) = (name.to_owned(), "p".to_owned());
    auth.user_add(AuthUserAddRequest { name, password, ..Default::default() }).await.map(drop)
}

/// Retries an auth change while there is no leader. An unacknowledged attempt may have been
/// applied, in which case the user already exists or authentication is already required.
async fn retry_auth(mut call: impl AsyncFnMut() -> Result<(), Status>) {
    until("an auth change", async || {
        let Err(err) = call().await else { return Ok(()) };
        let applied = ["user name already exists", "user name is empty"];
        if applied.iter().any(|msg| err.message().ends_with(msg)) {
            return Ok(());
        }
        assert!(matches!(err.code(), Code::Unavailable | Code::DeadlineExceeded), "{err}");
        Err(err)
    })
    .await;
}

/// Enables authentication, with the users root and alice.
async fn enable_auth(cluster: &Cluster, i: usize) -> AuthClient<Channel> {
    let mut auth = AuthClient::new(cluster.channel(i).await);
    retry_auth(async || add_user(&mut auth, "root").await).await;
    retry_auth(async || add_user(&mut auth, "alice").await).await;
    let grant = AuthUserGrantRoleRequest { user: "root".to_owned(), role: "root".to_owned() };
    retry_auth(async || auth.user_grant_role(grant.clone()).await.map(drop)).await;
    retry_auth(async || auth.auth_enable(AuthEnableRequest {}).await.map(drop)).await;
    auth
}

async fn token(auth: &mut AuthClient<Channel>, name: &str) -> String {
    let (name, password) = (name.to_owned(), "p".to_owned());
    let resp = auth.authenticate(AuthenticateRequest { name, password }).await;
    resp.unwrap().into_inner().token
}

#[tokio::test(flavor = "multi_thread")]
async fn users_can_read_policy_and_only_root_changes_it() {
    let mut cluster = start_three().await;
    let mut auth = enable_auth(&cluster, 1).await;
    let (root, alice) = (token(&mut auth, "root").await, token(&mut auth, "alice").await);
    let mut west = regions(&cluster, 1).await;
    let anonymous = west.show(RegionsShowRequest {}).await.unwrap_err();
    assert_eq!(anonymous.message(), "etcdserver: user name is empty");
    assert!(west.show(with_token(RegionsShowRequest {}, &alice)).await.is_ok());
    let denied = west.failover(with_token(failover(WEST, false), &alice)).await.unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    let denied = west.configure(with_token(configure(&[], Some(false)), &alice)).await;
    assert_eq!(denied.unwrap_err().code(), Code::PermissionDenied);
    let to_west = async || west.failover(with_token(failover(WEST, false), &root)).await;
    assert_eq!(priorities(retry_change(to_west).await), "westeurope eastus japaneast");
    let out = run_ok(&cluster, &["failover", "--to", JAPAN, "--user", "root:p"]);
    assert!(out.starts_with("write region japaneast; japaneast=0, westeurope=1"), "{out}");

    // Tokens cannot be issued without a leader.
    retry_change(async || west.configure(with_token(configure(&[], Some(false)), &root)).await)
        .await;
    wait_passive(&cluster, 0).await;
    wait_passive(&cluster, 1).await;
    cluster.kill(&[2]);
    let forced = ["failover", "--to", WEST, "--force", "--user"];
    let (denied, _) = run_err(&cluster, &[&forced[..], &["alice:p"]].concat());
    assert!(denied.starts_with("Error: etcdserver: "), "{denied}");
    let out = run_ok(&cluster, &[&forced[..], &["root:p"]].concat());
    assert!(out.starts_with("write region westeurope; westeurope=0, japaneast=1"), "{out}");
}
