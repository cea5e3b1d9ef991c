//! The memory budget: its flag, and members in cgroups of 256 MiB.

mod counts;
mod limited_paths;
mod stress;

use std::{
    env, fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process,
};

use etcd_client::{Client, GetOptions, Txn, TxnOp};
use futures::{StreamExt, stream};
use rand::Rng;

use orrery_testkit::{
    http, machine,
    members::{Cluster, Setup},
};

const LIMIT_BYTES: u64 = 256 << 20;
const KEYS_PER_TXN: usize = 100;

/// A memory-limited child of this process's cgroup. Removed on drop.
struct Cgroup(PathBuf);

impl Cgroup {
    fn create(name: &str, limit_bytes: u64) -> io::Result<Cgroup> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = |marker| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let (parent, file) = match own(":memory:") {
            Some(group) => (format!("memory{group}"), "memory.limit_in_bytes"),
            None => (own("0::/").unwrap_or_default().to_owned(), "memory.max"),
        };
        let group = Cgroup(Path::new("/sys/fs/cgroup").join(parent).join(name));
        fs::create_dir(&group.0)?;
        // The kernel creates this file if the directory is a cgroup with the memory controller.
        fs::metadata(group.0.join(file))?;
        fs::write(group.0.join(file), limit_bytes.to_string())?;
        Ok(group)
    }

    /// Returns whether the kernel has killed a process of the group.
    fn has_killed(&self) -> bool {
        let read = |file| fs::read_to_string(self.0.join(file)).unwrap_or_default();
        let events = ["memory.oom_control", "memory.events"].map(read).concat();
        events.lines().any(|line| line.starts_with("oom_kill ") && line != "oom_kill 0")
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// Fields are dropped in order, and a cgroup must be empty.
struct Limited {
    cluster: Cluster,
    dir: tempfile::TempDir,
    _group: [Cgroup; 1],
}

impl Limited {
    async fn start(name: &str) -> Option<Limited> {
        let group = Cgroup::create(&format!("orrery-{}-{name}", process::id()), LIMIT_BYTES);
        let skip = |error| machine::skip(&format!("no memory cgroup: {error}"));
        let (group, dir) = ([group.map_err(skip).ok()?], tempfile::tempdir().unwrap());
        Some(Limited {
            cluster: start_in(Setup::new(1), &group, dir.path()).await,
            dir,
            _group: group,
        })
    }

    /// Returns a client without a timeout, since one request may read the whole store.
    async fn client(&self) -> Client {
        Client::connect([self.cluster.endpoint(0)], None).await.unwrap()
    }
}

async fn budget(cluster: &Cluster, member: usize) -> u64 {
    let metrics = http::get(cluster.client_address(member), "/metrics").await.body;
    let value = metrics.lines().find_map(|line| line.strip_prefix("orrery_memory_budget_bytes "));
    value.expect("the metric exists").parse::<f64>().unwrap() as u64
}

/// Starts one member in each cgroup, through a script in `dir`.
async fn start_in(mut setup: Setup, groups: &[Cgroup], dir: &Path) -> Cluster {
    let (server, script) = (setup.binary.display(), dir.join("server"));
    let text = format!("#!/bin/sh -e\necho $$ >\"$CGROUP/cgroup.procs\"\nexec '{server}' \"$@\"\n");
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    setup.binary = script;
    let mut cluster = setup.prepare();
    for (member, group) in groups.iter().enumerate() {
        cluster.set_environment(&[("CGROUP", group.0.to_str().unwrap())]);
        match member {
            // It cannot become ready without a quorum.
            0 if groups.len() > 1 => cluster.spawn(0),
            _ => cluster.restart(&[member]).await.unwrap(),
        }
    }
    cluster
}

#[tokio::test]
async fn flag_overrides_budget_unless_too_small() {
    let mut cluster = Setup::new(1).prepare();
    cluster.set_flags(&["--memory-budget-bytes=512"]);
    cluster.restart(&[0]).await.expect_err("512 bytes are too few");
    assert!(cluster.log(0).contains("at least 33554432 (32 MiB)"), "{}", cluster.log(0));
    cluster.set_flags(&["--memory-budget-bytes=500000000"]);
    cluster.restart(&[0]).await.unwrap();
    assert_eq!(budget(&cluster, 0).await, 500_000_000);
}

/// `ORRERY_MEMORY_KEYS` is the number of keys; `make memory-limit` sets it to 1 million.
#[tokio::test]
async fn limited_members_serve_keys_under_load() {
    let keys: usize = env::var("ORRERY_MEMORY_KEYS").map_or(5_000, |keys| keys.parse().unwrap());
    let create =
        |member| Cgroup::create(&format!("orrery-{}-{member}", process::id()), LIMIT_BYTES);
    let groups = match (0..3).map(create).collect::<io::Result<Vec<_>>>() {
        Ok(groups) => groups,
        Err(error) => return machine::skip(&format!("no memory cgroup: {error}")),
    };
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_in(Setup::new(3), &groups, dir.path()).await;
    let clients = [cluster.client(0).await, cluster.client(1).await, cluster.client(2).await];
    let client = |i: usize| clients[i % 3].kv_client();
    let key = |i: usize| format!("/registry/pods/{:049}", i * 7_919 % keys);
    let value = || {
        let mut value = vec![0; 256];
        rand::rng().fill_bytes(&mut value);
        value
    };

    let fill = async |first: usize| {
        let puts = (first..first + KEYS_PER_TXN).map(|i| TxnOp::put(key(i), value(), None));
        client(first).txn(Txn::new().and_then(Vec::from_iter(puts))).await.unwrap();
    };
    stream::iter((0..keys).step_by(KEYS_PER_TXN)).for_each_concurrent(8, fill).await;
    let update = async |i: usize| {
        let (key, value) = (key(i), value());
        client(i).put(key.as_str(), value.clone(), None).await.unwrap();
        let read = client(i + 1).get(key, None).await.unwrap();
        assert_eq!((read.kvs()[0].value(), read.kvs()[0].version()), (&value[..], 2));
    };
    stream::iter((0..keys).step_by(10)).for_each_concurrent(256, update).await;

    for member in cluster.indices() {
        let page = GetOptions::new().with_prefix().with_limit(500);
        let page = client(member).get("/registry/", Some(page)).await.unwrap();
        assert_eq!(page.count(), keys as i64);
        assert!(budget(&cluster, member).await <= LIMIT_BYTES / 3);
        let peak = machine::peak_resident_bytes(cluster.pid(member)) >> 20;
        machine::announce(&format!("member {member}: {keys} keys, peak RSS {peak} MiB"));
    }
}
