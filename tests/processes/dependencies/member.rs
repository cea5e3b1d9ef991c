//! A single member that runs with the preload library `faults.c`.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;
use tokio::{process::Command, time::timeout};

use orrery_testkit::{
    members::{Cluster, Setup},
    tool,
    wait::{DEADLINE, until},
};

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Hung,
    Slow,
    Full,
}

pub(super) struct Member {
    pub(super) cluster: Cluster,
    pub(super) dir: TempDir,
    /// The directory of the TLS files, if any.
    pub(super) certificates: Option<PathBuf>,
}

impl Member {
    /// Prepares a member whose faults affect paths that contain `path`. In `flags`, `DIR` stands
    /// for a directory that has a key in the file `secret`.
    pub(super) fn prepare(path: &str, flags: &[&str]) -> Member {
        Member::prepare_from(Setup::new(1), path, flags)
    }

    /// Like [`Member::prepare`], and adds to the flags of `setup`.
    pub(super) fn prepare_from(mut setup: Setup, path: &str, flags: &[&str]) -> Member {
        let (dir, certificates) = (tempfile::tempdir().unwrap(), setup.certificates());
        let root = dir.path().to_str().unwrap();
        let library = format!("{root}/faults.so");
        let arguments = ["-shared", "-fPIC", "-o", &library, "-xc", "-", "-ldl"];
        tool::run_with_input("cc", &arguments, include_str!("faults.c")).unwrap();
        fs::write(dir.path().join("secret"), "0123456789abcdef".repeat(4)).unwrap();
        setup.flags.extend(flags.iter().map(|flag| flag.replace("DIR", root)));
        let environment = [
            ("LD_PRELOAD", &*library),
            ("FAULT_PATH", path),
            ("FAULT_LINK", &format!("{root}/fault")),
            ("FAULT_MARK", &format!("{root}/hung")),
            // A single blocking call on the runtime then stops the member.
            ("TOKIO_WORKER_THREADS", "1"),
        ];
        setup.environment = environment.map(|(name, value)| (name.into(), value.into())).into();
        Member { cluster: setup.prepare(), dir, certificates }
    }

    /// Like [`Member::prepare`], and waits until the member is ready.
    pub(super) async fn start(path: &str, flags: &[&str]) -> Member {
        let mut member = Member::prepare(path, flags);
        member.cluster.restart(&[0]).await.unwrap();
        member
    }

    pub(super) fn inject(&self, fault: Fault) {
        symlink(format!("{fault:?}"), self.dir.path().join("fault")).unwrap();
    }

    /// Waits until [`Fault::Hung`] has blocked a thread.
    pub(super) async fn has_hung_thread(&self) {
        let mark = self.dir.path().join("hung");
        until("a hung thread", async || fs::metadata(&mark).map_err(|e| e.to_string())).await;
    }

    pub(super) fn repair(&self) {
        fs::remove_file(self.dir.path().join("fault")).unwrap();
    }

    /// Runs a command against the member, and returns its output on one line.
    pub(super) async fn run(&self, command: &str) -> Result<String, String> {
        let mut orrery = Command::new(orrery_testkit::orrery());
        orrery.args(command.split(' ')).args(["--endpoints", &self.cluster.endpoint(0)]);
        if let Some(dir) = &self.certificates {
            let flags = ["--cacert=ca.crt", "--cert=etcdclient.crt", "--key=etcdclient.key"];
            orrery.current_dir(dir).args(flags);
        }
        let output = orrery.env_clear().output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    /// Waits until `orrery status` fails and shows all of `expected`.
    pub(super) async fn reports(&self, expected: &[&str]) {
        until("the status", async || match self.run("status -w json").await {
            Err(text) if expected.iter().all(|part| text.contains(part)) => Ok(()),
            Ok(text) | Err(text) => Err(text),
        })
        .await;
    }

    /// Waits for a line of output that contains `text`, and returns it.
    pub(super) async fn logs(&self, text: &str) -> String {
        let log = self.cluster.wait_log_until(0, text, |log| find_line(log, text).is_some()).await;
        find_line(&log, text).unwrap().to_owned()
    }

    /// Writes a value of `bytes` that cannot be compressed, and returns its revision.
    pub(super) async fn put(&self, bytes: usize) -> Result<i64, String> {
        let (mut client, mut value) = (self.cluster.client(0).await, vec![0_u8; bytes]);
        rand::fill(&mut value[..]);
        let put =
            timeout(DEADLINE, client.put("some-key", value, None)).await.expect("a put hangs");
        put.map(|put| put.header().unwrap().revision()).map_err(|error| error.to_string())
    }

    /// Returns the number of threads with this name.
    pub(super) fn threads(&self, name: &str) -> usize {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.cluster.pid(0))).unwrap();
        let names =
            tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
        names.filter(|found| found.trim() == name).count()
    }

    fn send_sigterm(&self) {
        kill(Pid::from_raw(self.cluster.pid(0).cast_signed()), Signal::SIGTERM).unwrap();
    }

    /// Checks that SIGTERM leads to an orderly shutdown.
    pub(super) async fn stops(&mut self) {
        self.send_sigterm();
        assert!(self.cluster.wait_exit(0).await.success(), "{}", self.cluster.log(0));
    }

    /// Checks that SIGTERM leads to a forced exit, and returns the log line with its cause.
    pub(super) async fn stops_by_force(&mut self) -> String {
        self.send_sigterm();
        let line = self.logs("shutdown timed out").await;
        assert_eq!(self.cluster.wait_exit(0).await.code(), Some(1));
        line
    }
}

/// Returns the first complete line of `log` that contains `text`.
fn find_line<'a>(log: &'a str, text: &str) -> Option<&'a str> {
    log.split_inclusive('\n').find(|line| line.contains(text))?.strip_suffix('\n')
}
