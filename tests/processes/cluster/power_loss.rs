//! Tests that acknowledged writes survive a simultaneous power loss of all members.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use tokio::time::timeout;

use crate::cluster::{check, traffic::Traffic};
use orrery_testkit::{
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
const CONTROL_TIMEOUT: Duration = Duration::from_secs(15);

/// The members' disks. Declare before the cluster, so that they outlive its processes.
struct Disks {
    disks: Vec<Disk>,
    root: tempfile::TempDir,
}

impl Disks {
    /// Prints a notice and returns `None` if this host cannot mount disks.
    fn create(test: &str) -> Option<Disks> {
        let root = tempfile::Builder::new().prefix("orrery-disks-").tempdir().unwrap();
        let result: anyhow::Result<Vec<Disk>> =
            (0..MEMBERS).map(|i| Disk::create(root.path(), &format!("disk{i}"), 2)).collect();
        match result {
            Ok(disks) => Some(Disks { disks, root }),
            Err(error) => {
                let rounds = machine::fault_rounds();
                machine::skip(&format!("{rounds} rounds of {test}: {error:#}"));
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
async fn survives_power_loss_of_all_members() {
    let _lock = machine::exclusive();
    let Some(disks) = Disks::create("power loss") else { return };
    let mut cluster = disks.setup().start().await;
    let start = Instant::now();
    let traffic = Traffic::start(cluster.endpoints());
    for _ in 0..machine::fault_rounds() {
        traffic.wait_writes(SOME_WRITES).await;
        disks.lose_power(&mut cluster);
        cluster.restart(&cluster.indices()).await.unwrap();
    }
    traffic.wait_writes(SOME_WRITES).await;
    let record = traffic.finish().await;
    check::assert_none(&check::violations(&cluster, &record).await);
    println!(
        "power loss, {} rounds in {:.1?} on {}: {} acknowledged writes verified, {} unknown",
        machine::fault_rounds(),
        start.elapsed(),
        disks.root.path().display(),
        record.acknowledged.len(),
        record.unknown,
    );
}

/// Negative control: the test above is meaningful only if it catches a server that does not sync.
#[tokio::test]
async fn detects_missing_fsync() {
    let _lock = machine::exclusive();
    if !Path::new(NO_SYNC_LIBRARY).exists() {
        machine::skip(&format!("power loss control: no {NO_SYNC_LIBRARY}"));
        return;
    }
    let Some(disks) = Disks::create("power loss control") else { return };
    let mut setup = disks.setup();
    if is_go_binary(&setup.binary) {
        // Go makes syscalls without libc, so preloading has no effect on etcd.
        setup.flags.push("--unsafe-no-fsync".to_owned());
    } else {
        setup.environment.push(("LD_PRELOAD".to_owned(), NO_SYNC_LIBRARY.to_owned()));
    }
    let mut cluster = setup.start().await;
    let traffic = Traffic::start(cluster.endpoints());
    traffic.wait_writes(SOME_WRITES).await;
    disks.lose_power(&mut cluster);
    let violations = match timeout(CONTROL_TIMEOUT, cluster.restart(&cluster.indices())).await {
        Ok(Ok(())) => {
            let record = traffic.finish().await;
            check::violations(&cluster, &record).await
        }
        Ok(Err(err)) => vec![err],
        Err(_) => vec![format!("members not ready after {CONTROL_TIMEOUT:?}")],
    };
    assert!(!violations.is_empty(), "{} was not caught", server_under_test().display());
    println!("without fsync: {} violations, such as: {}", violations.len(), violations[0]);
}

fn is_go_binary(binary: &Path) -> bool {
    let output = Command::new(binary).arg("--version").output().unwrap();
    String::from_utf8_lossy(&output.stdout).contains("Go Version")
}
