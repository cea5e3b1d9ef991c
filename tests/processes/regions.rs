//! Multi-region tests with real members: leader placement, failover, and that no write is lost.
//! Policy validation and placement rules have unit tests in `src/base/region/`.

mod cancelled;
mod eligibility;
mod recovery;
mod roles;
mod witness;

use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use base::proto::{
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
use eligibility::until_patient;
use etcd_client::{Client, GetOptions};
use members::{Cluster, Setup};
use testkit::members;
use tokio::{task::JoinHandle, time::sleep};
use tonic::{Code, Request, Response, Status, transport::Channel};

const EAST: &str = "eastus";
const WEST: &str = "westeurope";
const JAPAN: &str = "japaneast";

/// The region of each member, by index.
const REGIONS: [&str; 3] = [EAST, WEST, JAPAN];

/// Covers the grace period for a lost region, plus slack for a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);

const POLL: Duration = Duration::from_millis(20);

const ELECTION: Duration = Duration::from_millis(500);

fn setup(regions: &[&str]) -> Setup {
    let mut setup = Setup::new(regions.len());
    setup.flags = vec!["--heartbeat-interval=50".to_owned(), "--election-timeout=500".to_owned()];
    let own = |region: &&str| vec![format!("--region={region}"), "--zone=1".to_owned()];
    setup.own_flags = regions.iter().map(own).collect();
    setup
}

type Regions = RegionsClient<Channel>;

async fn channel(cluster: &Cluster, at: usize) -> Channel {
    Channel::from_shared(cluster.endpoint(at)).unwrap().connect().await.unwrap()
}

async fn regions(cluster: &Cluster, at: usize) -> Regions {
    RegionsClient::new(channel(cluster, at).await)
}

fn locations(order: &[&str]) -> Vec<Location> {
    let location = |(priority, name): (u32, &&str)| Location {
        location_name: (*name).to_owned(),
        failover_priority: priority,
        offline: false,
    };
    (0..).zip(order).map(location).collect()
}

fn configure(order: &[&str], automatic: Option<bool>) -> RegionsConfigureRequest {
    let enable_automatic_failover = automatic;
    RegionsConfigureRequest {
        locations: locations(order),
        enable_automatic_failover,
        failback: None,
    }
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
fn shown(account: Option<Account>) -> String {
    let show = |location: &Location| {
        format!("{}{}", if location.offline { "-" } else { "" }, location.location_name)
    };
    account.unwrap().locations.iter().map(show).collect::<Vec<_>>().join(" ")
}

/// Polls the region status until `pred` holds, and returns it.
async fn until(
    regions: &mut Regions,
    what: &str,
    is_so: impl Fn(&RegionsShowResponse) -> bool,
) -> RegionsShowResponse {
    let begun = Instant::now();
    loop {
        let shown = regions.show(RegionsShowRequest {}).await.unwrap().into_inner();
        if is_so(&shown) {
            return shown;
        }
        assert!(begun.elapsed() < DEADLINE, "timed out waiting until {what}: {shown:?}");
        sleep(POLL).await;
    }
}

async fn until_led_from(regions: &mut Regions, region: &str) -> RegionsShowResponse {
    until(regions, &format!("led from {region}"), |shown| shown.leader_region == region).await
}

/// Starts one member in each of 3 regions, with the leader in the first.
async fn three() -> Cluster {
    let cluster = setup(&REGIONS).start().await;
    let mut east = regions(&cluster, 0).await;
    let is_known = |shown: &RegionsShowResponse| {
        let mut regions: Vec<&str> =
            shown.members.iter().map(|member| member.region.as_str()).collect();
        regions.sort_unstable();
        regions == [EAST, JAPAN, WEST]
    };
    until(&mut east, "all regions are published", is_known).await;
    let account = changed(async || east.configure(configure(&REGIONS, None)).await).await;
    assert_eq!(shown(account), "eastus westeurope japaneast");
    until_led_from(&mut east, EAST).await;
    cluster
}

/// Writes keys sequentially until stopped.
struct Writer {
    stop: Arc<AtomicBool>,
    written: JoinHandle<Written>,
}

struct Written {
    acknowledged: Vec<u64>,
    longest_gap: Duration,
    failed: Vec<String>,
}

impl Writer {
    fn start(mut client: Client) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let written = tokio::spawn(async move {
            let mut written = Written {
                acknowledged: Vec::new(),
                longest_gap: Duration::ZERO,
                failed: Vec::new(),
            };
            let mut last = Instant::now();
            for number in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                match client.put(format!("w{number:08}"), "", None).await {
                    Ok(_) => {
                        written.acknowledged.push(number);
                        written.longest_gap = written.longest_gap.max(last.elapsed());
                        last = Instant::now();
                    }
                    Err(error) => written.failed.push(error.to_string()),
                }
            }
            written
        });
        Writer { stop, written }
    }

    async fn stop(self) -> Written {
        self.stop.store(true, Ordering::Relaxed);
        self.written.await.unwrap()
    }
}

