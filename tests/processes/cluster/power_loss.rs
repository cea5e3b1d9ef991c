//! Tests that acknowledged writes survive a simultaneous power loss of all members.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use tokio::time::timeout;

use crate::cluster::{check, traffic::Traffic};
use testkit::{
    disk::Disk,
    machine,
    members::{Cluster, Setup, server_under_test},
};

/// Writes before each power loss, enough that some are in flight.
const SOME_WRITES: u64 = 100;

const MEMBERS: usize = 3;

/// Preload library that turns every sync into a no-op.
const NO_SYNC_LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/libeatmydata.so";

/// A cluster that lost data may bootstrap again, fail to start, or never become ready.
const CONTROL_DEADLINE: Duration = Duration::from_secs(15);

/// The members' disks. Declare before the cluster, so that they outlive its processes.
struct Disks {
    disks: Vec<Disk>,
    home: tempfile::TempDir,
}

impl Disks {
    /// Prints a notice and returns `None` if this host cannot mount disks.
    fn make(skipped: &str) -> Option<Disks> {
        let home = tempfile::Builder::new().prefix("orrery-disks-").tempdir().unwrap();
        let made: anyhow::Result<Vec<Disk>> =
            (0..MEMBERS).map(|at| Disk::make(home.path(), &format!("disk{at}"), 2)).collect();
        match made {
            Ok(disks) => Some(Disks { disks, home }),
            Err(error) => {
                let rounds = machine::fault_rounds();
                machine::announce(&format!("SKIPPED {rounds} rounds of {skipped}: {error:#}"));
                None
            }
        }
    }

    fn setup(&self) -> Setup {
        let mut setup = Setup::new(MEMBERS);
        setup.data_dirs = self.disks.iter().map(|disk| disk.path().join("data")).collect();
        setup
    }

    /// Pauses the processes first, so that none can observe and report the disk failure.
    fn lose_power(&self, cluster: &mut Cluster) {
        let all = cluster.indices();
        cluster.pause(&all);
        for disk in &self.disks {
            disk.cut_power().unwrap();
        }
        cluster.kill(&all);
        for disk in &self.disks {
            disk.restore_power().unwrap();
        }
    }
}

#[tokio::test]
async fn losing_the_power_of_all_members_at_once_loses_nothing() {
    let _turn = machine::exclusive();
    let Some(disks) = Disks::make("power loss") else { return };
    let mut cluster = disks.setup().start().await;
    let begin = Instant::now();
    let traffic = Traffic::start(cluster.endpoints());
    for round in 0..machine::fault_rounds() {
        let flows = traffic.flows(SOME_WRITES).await;
        flows.unwrap_or_else(|fault| panic!("before power loss {round}: {fault}"));
        disks.lose_power(&mut cluster);
        cluster.restart(&cluster.indices()).await.unwrap();
    }
    traffic.flows(SOME_WRITES).await.unwrap();
    let record = traffic.finish().await;
    check::assert_none(&check::faults(&cluster, &record).await);
    println!(
        "power loss, {} rounds in {:.1?} on {}: {} acknowledged writes verified, {} unknown",
        machine::fault_rounds(),
        begin.elapsed(),
        disks.home.path().display(),
        record.acknowledged.len(),
        record.unknown,
    );
}

/// Negative control: the test above is meaningful only if it catches a server that does not sync.
#[tokio::test]
async fn without_syncing_a_power_loss_is_noticed() {
    let _turn = machine::exclusive();
    if !Path::new(NO_SYNC_LIBRARY).exists() {
        machine::announce(&format!("SKIPPED power loss control: no {NO_SYNC_LIBRARY}"));
        return;
    }
    let Some(disks) = Disks::make("power loss control") else { return };
    let mut setup = disks.setup();
    if is_written_in_go(&setup.binary) {
        // Go makes syscalls without libc, so preloading has no effect on etcd.
        setup.flags.push("--unsafe-no-fsync".to_owned());
    } else {
        setup.environment.push(("LD_PRELOAD".to_owned(), NO_SYNC_LIBRARY.to_owned()));
    }
    let mut cluster = setup.start().await;
    let traffic = Traffic::start(cluster.endpoints());
    traffic.flows(SOME_WRITES).await.unwrap();
    disks.lose_power(&mut cluster);
    let faults = match timeout(CONTROL_DEADLINE, cluster.restart(&cluster.indices())).await {
        Ok(Ok(())) => {
            let record = traffic.finish().await;
            check::faults(&cluster, &record).await
        }
        Ok(Err(refusal)) => vec![refusal],
        Err(_) => vec![format!("members not ready after {CONTROL_DEADLINE:?}")],
    };
    assert!(!faults.is_empty(), "{} was not caught", server_under_test().display());
    println!("without fsync: {} violations, such as: {}", faults.len(), faults[0]);
}

fn is_written_in_go(binary: &Path) -> bool {
    let output = Command::new(binary).arg("--version").output().unwrap();
    String::from_utf8_lossy(&output.stdout).contains("Go Version")
}
