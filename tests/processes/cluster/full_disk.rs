//! Recovery from a disk filled by client writes: delete, compact, defragment and disarm must always
//! restore writes.

use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Client, CompactionOptions, DeleteOptions, Error,
    GetOptions, Txn, TxnOp,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use orrery_testkit::{
    disk::Disk,
    machine::skip,
    members::{Cluster, Setup},
    wait::until,
};

/// A cluster with a separate disk for each member.
struct Fixture {
    cluster: Cluster,
    disks: Vec<Disk>,
    rng: StdRng,
}

impl Fixture {
    /// Returns `None` if this host cannot mount disks.
    async fn start(size: usize, mebibytes: u32, flags: &[&str]) -> Option<Fixture> {
        let (mut setup, mut disks) = (Setup::new(size), Vec::new());
        for (i, dir) in setup.data_dirs.iter_mut().enumerate() {
            let result = Disk::create_mib(dir.parent().unwrap(), &format!("disk{i}"), mebibytes);
            let disk = result.inspect_err(|err| skip(&format!("no disk: {err}"))).ok()?;
            *dir = disk.path().join("data");
            disks.push(disk);
        }
        setup.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        Some(Fixture { cluster: setup.start().await, disks, rng: StdRng::seed_from_u64(1) })
    }

    /// Returns a client without a timeout, because compacting a full disk is slow.
    async fn client(&self, i: usize) -> Client {
        Client::connect([self.cluster.endpoint(i)], None).await.unwrap()
    }

    /// Returns an incompressible value.
    fn value(&mut self, bytes: usize) -> Vec<u8> {
        let mut value = vec![0; bytes];
        self.rng.fill(&mut value[..]);
        value
    }

    /// Writes values of this size until a write is rejected. Returns the number of keys, which are
    /// spread evenly over the prefixes `0/` to `3/`.
    async fn fill(&mut self, bytes: usize) -> usize {
        let (mut client, mut keys) = (self.client(0).await, 0);
        loop {
            let count = (100_000 / bytes).clamp(1, 128);
            let put = |key| TxnOp::put(format!("{}/{key}", key % 4), self.value(bytes), None);
            let puts: Vec<TxnOp> = (keys..keys + count).map(put).collect();
            if let Err(error) = client.txn(Txn::new().and_then(puts)).await {
                assert!(error.to_string().contains("database space exceeded"), "{error}");
                return keys;
            }
            keys += count;
        }
    }

    /// Runs the operator's remaining steps after delete and compact, and checks that writes succeed
    /// again.
    async fn defragment_and_disarm(&self) {
        for i in self.cluster.indices() {
            self.client(i).await.defragment().await.unwrap();
        }
        let mut client = self.client(0).await;
        let resp = client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap();
        for alarm in resp.alarms() {
            let mut options = AlarmOptions::new();
            options.with_member(alarm.member_id());
            client.alarm(AlarmAction::Deactivate, alarm.alarm(), Some(options)).await.unwrap();
        }
        client.put("again", "", None).await.unwrap();
        // A member raises the alarm again as long as its check of the disk finds too little space.
        let has_space =
            |log: &str| log.rfind("is nearly full") <= log.rfind("no longer nearly full");
        for i in self.cluster.indices() {
            self.cluster.wait_process_log_until(i, "that the disk has space", has_space).await;
        }
        client.put("again", "", None).await.unwrap();
    }
}

impl Drop for Fixture {
    /// Unmounts the disks first, because they are inside the cluster's directory.
    fn drop(&mut self) {
        self.cluster.kill(&self.cluster.indices());
        self.disks.clear();
    }
}