async fn keys(cluster: &Cluster, at: usize) -> Vec<u64> {
    let all = GetOptions::new().with_prefix().with_keys_only();
    let found = cluster.client(at).await.get("w", Some(all)).await.unwrap();
    let number = |key: &str| key[1..].parse().unwrap();
    found.kvs().iter().map(|kv| number(kv.key_str().unwrap())).collect()
}

/// Runs a region change and returns the new policy. Retries transient errors, as an operator would:
/// a transfer target with a slow disk may lose the election, and leave the cluster briefly without
/// a leader.
async fn changed(
    mut ask: impl AsyncFnMut() -> Result<Response<RegionsChangeResponse>, Status>,
) -> Option<Account> {
    let begun = Instant::now();
    loop {
        match ask().await {
            Ok(done) => return done.into_inner().account,
            Err(refused) => {
                let passes = refused.message().ends_with("nothing was changed")
                    || matches!(refused.code(), Code::Unavailable | Code::DeadlineExceeded);
                assert!(passes && begun.elapsed() < DEADLINE, "{refused}");
                sleep(POLL).await;
            }
        }
    }
}

/// Performs a planned failover.
async fn switch(regions: &mut Regions, to: &str) -> Option<Account> {
    changed(async || regions.failover(failover(to, false)).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_switch_loses_nothing() {
    let cluster = three().await;
    let mut japan = regions(&cluster, 2).await;
    for at in [1, 2] {
        let writer = Writer::start(cluster.client(at).await);
        for to in [WEST, JAPAN, EAST] {
            let account = switch(&mut japan, to).await;
            assert_eq!(account.unwrap().locations[0].location_name, to);
            until_led_from(&mut japan, to).await;
        }
        let written = writer.stop().await;
        println!("longest gap {:?}, failed {:?}", written.longest_gap, written.failed);
        let kept = keys(&cluster, at).await;
        assert!(written.acknowledged.iter().all(|number| kept.contains(number)));
    }
    let order = locations(&[WEST, JAPAN, EAST]);
    let set = RegionsSetPrioritiesRequest { locations: order, force: None };
    let account = changed(async || japan.set_priorities(set.clone()).await).await;
    assert_eq!(shown(account), "westeurope japaneast eastus");
    until_led_from(&mut japan, WEST).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_region_is_replaced_and_does_not_come_back_as_the_first() {
    let mut cluster = three().await;
    let writer = Writer::start(cluster.client(1).await);
    cluster.kill(&[0]);
    let mut west = regions(&cluster, 1).await;
    let is_replaced = |shown: &RegionsShowResponse| {
        let account = shown.account.as_ref();
        account.is_some_and(|account| account.locations[0].location_name == WEST)
            && shown.leader_region == WEST
    };
    let after = until(&mut west, "replaced", is_replaced).await;
    assert_eq!(shown(after.account), "westeurope eastus japaneast");
    let written = writer.stop().await;
    println!("longest gap {:?}, failed {:?}", written.longest_gap, written.failed);
    cluster.restart(&[0]).await.unwrap();
    let is_back = |shown: &RegionsShowResponse| {
        shown.members.iter().any(|it| it.region == EAST && it.connected && it.lag == 0)
            && shown.leader_region == WEST
    };
    let back = until(&mut west, "back", is_back).await;
    assert_eq!(shown(back.account), "westeurope eastus japaneast");
    let kept = keys(&cluster, 0).await;
    assert!(written.acknowledged.iter().all(|number| kept.contains(number)));
}

/// Runs a command that must fail. Returns its one-line error and exit status.
fn refused(cluster: &Cluster, arguments: &[&str]) -> (String, Option<i32>) {
    let output = tool(cluster, arguments);
    let words = String::from_utf8(output.stderr).unwrap();
    assert_eq!(words.lines().count(), 1, "{words}");
    (words.trim().to_owned(), output.status.code())
}

/// Runs a command until it succeeds, retrying like [`retry_change`]. Returns its stdout.
fn done(cluster: &Cluster, arguments: &[&str]) -> String {
    let begun = Instant::now();
    loop {
        let output = tool(cluster, arguments);
        if output.status.success() {
            return String::from_utf8(output.stdout).unwrap();
        }
        let refused = String::from_utf8(output.stderr).unwrap();
        let passes = refused.trim_end().ends_with("nothing was changed")
            || refused.starts_with("Error: etcdserver: ")
            || refused.contains("code = DeadlineExceeded");
        assert!(passes && begun.elapsed() < DEADLINE, "{refused}");
    }
}

fn tool(cluster: &Cluster, arguments: &[&str]) -> std::process::Output {
    tool_at(&cluster.endpoints().join(","), arguments)
}

fn tool_at(endpoints: &str, arguments: &[&str]) -> std::process::Output {
    let mut command = Command::new(testkit::orrery());
    command.arg("region").args(arguments).args(["--endpoints", endpoints]);
    command.output().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tool_shows_regions_and_says_in_one_sentence_what_cannot_be() {
    let cluster = setup(&[EAST, WEST, WEST]).start().await;
    let mut client = regions(&cluster, 0).await;
    let all_known =
        |shown: &RegionsShowResponse| shown.members.iter().all(|it| !it.region.is_empty());
    until(&mut client, "all regions are published", all_known).await;
    #[track_caller]
    fn check(cluster: &Cluster, arguments: &[&str], words: &str) {
        let (said, status) = refused(cluster, arguments);
        assert!(said.starts_with(&format!("Error: {words}")), "{arguments:?}: {said}");
        assert_eq!(status, Some(5));
    }
    check(&cluster, &["failover", "--to", WEST], "there is no account of regions yet");
    let two = "voters stand in two regions only, eastus and westeurope: if the one with more of \
               them is lost, so is the majority, and the other can neither lead nor write; start \
               a voter, or a witness, in a third region";
    check(&cluster, &["configure", "--locations", "eastus=0,westeurope=1"], two);
    check(
        &cluster,
        &["configure", "--locations", "eastus=0,mars=1"],
        "no member stands in region mars; members stand in: eastus, westeurope",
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
    let listed = tool(&cluster, &["list", "-w", "json"]);
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
    assert_eq!(listed["locations"][1]["locationName"], WEST);
    assert_eq!(listed["locations"][1]["members"].as_array().unwrap().len(), 2);
    assert_eq!(listed["locations"][1]["members"][0]["zone"], "1");
    let table = String::from_utf8(tool(&cluster, &["list"]).stdout).unwrap();
    assert!(table.contains("no account: `orrery region configure` makes one"), "{table}");
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

async fn user(auth: &mut AuthClient<Channel>, name: &str) -> Result<(), Status> {
    let (name, password) = (name.to_owned(), "p".to_owned());
    auth.user_add(AuthUserAddRequest { name, password, ..Default::default() }).await.map(drop)
}

/// Retries an auth change while there is no leader. An unacknowledged attempt may have been
/// applied, in which case the user already exists or authentication is already required.
async fn settled(mut ask: impl AsyncFnMut() -> Result<(), Status>) {
    let begun = Instant::now();
    while let Err(refused) = ask().await {
        let done = ["user name already exists", "user name is empty"];
        if done.iter().any(|words| refused.message().ends_with(words)) {
            return;
        }
        let passes = matches!(refused.code(), Code::Unavailable | Code::DeadlineExceeded);
        assert!(passes && begun.elapsed() < DEADLINE, "{refused}");
        sleep(POLL).await;
    }
}

/// Enables authentication, with the users root and alice.
async fn with_users(cluster: &Cluster, at: usize) -> AuthClient<Channel> {
    let mut auth = AuthClient::new(channel(cluster, at).await);
    settled(async || user(&mut auth, "root").await).await;
    settled(async || user(&mut auth, "alice").await).await;
    let grant = AuthUserGrantRoleRequest { user: "root".to_owned(), role: "root".to_owned() };
    settled(async || auth.user_grant_role(grant.clone()).await.map(drop)).await;
    settled(async || auth.auth_enable(AuthEnableRequest {}).await.map(drop)).await;
    auth
}

async fn token(auth: &mut AuthClient<Channel>, name: &str) -> String {
    let (name, password) = (name.to_owned(), "p".to_owned());
    let answer = auth.authenticate(AuthenticateRequest { name, password }).await;
    answer.unwrap().into_inner().token
}

#[tokio::test(flavor = "multi_thread")]
async fn with_authentication_users_look_and_root_changes() {
    let mut cluster = three().await;
    let mut auth = with_users(&cluster, 1).await;
    let (root, alice) = (token(&mut auth, "root").await, token(&mut auth, "alice").await);
    let mut west = regions(&cluster, 1).await;
    let nobody = west.show(RegionsShowRequest {}).await.unwrap_err();
    assert_eq!(nobody.message(), "etcdserver: user name is empty");
    assert!(west.show(with_token(RegionsShowRequest {}, &alice)).await.is_ok());
    let denied = west.failover(with_token(failover(WEST, false), &alice)).await.unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    let denied = west.configure(with_token(configure(&[], Some(false)), &alice)).await;
    assert_eq!(denied.unwrap_err().code(), Code::PermissionDenied);
    let to_west = async || west.failover(with_token(failover(WEST, false), &root)).await;
    assert_eq!(shown(changed(to_west).await), "westeurope eastus japaneast");
    let said = done(&cluster, &["failover", "--to", JAPAN, "--user", "root:p"]);
    assert!(said.starts_with("write region japaneast; japaneast=0, westeurope=1"), "{said}");

    // Tokens cannot be issued without a leader.
    changed(async || west.configure(with_token(configure(&[], Some(false)), &root)).await).await;
    until_patient(&cluster, 0).await;
    until_patient(&cluster, 1).await;
    cluster.kill(&[2]);
    let forced = ["failover", "--to", WEST, "--force", "--user"];
    let (denied, _) = refused(&cluster, &[&forced[..], &["alice:p"]].concat());
    assert!(denied.starts_with("Error: etcdserver: "), "{denied}");
    let said = done(&cluster, &[&forced[..], &["root:p"]].concat());
    assert!(said.starts_with("write region westeurope; westeurope=0, japaneast=1"), "{said}");
}
