//! Recovery from a disk filled by client writes: delete, compact, defragment and disarm must always
//! restore writes.

use std::time::{Duration, Instant};

use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Client, CompactionOptions, DeleteOptions, Error,
    GetOptions, Txn, TxnOp,
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::time::sleep;

use testkit::{
    disk::Disk,
    machine::announce,
    members::{Cluster, Setup},
};

const PATIENCE: Duration = Duration::from_secs(60);

/// A cluster with a separate disk for each member.
struct OnDisks {
    cluster: Cluster,
    disks: Vec<Disk>,
    random: StdRng,
}

impl OnDisks {
    /// Returns `None` if this host cannot mount disks.
    async fn start(size: usize, mebibytes: u32, flags: &[&str]) -> Option<OnDisks> {
        let (mut setup, mut disks) = (Setup::new(size), Vec::new());
        for (at, dir) in setup.data_dirs.iter_mut().enumerate() {
            let made = Disk::of_mebibytes(dir.parent().unwrap(), &format!("disk{at}"), mebibytes);
            let disk =
                made.inspect_err(|why| announce(&format!("SKIPPED: no disk: {why}"))).ok()?;
            *dir = disk.path().join("data");
            disks.push(disk);
        }
        setup.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        Some(OnDisks { cluster: setup.start().await, disks, random: StdRng::seed_from_u64(1) })
    }

    /// Returns a client without a timeout, because compacting a full disk is slow.
    async fn client(&self, at: usize) -> Client {
        Client::connect([self.cluster.endpoint(at)], None).await.unwrap()
    }

    /// Returns an incompressible value.
    fn value(&mut self, bytes: usize) -> Vec<u8> {
        let mut value = vec![0; bytes];
        self.random.fill(&mut value[..]);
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
        for at in self.cluster.indices() {
            self.client(at).await.defragment().await.unwrap();
        }
        let mut client = self.client(0).await;
        let listed = client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap();
        for alarm in listed.alarms() {
            let mut of = AlarmOptions::new();
            of.with_member(alarm.member_id());
            client.alarm(AlarmAction::Deactivate, alarm.alarm(), Some(of)).await.unwrap();
        }
        client.put("again", "", None).await.unwrap();
        // Each member checks its disk twice a second.
        sleep(Duration::from_millis(1500)).await;
        client.put("again", "", None).await.unwrap();
    }
}

impl Drop for OnDisks {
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
    let counted = Some(GetOptions::new().with_prefix().with_count_only());
    let before = client.get(prefix, counted.clone()).await.unwrap().count();
    let is_timeout = |error: &Error| error.to_string().contains("request timed out");
    match client.delete(prefix, Some(DeleteOptions::new().with_prefix())).await {
        Ok(deleted) => assert_eq!(deleted.deleted(), before),
        Err(error) => assert!(is_timeout(&error), "{error}"),
    }
    let end = Instant::now() + PATIENCE;
    let after = loop {
        match client.get(prefix, counted.clone()).await {
            Ok(after) => break after,
            Err(error) => assert!(is_timeout(&error) && Instant::now() < end, "{error}"),
        }
    };
    assert_eq!(after.count(), 0);
    let physical = CompactionOptions::new().with_physical();
    client.compact(after.header().unwrap().revision(), Some(physical)).await.unwrap();
    usize::try_from(before).unwrap()
}

async fn count(client: &mut Client) -> usize {
    let numbered = GetOptions::new().with_range("4").with_count_only();
    usize::try_from(client.get("0", Some(numbered)).await.unwrap().count()).unwrap()
}

/// Deletes a quarter of the keys. Every SST file keeps three quarters of its rows, in total far
/// more than the free space.
async fn a_quarter_is_deleted(size: usize, mebibytes: u32, value_bytes: usize) {
    let Some(mut full) = OnDisks::start(size, mebibytes, &["--quota-backend-bytes=-1"]).await
    else {
        return;
    };
    let keys = full.fill(value_bytes).await;
    let all = full.cluster.indices();
    full.cluster.kill(&all);
    full.cluster.restart(&all).await.unwrap();
    let mut deleted = delete(&mut full.client(0).await, "1/").await;
    for at in all {
        // Also waits for this member to compact.
        let mut client = full.client(at).await;
        deleted += delete(&mut client, &format!("0/{}", 40 * at + 40)).await;
        assert_eq!(count(&mut client).await, keys - deleted);
    }
    full.defragment_and_disarm().await;
}

#[tokio::test]
async fn deleting_a_quarter_makes_room_on_three_members_after_a_restart() {
    Box::pin(a_quarter_is_deleted(3, 200, 100_000)).await;
}

#[tokio::test]
#[ignore = "long"]
async fn deleting_a_quarter_makes_room_on_a_disk_with_the_largest_files() {
    Box::pin(a_quarter_is_deleted(1, 4400, 1_000_000)).await;
}

/// Deleting small keys writes nearly as much as putting them did.
#[tokio::test]
async fn a_disk_full_of_small_keys_can_be_emptied_with_one_request() {
    let Some(mut full) = OnDisks::start(1, 48, &[]).await else { return };
    let keys = full.fill(100).await;
    assert_eq!(delete(&mut full.client(0).await, "").await, keys);
    full.defragment_and_disarm().await;
}

#[tokio::test]
async fn an_alarm_disarms_itself_after_a_few_large_values_among_many_small_ones_are_deleted() {
    let Some(mut full) = OnDisks::start(1, 128, &["--auto-disarm-nospace"]).await else { return };
    let mut client = full.client(0).await;
    for key in 0..40 {
        client.put(format!("large/{key}"), full.value(1_000_000), None).await.unwrap();
    }
    full.fill(10_000).await;
    delete(&mut client, "large/").await;
    let end = Instant::now() + PATIENCE;
    while let Err(error) = client.put("again", "", None).await {
        assert!(Instant::now() < end, "{error}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// The burst fits only if the Raft log is purged during it.
#[tokio::test]
async fn a_burst_that_takes_a_third_of_a_small_disk_raises_no_alarm() {
    let Some(mut small) = OnDisks::start(1, 128, &[]).await else { return };
    let (mut client, value) = (small.client(0).await, small.value(1_000_000));
    for key in 0..42 {
        client.put(format!("large/{key}"), value.clone(), None).await.unwrap();
    }
}

#[tokio::test]
async fn a_small_store_that_is_rewritten_and_compacted_never_fills_its_disk() {
    let Some(mut small) = OnDisks::start(1, 128, &[]).await else { return };
    let mut client = small.client(0).await;
    for _ in 0..60 {
        for key in 0..50 {
            client.put(format!("0/{key}"), small.value(100_000), None).await.unwrap();
        }
        delete(&mut client, "0/").await;
    }
}
