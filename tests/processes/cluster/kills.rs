//! Kills and stops members under load, and checks for lost writes and inconsistent reads or
//! watches.

use crate::cluster::{
    check,
    traffic::{Record, Traffic},
};
use orrery_testkit::{machine, members::Cluster};

/// Writes between test steps, so that each fault hits live traffic.
const SOME_WRITES: u64 = 100;

#[derive(Clone, Copy, Debug)]
enum Victims {
    Leader,
    Follower,
    All,
}

impl Victims {
    async fn choose(self, cluster: &Cluster) -> Vec<usize> {
        let leader = cluster.leader().await;
        match self {
            Victims::Leader => vec![leader],
            Victims::Follower => vec![(leader + 1) % cluster.indices().len()],
            Victims::All => cluster.indices(),
        }
    }
}

async fn survives_kills(victims: Victims) {
    let _lock = machine::exclusive();
    let mut cluster = Cluster::start(3).await;
    let traffic = Traffic::start(cluster.endpoints());
    for _ in 0..machine::fault_rounds() {
        traffic.wait_writes(SOME_WRITES).await;
        let targets = victims.choose(&cluster).await;
        cluster.kill(&targets);
        if targets.len() < 2 {
            traffic.wait_writes(SOME_WRITES).await;
        }
        cluster.restart(&targets).await.unwrap();
    }
    traffic.wait_writes(SOME_WRITES).await;
    let record = traffic.finish().await;
    check::assert_none(&check::violations(&cluster, &record).await);
    report(&format!("kill -9 of {victims:?}"), &record);
}

fn report(label: &str, record: &Record) {
    println!(
        "{label}, {} rounds: {} acknowledged writes verified, {} of unknown outcome, revision {}",
        machine::fault_rounds(),
        record.acknowledged.len(),
        record.unknown,
        record.last_revision,
    );
}

#[tokio::test]
#[ignore = "long"]
async fn survives_leader_kill() {
    survives_kills(Victims::Leader).await;
}

#[tokio::test]
#[ignore = "long"]
async fn survives_follower_kill() {
    survives_kills(Victims::Follower).await;
}

#[tokio::test]
async fn survives_killing_all_members() {
    survives_kills(Victims::All).await;
}

#[tokio::test]
#[ignore = "long"]
async fn survives_stopping_each_member() {
    let _lock = machine::exclusive();
    let mut cluster = Cluster::start(3).await;
    let traffic = Traffic::start(cluster.endpoints());
    for i in cluster.indices() {
        traffic.wait_writes(SOME_WRITES).await;
        cluster.stop(i).await;
        traffic.wait_writes(SOME_WRITES).await;
        cluster.restart(&[i]).await.unwrap();
    }
    let record = traffic.finish().await;
    check::assert_none(&check::violations(&cluster, &record).await);
    report("SIGTERM in turn", &record);
}
