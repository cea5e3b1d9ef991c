//! Tests of growing and shrinking a running cluster under load.

use std::process::Stdio;

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::runtime::Runtime;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use super::{Cluster, command, is_running, orrery, text};
use orrery_testkit::{
    load::{LIGHT, Load},
    wait::until_blocking,
};

impl Cluster {
    /// Returns a channel to each current member.
    fn channels(&self) -> Vec<Channel> {
        let read = |name: &str| std::fs::read(self.path(name)).unwrap();
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("ca.crt")))
            .identity(Identity::from_pem(read("etcdclient.crt"), read("etcdclient.key")));
        let endpoints = self.json("endpoints.json");
        let members = endpoints["members"].as_array().unwrap().iter();
        let urls = members.map(|member| member["client"].as_str().unwrap().to_owned());
        let endpoints = urls.map(|url| Channel::from_shared(url).unwrap());
        endpoints.map(|it| it.tls_config(tls.clone()).unwrap().connect_lazy()).collect()
    }

    fn names(&self) -> Vec<String> {
        self.processes().into_keys().filter(|name| name != "wan").collect()
    }
}

const THREE: &str = "eastus,eastus2,centralus";

/// Also kills `orrery up` mid-change, and checks that the next run resumes it.
#[test]
fn grows_to_five_and_shrinks_under_load() {
    let runtime = Runtime::new().unwrap();
    let cluster = Cluster::up(&["--regions", THREE]);
    let before = cluster.processes();
    let load = runtime.block_on(async { Load::start(cluster.channels(), LIGHT * 5) });

    let five = ["up", "--regions", "eastus,eastus2,centralus,westus2,northeurope"];
    let mut killed = command(cluster.dir.path(), &five).stderr(Stdio::null()).spawn().unwrap();
    until_blocking("the first new member", || {
        assert!(killed.try_wait().unwrap().is_none(), "orrery up exited early");
        cluster.path("data/westus2-0").metadata()
    });
    killed.kill().unwrap();
    killed.wait().unwrap();
    cluster.run(&["up"]);
    let names = ["centralus-0", "eastus-0", "eastus2-0", "northeurope-0", "westus2-0"];
    assert_eq!(cluster.names(), names);
    let report = cluster.run(&["verify"]);
    assert!(report.contains("All checks passed."), "{report}");
    let locations = &cluster.json("apimodel.json")["properties"]["databaseAccount"]["locations"];
    assert_eq!(locations[4]["locationName"], "northeurope");

    let pids = cluster.processes();
    cluster.run(&["up", "--regions", THREE]);
    assert_eq!(cluster.processes(), before, "remaining members were restarted");
    assert!(pids.iter().all(|(name, pid)| is_running(*pid) == before.contains_key(name)));
    assert!(!cluster.path("data/westus2-0").exists() && !cluster.path("etcdpeer3.crt").exists());
    let report = cluster.run(&["verify"]);
    assert!(report.contains("All checks passed."), "{report}");

    runtime.block_on(async {
        load.wait_writes(1).await;
        let stats = load.finish().await;
        stats.assert_all_succeeded();
        stats.assert_kept(cluster.channels().remove(0)).await;
    });
}

#[test]
fn rejected_change_has_no_effect() {
    let cluster = Cluster::up(&["--regions", THREE]);
    let before = (cluster.processes(), cluster.json("orrery.json"));
    let rejects = |arguments: &[&str], msg: &str| {
        let output = orrery(cluster.dir.path(), &[&["up"], arguments].concat());
        let err = text(&output.stderr);
        assert!(!output.status.success() && err.trim_end().contains(msg), "{output:?}");
        assert_eq!((cluster.processes(), cluster.json("orrery.json")), before);
        err.lines().count()
    };
    assert_eq!(rejects(&["--dns-prefix", "other"], "cannot rename cluster orrery to other"), 1);
    assert_eq!(rejects(&["--regions", "eastus,eastus2"], "only two regions"), 1);
    assert_eq!(rejects(&["--regions", "eastus,atlantis,centralus"], "unknown region"), 1);
}

/// The only remaining member is paused, so removing the other two would lose quorum.
#[test]
fn rejects_change_that_loses_quorum() {
    let cluster = Cluster::up(&["--regions", "eastus"]);
    let before = (cluster.processes(), cluster.json("orrery.json"));
    let signal = |signal| kill(Pid::from_raw(before.0["eastus-0"]), signal).unwrap();
    signal(Signal::SIGSTOP);
    let output = orrery(cluster.dir.path(), &["up", "--members-per-region", "1"]);
    signal(Signal::SIGCONT);
    assert!(text(&output.stderr).contains("not a quorum: cannot reach eastus-0"), "{output:?}");
    assert_eq!((cluster.processes(), cluster.json("orrery.json")), before);
}
