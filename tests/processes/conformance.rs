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

use disruption::Turmoil;
use members::{Cluster, Setup};
use run::{Outcome, Peace};
use script::{Case, Exchange, Script};
use server::Server;
use testkit::{machine::announce, members, peers::etcd};

#[test]
fn the_state_machine_answers_as_the_scripts_say() {
    run::on_state_machines(&run::scripts()).check("the state machine");
}

#[tokio::test]
async fn a_server_answers_as_the_scripts_say() {
    on_servers(|| Setup::new(1)).await.check("a server");
}

#[tokio::test]
#[ignore = "long"]
async fn a_follower_answers_as_the_scripts_say() {
    let setup = || {
        let mut setup = Setup::new(3);
        // Pin the timeout: it determines the minimum lease TTL, and auto-tuning depends on machine
        // load.
        setup.flags.push("--election-timeout=1000".to_owned());
        setup
    };
    on_servers(setup).await.check("a follower of three");
}

/// `ORRERY_CONFORMANCE_SEED` selects a different fault schedule.
#[tokio::test]
#[ignore = "long"]
async fn what_happens_to_the_cluster_meanwhile_changes_no_answer() {
    let given = env::var("ORRERY_CONFORMANCE_SEED").ok().filter(|text| !text.is_empty());
    let seed = given.map_or(1, |text| text.parse().expect("ORRERY_CONFORMANCE_SEED is a number"));
    let mut turmoil = Turmoil::new(Turmoil::setup().start().await, seed).await;
    let mut server = Server::connect(&turmoil.cluster.endpoint(turmoil.asked)).await;
    let mut outcome = Outcome::default();
    for script in run::scripts() {
        for (case, exchanges) in script.cases().iter().filter(|(case, _)| !case.fresh) {
            Box::pin(outcome.run(&mut server, &script, (case, exchanges), &mut turmoil)).await;
        }
    }
    let (done, snapshots) = (&turmoil.done, turmoil.snapshots());
    outcome.check(&format!(
        "3 members with faults from seed {seed}, {done:?}, {snapshots} snapshots installed"
    ));
    assert!(snapshots > 0 && done.restarts > 0 && done.leader_changes > 0, "too few faults");
}

#[tokio::test]
#[ignore = "long"]
async fn etcd_answers_as_the_scripts_say() {
    let Some(binary) = etcd() else {
        return announce("SKIPPED etcd conformance: no etcd (set ETCD, or run make peers)");
    };
    let setup = || {
        let mut setup = Setup::new(1);
        setup.binary.clone_from(&binary);
        setup
    };
    if let Ok(names) = env::var("ORRERY_CONFORMANCE_RECORD") {
        return record(setup, &names).await;
    }
    on_servers(setup).await.check("etcd");
}

/// `ORRERY_FUZZ_SECONDS` sets the duration, and `ORRERY_FUZZ_SEED` the first seed.
#[tokio::test]
async fn random_programs_are_answered_as_by_etcd() {
    let Some(etcd) = etcd() else {
        return announce("SKIPPED random programs: no etcd (set ETCD, or run make peers)");
    };
    let number = |name: &str, or: u64| {
        let given = env::var(name).ok().filter(|text| !text.is_empty());
        given.map_or(or, |text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
    };
    let time = Duration::from_secs(number("ORRERY_FUZZ_SECONDS", 20));
    let first_seed = number("ORRERY_FUZZ_SEED", 1);
    differential::Search { etcd, first_seed, time }.run().await;
}

/// A cluster and a connection to the member under test, which is a follower if there is one.
struct Asked {
    _cluster: Cluster,
    server: Server,
}

impl Asked {
    async fn start(setup: Setup) -> Asked {
        let is_etcd = setup.binary != Setup::new(1).binary;
        let cluster = setup.start().await;
        let leader = cluster.leader().await;
        let follower = cluster.indices().into_iter().find(|member| *member != leader);
        let endpoint = cluster.endpoint(follower.unwrap_or(leader));
        let mut server = Server::connect(&endpoint).await;
        server.is_etcd = is_etcd;
        Asked { server, _cluster: cluster }
    }
}

/// Number of clusters that run scripts in parallel. They mostly wait to confirm that no further
/// response arrives.
const LANES: usize = 6;

/// Runs all scripts, sharded over `SHARDS` clusters. A case that needs a fresh store gets its own
/// cluster.
async fn on_servers(setup: impl Fn() -> Setup) -> Outcome {
    let (scripts, setup) = (run::scripts(), &setup);
    let lane = |first| scripts.iter().skip(first).step_by(LANES);
    let lanes = (0..LANES).map(|first| Box::pin(on_lane(lane(first), setup)));
    futures::future::join_all(lanes).await.into_iter().fold(Outcome::default(), Outcome::with)
}

async fn on_lane(scripts: impl Iterator<Item = &Script>, setup: &impl Fn() -> Setup) -> Outcome {
    let mut outcome = Outcome::default();
    let mut shared = Asked::start(setup()).await;
    for script in scripts {
        for (case, exchanges) in script.cases() {
            let case = (case, exchanges.as_slice());
            if case.0.fresh {
                let server = &mut Asked::start(setup()).await.server;
                outcome.run(server, script, case, &mut Peace).await;
            } else {
                outcome.run(&mut shared.server, script, case, &mut Peace).await;
            }
        }
    }
    outcome
}

/// Records a server's responses into the named scripts.
async fn record(setup: impl Fn() -> Setup, names: &str) {
    let mut shared = Asked::start(setup()).await;
    let wanted = |script: &Script| {
        names.split(',').any(|name| name == "all" || format!("{name}.txt") == script.name)
    };
    for script in run::scripts().into_iter().filter(wanted) {
        let mut answers = Vec::new();
        for (case, exchanges) in script.cases() {
            let told = |exchange: &Exchange, answer| answers.push((exchange.line, answer));
            let case: &Case = case;
            if case.fresh {
                let server = &mut Asked::start(setup()).await.server;
                run::on_server(server, &script, case, &exchanges, &mut Peace, told).await;
            } else {
                let server = &mut shared.server;
                run::on_server(server, &script, case, &exchanges, &mut Peace, told).await;
            }
        }
        fs::write(run::folder().join(&script.name), script.with_answers(&answers)).unwrap();
        announce(&format!("recorded {} responses in {}", answers.len(), script.name));
    }
}
