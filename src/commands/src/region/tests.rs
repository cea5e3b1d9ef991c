//! Tests of argument parsing and output of `orrery region`.

use super::*;
use orrery_proto::region::{RegionMember, RegionsShowResponse, RegionsTiming, Role};

fn request(args: &str) -> Result<Request, Failure> {
    let arguments = ["region"].into_iter().chain(args.split(' ')).map(OsString::from).collect();
    match parse::<Arguments>(arguments)? {
        Invocation::Run(Arguments { command, target }) => command.request(&target.connection),
        Invocation::Print(text) => panic!("{text}"),
    }
}

fn location(name: &str, priority: u32) -> Location {
    let location_name = name.to_owned();
    Location { location_name, failover_priority: priority, offline: false }
}

#[test]
fn parses_arguments_into_requests() {
    let both = vec![location("eastus", 0), location("westus", 1)];
    let set = |locations, force| {
        Ok(Request::SetPriorities(RegionsSetPrioritiesRequest { locations, force }))
    };
    assert_eq!(request("list -w json"), Ok(Request::List));
    assert_eq!(request("set-priorities eastus=0,westus=1"), set(both.clone(), None));
    let forced = |user: &str, password: &str| {
        Some(Forced { user: user.to_owned(), password: password.to_owned() })
    };
    let args = "set-priorities eastus=0 westus=1 --force";
    assert_eq!(request(args), set(both.clone(), forced("", "")));
    let args = format!("{args} --user root:p");
    assert_eq!(request(&args), set(both.clone(), forced("root", "p")));
    let failover = RegionsFailoverRequest { location_name: "westus".into(), force: None };
    let args = "failover --to westus --endpoints a:1,b:2";
    assert_eq!(request(args), Ok(Request::Failover(failover)));
    let configure = RegionsConfigureRequest {
        locations: both,
        enable_automatic_failover: Some(false),
        failback: Some(Failback { automatic: true, after_ms: 30_000 }),
    };
    let args = "configure --locations eastus=0,westus=1 --enable-automatic-failover=false \
                 --failback automatic --failback-after 30s";
    let args = args.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(request(&args), Ok(Request::Configure(configure)));
}

#[test]
fn usage_errors_are_one_line() {
    #[track_caller]
    fn check(args: &str, message: &str) {
        let error = request(args).unwrap_err().message;
        assert_eq!(error, message, "{args}");
        assert_eq!(error.lines().count(), 1);
    }
    check("set-priorities eastus", "\"eastus\" is not REGION=PRIORITY, such as eastus=0");
    check("set-priorities eastus=x", "\"eastus=x\" is not REGION=PRIORITY, such as eastus=0");
    check("configure", "configure needs --locations, --enable-automatic-failover or --failback");
    check("list --endpoint", "unknown flag: --endpoint; did you mean \"--endpoints\"?");
    check("ofline eastus", "unknown command \"ofline\"; did you mean \"offline\"?");
}

fn member(id: u64, region: &str, connected: bool, lag: u64) -> RegionMember {
    let name = format!("m{id}");
    RegionMember { id, name, region: region.to_owned(), connected, lag, ..RegionMember::default() }
}

