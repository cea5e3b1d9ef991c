//! Conformance tests: request and response scripts that run against the state machine, Orrery
//! servers and etcd. See `tests/conformance/README.md`.
//!
//! `ETCD` selects the etcd binary, by default the one from `make peers`. `ORRERY_CONFORMANCE`
//! selects the scripts to run, and `ORRERY_CONFORMANCE_RECORD` those to update with etcd's
//! responses.

mod auth;
mod differential;
mod disruption;
mod machine;
mod observer;
mod offsets;
mod print;
mod program;
mod random_txn;
mod request;
mod response;
mod run;
mod script;
mod server;
mod shrink;
mod tokens;
mod txn;
mod watch_stream;

use std::{env, fs, time::Duration};

use disruption::Nemesis;
use members::{Cluster, Setup};
use orrery_testkit::{
    machine::{announce, skip},
    members,
    peers::etcd,
};
use request::Request;
use run::{NoFaults, Outcome};
use script::{Case, Exchange, Script};
use server::Server;

#[test]
fn state_machine_conforms() {
    run::on_state_machines(&run::scripts()).check("the state machine");
}

#[tokio::test]
async fn single_member_conforms() {
    on_servers(|| Setup::new(1), |case| !depends_on_real_time(case)).await.check("a server");
}

/// The simulation has the same claims, with a clock that does not depend on the machine's load.
#[tokio::test]
#[ignore = "long"]
async fn single_member_conforms_in_real_time() {
    on_servers(|| Setup::new(1), depends_on_real_time).await.check("a server in real time");
}

#[tokio::test]
#[ignore = "long"]
async fn follower_conforms() {
    let setup = || {
        let mut setup = Setup::new(3);
        // Pin the timeout: it determines the minimum lease TTL, and auto-tuning depends on machine
        // load.
        setup.flags.push("--election-timeout=1000".to_owned());
        setup
    };
    on_servers(setup, |_| true).await.check("a follower of three");
}

/// `SEED` selects a different fault schedule.
#[tokio::test]
#[ignore = "long"]
async fn conforms_under_faults() {
    let seed = orrery_testkit::seed();
    let mut nemesis = Nemesis::new(Nemesis::setup().start().await, seed).await;
    let mut server = Server::connect(nemesis.cluster.client_address(nemesis.target)).await;
    let mut outcome = Outcome::default();
    for script in run::scripts() {
        for (case, exchanges) in script.cases().iter().filter(|(case, _)| !case.fresh) {
            Box::pin(outcome.run(&mut server, &script, (case, exchanges), &mut nemesis)).await;
        }
    }
    let stats = &nemesis.stats;
    outcome.check(&format!("3 members with faults from seed {seed}, {stats:?}"));
    assert!(stats.restarts > 0 && stats.leader_changes > 0, "too few faults");
    nemesis.wait_snapshot().await;
}

#[tokio::test]
#[ignore = "long"]
async fn etcd_conforms() {
    let Some(binary) = etcd() else {
        return skip("etcd conformance: no etcd (set ETCD, or run make peers)");
    };
    let setup = || {
        let mut setup = Setup::new(1);
        setup.binary.clone_from(&binary);
        setup
    };
    if let Ok(names) = env::var("ORRERY_CONFORMANCE_RECORD") {
        return record(setup, &names).await;
    }
    on_servers(setup, |_| true).await.check("etcd");
}

/// `ORRERY_FUZZ_SECONDS` sets the duration, and `ORRERY_FUZZ_SEED` the first seed.
#[tokio::test]
async fn random_programs_match_etcd() {
    let Some(etcd) = etcd() else {
        return skip("random programs: no etcd (set ETCD, or run make peers)");
    };
    let number = |name: &str, default: u64| {
        let value = env::var(name).ok().filter(|text| !text.is_empty());
        value.map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
    };
    let time = Duration::from_secs(number("ORRERY_FUZZ_SECONDS", 20));
    let first_seed = number("ORRERY_FUZZ_SEED", 1);
    Box::pin(differential::Fuzzer { etcd, first_seed, time }.run()).await;
}

/// A cluster and a connection to the member under test, which is a follower if there is one.
struct Target {
    _cluster: Cluster,
    server: Server,
}

impl Target {
    async fn start(mut setup: Setup) -> Target {
        // At the default cost, logins time out on a busy machine.
        setup.flags.push("--bcrypt-cost=4".to_owned());
        let is_etcd = setup.binary != Setup::new(1).binary;
        let cluster = setup.start().await;
        let leader = cluster.leader().await;
        let follower = cluster.indices().into_iter().find(|member| *member != leader);
        let mut server = Server::connect(cluster.client_address(follower.unwrap_or(leader))).await;
        server.is_etcd = is_etcd;
        Target { server, _cluster: cluster }
    }
}

/// Number of clusters that run scripts in parallel.
const SHARDS: usize = 3;

/// Selects cases by their exchanges.
type Filter = fn(&[&Exchange]) -> bool;

/// Returns whether a case sleeps while a short lease runs, so that a slow machine changes its
/// responses.
fn depends_on_real_time(case: &[&Exchange]) -> bool {
    let requests = || case.iter().map(|exchange| &exchange.request);
    requests().any(|request| matches!(request, Request::Sleep(_)))
        && requests().any(|request| matches!(request, Request::Grant(grant) if grant.ttl < 60))
}

/// Runs the cases that pass `filter`, sharded over `SHARDS` clusters. A case that needs a fresh
/// store gets its own cluster.
async fn on_servers(setup: impl Fn() -> Setup, filter: Filter) -> Outcome {
    let (scripts, setup) = (run::scripts(), &setup);
    let shard = |first| scripts.iter().skip(first).step_by(SHARDS);
    let shards = (0..SHARDS).map(|first| Box::pin(run_shard(shard(first), setup, filter)));
    futures::future::join_all(shards).await.into_iter().fold(Outcome::default(), Outcome::merge)
}

async fn run_shard(
    scripts: impl Iterator<Item = &Script>,
    setup: &impl Fn() -> Setup,
    filter: Filter,
) -> Outcome {
    let mut outcome = Outcome::default();
    let mut shared = Target::start(setup()).await;
    for script in scripts {
        for (case, exchanges) in script.cases().into_iter().filter(|(_, case)| filter(case)) {
            let case = (case, exchanges.as_slice());
            if case.0.fresh {
                let server = &mut Target::start(setup()).await.server;
                outcome.run(server, script, case, &mut NoFaults).await;
            } else {
                outcome.run(&mut shared.server, script, case, &mut NoFaults).await;
            }
        }
    }
    outcome
}

/// Records a server's responses into the named scripts.
async fn record(setup: impl Fn() -> Setup, names: &str) {
    let mut shared = Target::start(setup()).await;
    let selected = |script: &Script| {
        names.split(',').any(|name| name == "all" || format!("{name}.txt") == script.name)
    };
    for script in run::scripts().into_iter().filter(selected) {
        let mut responses = Vec::new();
        for (case, exchanges) in script.cases() {
            let sink = |exchange: &Exchange, resp| responses.push((exchange.line, resp));
            let case: &Case = case;
            if case.fresh {
                let server = &mut Target::start(setup()).await.server;
                run::on_server(server, &script, case, &exchanges, &mut NoFaults, sink).await;
            } else {
                let server = &mut shared.server;
                run::on_server(server, &script, case, &exchanges, &mut NoFaults, sink).await;
            }
        }
        fs::write(run::script_dir().join(&script.name), script.with_responses(&responses)).unwrap();
        announce(&format!("recorded {} responses in {}", responses.len(), script.name));
    }
}
