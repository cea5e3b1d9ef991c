//! A test cluster whose members all run with `--members-file`.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Output},
};

use etcd_client::GetOptions;
use tempfile::TempDir;

use orrery_testkit::{
    http,
    members::{Cluster, Setup},
    wait::until,
};

pub(crate) struct Listed {
    pub(crate) cluster: Cluster,
    dir: TempDir,
}

impl Listed {
    /// Prepares `size` members without starting them, and lists the first `listed`.
    pub(crate) fn prepare(size: usize, listed: usize) -> Listed {
        let (mut setup, dir) = (Setup::new(size), TempDir::new().unwrap());
        setup.members_file = Some(dir.path().join("members"));
        fs::write(dir.path().join("secret"), "0123456789abcdef".repeat(4)).unwrap();
        let mut this = Listed { cluster: setup.prepare(), dir };
        this.set_flags(&[]);
        this.list(listed);
        this
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Lists the first `count` members.
    pub(crate) fn list(&self, count: usize) {
        let lines = (0..count).map(|i| format!("m{i}={}\n", self.cluster.peer_url(i)));
        fs::write(self.path("members"), lines.collect::<String>()).unwrap();
    }

    pub(crate) fn set_flags(&mut self, flags: &[&str]) {
        let token = format!("--join-token-file={}", self.path("secret").display());
        self.cluster.set_flags(&[&[&*token, "--join-replace-interval=1s"], flags].concat());
    }

    /// Sets the flags for a backup in a temporary directory, and `flags`.
    pub(crate) fn set_backup_flags(&mut self, flags: &[&str]) {
        fs::create_dir_all(self.path("backup")).unwrap();
        let to = format!("--backup-to=file://{}", self.path("backup").display());
        let key = format!("--backup-key-file={}", self.path("secret").display());
        self.set_flags(&[&[&*to, &*key], flags].concat());
    }

    /// Starts members without waiting for them.
    pub(crate) fn spawn(&mut self, members: &[usize]) {
        members.iter().for_each(|i| self.cluster.spawn(*i));
    }

    /// Runs a tool against all members.
    pub(crate) async fn tool(&self, arguments: &str) -> Output {
        let mut command = Command::new(orrery_testkit::orrery());
        command
            .args(arguments.split(' '))
            .env("ETCDCTL_ENDPOINTS", self.cluster.endpoints().join(","));
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    }

    /// Runs a tool that must succeed, and returns its output.
    pub(crate) async fn succeeds(&self, arguments: &str) -> String {
        let output = self.tool(arguments).await;
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a tool that must fail with an error that contains `expected`.
    pub(crate) async fn refuses(&self, arguments: &str, expected: &str) {
        let output = self.tool(arguments).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(expected), "{arguments}: {output:?}");
    }

    /// Waits until member `i` is live but not ready, for a reason that contains `expected`.
    pub(crate) async fn wait_reason(&self, i: usize, expected: &str) {
        let address = self.cluster.client_address(i);
        // The listener is replaced when a member starts to wait, which resets its connections.
        // An earlier start may have logged the same reason.
        let has_reason = |log: &str| {
            log.rsplit("\"starting member\"").next().unwrap_or_default().contains(expected)
        };
        until(expected, async || {
            self.cluster.wait_log_until(i, expected, has_reason).await;
            let resp =
                http::try_get(address, "/readyz").await.map_err(|error| error.to_string())?;
            (resp.status == 503 && resp.body.contains(expected)).then_some(()).ok_or(resp.body)
        })
        .await;
        assert_eq!(http::get(address, "/livez").await.status, 200);
    }

    /// Waits until exactly these members are listed, all as voters, and each of them knows that.
    pub(crate) async fn wait_voters(&self, expected: &[usize]) {
        let names: Vec<String> = expected.iter().map(|i| format!("m{i}")).collect();
        for i in expected {
            until("voters", async || {
                let list = self.cluster.client(*i).await.member_list().await;
                let list = list.map_err(|error| error.to_string())?;
                let mut found: Vec<&str> = list.members().iter().map(|m| m.name()).collect();
                found.sort_unstable();
                let all_vote = list.members().iter().all(|member| !member.is_learner());
                (found == names && all_vote).then_some(()).ok_or(format!("{list:?}"))
            })
            .await;
        }
    }

    /// Returns the cluster ID, and the keys with `prefix` on member `i`.
    pub(crate) async fn keys(&self, i: usize, prefix: &str) -> (u64, Vec<String>) {
        until("a read", async || {
            let options = Some(GetOptions::new().with_prefix());
            let resp = self.cluster.client(i).await.get(prefix, options).await;
            let resp = resp.map_err(|error| error.to_string())?;
            let keys = resp.kvs().iter().map(|kv| kv.key_str().unwrap().to_owned());
            Ok::<_, String>((resp.header().unwrap().cluster_id(), keys.collect()))
        })
        .await
    }

    pub(crate) async fn put(&self, i: usize, key: &str) {
        let put = async || self.cluster.client(i).await.put(key, "", None).await;
        until("a put", async || put().await.map_err(|error| error.to_string())).await;
    }
}