#[test]
fn lists_regions_by_priority_with_leader_and_lag() {
    let mut resp = RegionsShowResponse {
        account: Some(Account {
            locations: vec![location("westus", 0), location("eastus", 1), location("japan", 2)],
            enable_automatic_failover: true,
            failback: Some(Failback { automatic: true, after_ms: 60_000 }),
            version: 3,
        }),
        members: vec![
            member(1, "eastus", true, 0),
            member(2, "westus", true, 7),
            RegionMember { role: Role::Read.into(), ..member(3, "mars", false, 99) },
        ],
        leader: 1,
        leader_region: "eastus".to_owned(),
        leader_answered: true,
        timing: Some(RegionsTiming {
            heartbeat_ms: 250,
            election_ms: 2500,
            round_trip_us: 226_400,
        }),
        ..RegionsShowResponse::default()
    };
    resp.account.as_mut().unwrap().locations[2].offline = true;
    let table = "\
REGION  PRIORITY  STATE    MEMBER  ZONE  ROLE    LAG
westus  0         write    m2      -     voter   7
eastus  1         read     m1      -     leader  0
japan   2         offline  -       -     -       -
mars    -         -        m3      -     read    disconnected

leader region eastus; automatic failover on, failback automatic after 60 s
heartbeats every 250 ms, election timeout 2500 ms; longest round trip 226.4 ms
";
    assert_eq!(Format::Table.list(&resp).unwrap(), table);
    let json = Format::Json.list(&resp).unwrap();
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["locations"][1]["locationName"], "eastus");
    assert_eq!(json["locations"][1]["failoverPriority"], 1);
    assert_eq!(json["locations"][1]["members"][0]["isLeader"], true);
    assert_eq!(json["locations"][3]["members"][0]["role"], "read");
    assert_eq!(json["locations"][2]["offline"], true);
    assert_eq!(json["locations"][3]["failoverPriority"], serde_json::Value::Null);
    assert_eq!(json["writeRegion"], "westus");
    assert_eq!(json["failbackAfterMs"], 60_000);
    assert_eq!(json["leader"]["region"], "eastus");
    assert_eq!(json["timing"]["electionTimeoutMs"], 2500);
    assert_eq!(json["timing"]["longestRoundTripMs"], 226.4);
}

#[test]
fn prints_policy_after_change() {
    let locations = vec![location("westus", 0), location("eastus", 1)];
    let policy = Account { locations, ..Account::default() };
    let output = Format::Table.policy(&policy, Duration::from_millis(312)).unwrap();
    assert_eq!(output, "write region westus; westus=0, eastus=1 (312 ms)\n");
}

#[test]
fn adds_region_last_and_removes_any() {
    let policy = || {
        let locations = vec![location("westus", 0), location("eastus", 1)];
        Some(Account { locations, ..Account::default() })
    };
    let edit = |req: Request, policy| req.edit_regions(policy).map(|result| result.locations);
    let three = vec![location("westus", 0), location("eastus", 1), location("japan", 2)];
    assert_eq!(edit(Request::Add("japan".into()), policy()), Ok(three));
    let one = vec![location("eastus", 0)];
    assert_eq!(edit(Request::Remove("westus".into()), policy()), Ok(one));
    let error = |result: Result<Vec<Location>, Failure>| result.unwrap_err().message;
    let unknown = error(edit(Request::Remove("mars".into()), policy()));
    assert_eq!(unknown, "region mars is not in the policy");
    let again = edit(Request::Add("eastus".to_owned()), policy()).unwrap_err().message;
    assert_eq!(again, "region eastus is already in the policy");
    let none = error(edit(Request::Add("japan".into()), None));
    assert_eq!(none, "there is no region policy yet; create one with `orrery region configure`");
}

#[test]
fn leader_is_in_place_only_if_it_responds_from_the_right_region() {
    let violation = |placement: Placement, region: &str, leader_answered| {
        let leader_region = region.to_owned();
        let shown = orrery_proto::region::RegionsShowResponse {
            leader: 1,
            leader_region,
            leader_answered,
            ..Default::default()
        };
        placement.violation(&shown, "east").unwrap_or_default()
    };
    let outside = || Placement::Outside("west".to_owned());
    assert_eq!(violation(Placement::InWriteRegion, "east", true), "");
    assert_eq!(violation(Placement::InWriteRegion, "east", false), "no leader responds");
    assert_eq!(
        violation(Placement::InWriteRegion, "west", true),
        "the leader is in west, not in east"
    );
    assert_eq!(violation(outside(), "north", true), "");
    assert_eq!(violation(outside(), "west", true), "the leader is still in west");
}