/// Deletes a prefix and compacts. Returns the number of keys deleted.
///
/// On a busy machine, deleting 100,000 keys can exceed the server's request timeout. The delete is
/// still applied, so its result is read from the store.
async fn delete(client: &mut Client, prefix: &str) -> usize {
    let count_only = Some(GetOptions::new().with_prefix().with_count_only());
    let before = client.get(prefix, count_only.clone()).await.unwrap().count();
    let is_timeout = |error: &Error| error.to_string().contains("request timed out");
    match client.delete(prefix, Some(DeleteOptions::new().with_prefix())).await {
        Ok(deleted) => assert_eq!(deleted.deleted(), before),
        Err(error) => assert!(is_timeout(&error), "{error}"),
    }
    let check = |error: &Error| assert!(is_timeout(error), "{error}");
    let count = async || client.get(prefix, count_only.clone()).await.inspect_err(check);
    let after = until("the count", count).await;
    assert_eq!(after.count(), 0);
    let physical = CompactionOptions::new().with_physical();
    client.compact(after.header().unwrap().revision(), Some(physical)).await.unwrap();
    usize::try_from(before).unwrap()
}

async fn count(client: &mut Client) -> usize {
    let options = GetOptions::new().with_range("4").with_count_only();
    usize::try_from(client.get("0", Some(options)).await.unwrap().count()).unwrap()
}

/// Deletes a quarter of the keys. Every SST file keeps three quarters of its rows, in total far
/// more than the free space.
async fn delete_quarter(size: usize, mebibytes: u32, value_bytes: usize) {
    let Some(mut full) = Fixture::start(size, mebibytes, &["--quota-backend-bytes=-1"]).await
    else {
        return;
    };
    let keys = full.fill(value_bytes).await;
    let all = full.cluster.indices();
    full.cluster.kill(&all);
    full.cluster.restart(&all).await.unwrap();
    let mut deleted = delete(&mut full.client(0).await, "1/").await;
    for i in all {
        // Also waits for this member to compact.
        let mut client = full.client(i).await;
        deleted += delete(&mut client, &format!("0/{}", 40 * i + 40)).await;
        assert_eq!(count(&mut client).await, keys - deleted);
    }
    full.defragment_and_disarm().await;
}

/// Defragmentation must work in steps that fit into the disk reserve. Rewriting all files at once
/// needs as much free space as they occupy, so even a 600 MiB disk could not be freed once full.
#[tokio::test]
async fn partial_delete_frees_space_after_restart() {
    Box::pin(delete_quarter(3, 200, 100_000)).await;
}

#[tokio::test]
#[ignore = "long"]
async fn partial_delete_frees_space_with_largest_files() {
    Box::pin(delete_quarter(1, 4400, 1_000_000)).await;
}

/// Deleting small keys writes nearly as much as putting them did.
#[tokio::test]
async fn single_delete_empties_disk_of_small_keys() {
    let Some(mut full) = Fixture::start(1, 48, &[]).await else { return };
    let keys = full.fill(100).await;
    assert_eq!(delete(&mut full.client(0).await, "").await, keys);
    full.defragment_and_disarm().await;
}

#[tokio::test]
async fn alarm_auto_disarms_after_deleting_large_values() {
    let Some(mut full) = Fixture::start(1, 128, &["--auto-disarm-nospace"]).await else { return };
    let mut client = full.client(0).await;
    for key in 0..40 {
        client.put(format!("large/{key}"), full.value(1_000_000), None).await.unwrap();
    }
    full.fill(10_000).await;
    delete(&mut client, "large/").await;
    until("a write", async || client.put("again", "", None).await).await;
}

/// The burst fits only if the Raft log is purged during it.
#[tokio::test]
async fn write_burst_on_small_disk_raises_no_alarm() {
    let Some(mut small) = Fixture::start(1, 128, &[]).await else { return };
    let (mut client, value) = (small.client(0).await, small.value(1_000_000));
    for key in 0..42 {
        client.put(format!("large/{key}"), value.clone(), None).await.unwrap();
    }
}

#[tokio::test]
async fn churn_with_compaction_never_fills_disk() {
    let Some(mut small) = Fixture::start(1, 128, &[]).await else { return };
    let mut client = small.client(0).await;
    for _ in 0..60 {
        for key in 0..50 {
            client.put(format!("0/{key}"), small.value(100_000), None).await.unwrap();
        }
        delete(&mut client, "0/").await;
    }
}
