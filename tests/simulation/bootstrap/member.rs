//! A simulated member with `--members`: it waits as the CLI does, then runs a real node.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::BoxFuture;
use orrery_member::{
    CorruptionConfig, Options, RunningNode, TimingPolicy,
    admin::{
        self, JoinPolicy,
        auto_bootstrap::{DataSource, Host, MemberList, NewCluster, Outcome, WaitingMember},
    },
};
use orrery_net::{Network, PeerUrl};
use orrery_proto::{Format, etcdserverpb::Member};
use orrery_raft::{Formats, Workers};
use orrery_raft_log::FaultyFs;
use orrery_requests::Labels;
use orrery_settings::Settings;
use orrery_tables::membership::ids;
use orrery_types::{Identity, Timing};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    machine::{host, log_options},
    network::SimNetwork,
};

const HEARTBEAT: Duration = Duration::from_millis(100);

/// A member's data directory, and what the checker may see of its process.
pub(super) struct Disk {
    incarnation: u64,
    /// The identity and the initial members.
    bound: Option<(Identity, Vec<Member>)>,
    /// The Raft log. The state is in memory, and is rebuilt from the log.
    files: FaultyFs,
    rng: StdRng,
    /// The list of members has one more entry than that of the other members.
    pub(super) has_stale_list: bool,
    /// The last reason for waiting.
    pub(super) reason: String,
    /// The membership, once this member has published itself.
    members: Vec<Member>,
}

impl Disk {
    pub(super) fn new(rng: &mut StdRng) -> Disk {
        Disk {
            incarnation: rng.random(),
            bound: None,
            files: FaultyFs::new(rng.random()),
            rng: StdRng::from_rng(rng),
            has_stale_list: false,
            reason: String::new(),
            members: Vec::new(),
        }
    }

    pub(super) fn cluster(&self) -> Option<u64> {
        self.bound.as_ref().map(|(identity, _)| identity.cluster.0)
    }

    /// Returns whether this member serves in a cluster of `size` voters.
    pub(super) fn is_voter_among(&self, size: usize) -> bool {
        self.members.len() == size && self.members.iter().all(|member| !member.is_learner)
    }
}

struct SimHost {
    size: usize,
    disk: Arc<Mutex<Disk>>,
}

impl Host for SimHost {
    fn members(&mut self) -> Result<MemberList, String> {
        let mut list: MemberList = (0..self.size).map(|i| (host(i), vec![peer_url(i)])).collect();
        if self.disk.lock().unwrap().has_stale_list {
            list.push(("old".to_owned(), vec!["http://m1:1".parse().unwrap()]));
        }
        Ok(list)
    }

    fn source(&mut self) -> BoxFuture<'_, DataSource> {
        Box::pin(async { DataSource::Empty })
    }

    fn restore<'a>(&'a mut self, _: &'a NewCluster) -> BoxFuture<'a, Result<(), String>> {
        unreachable!("there is no backup")
    }

    fn report(&mut self, reason: String) {
        self.disk.lock().unwrap().reason = reason;
    }
}

fn peer_url(index: usize) -> PeerUrl {
    format!("http://{}:2380", host(index)).parse().unwrap()
}

/// Runs the process of member `index` of `size`, until it is killed.
pub(super) async fn run(index: usize, size: usize, disk: Arc<Mutex<Disk>>) -> turmoil::Result {
    let (url, lock) = (peer_url(index), || disk.lock().unwrap());
    lock().members.clear();
    while lock().bound.is_none() {
        let (urls, incarnation) = (vec![url.to_string()], lock().incarnation);
        let seed = lock().rng.random();
        let id = ids::member_id(&urls, "", Some(incarnation));
        let request = Labels::default().join_request(id, &host(index), urls);
        let listeners = vec![(SimNetwork.bind(&url.address).await?, false)];
        let member = WaitingMember { network: &SimNetwork, tls: None, listeners, request, seed };
        match Box::pin(member.bootstrap_or_join(&mut SimHost { size, disk: disk.clone() })).await {
            Outcome::Start(identity, members) => lock().bound = Some((identity, members)),
            Outcome::IdRemoved => lock().incarnation += 1,
        }
    }
    let options = options(index, &mut lock());
    lock().reason = "started".to_owned();
    let running = Box::pin(RunningNode::start(options)).await?;
    let observe = async {
        running.ready().await;
        loop {
            let members = running.node.membership.list(false).await.unwrap_or_default();
            lock().members = members;
            tokio::time::sleep(HEARTBEAT).await;
        }
    };
    tokio::select! {
        reason = running.wait_for_exit() => Err(format!("{} exited: {reason:?}", host(index)).into()),
        never = observe => never,
    }
}

fn options(index: usize, disk: &mut Disk) -> Options {
    let (identity, initial_members) = disk.bound.clone().unwrap();
    let join_policy = JoinPolicy { by_certificate: true, token: None };
    Options {
        identity,
        incarnation: disk.incarnation,
        epoch: disk.rng.random(),
        name: host(index),
        client_urls: vec![format!("http://{}:2379", host(index))],
        labels: Labels::default(),
        initial_members,
        timing: TimingPolicy::Preferred(Timing { heartbeat: HEARTBEAT, election: HEARTBEAT * 10 }),
        settings: Settings {
            quota_backend_bytes: -1,
            digest_interval: Duration::ZERO,
            scrub_interval: Duration::ZERO,
            join_replace_interval: HEARTBEAT,
            ..Settings::default()
        },
        request_timeout: Duration::from_secs(5),
        disk_paths: Vec::new(),
        corruption: CorruptionConfig::default(),
        credentials: Default::default(),
        admin: admin::Options { can_join: true, join_policy, ..Default::default() },
        log: log_options(),
        files: Arc::new(disk.files.clone()),
        state_dir: None,
        had_store: false,
        is_log_converted: false,
        clocks: Arc::new(orrery_raft::SystemClocks),
        workers: Workers::Tasks(Arc::new(|_, work| drop(tokio::spawn(work)))),
        network: Arc::new(SimNetwork),
        peer_tls: None,
        peer_listen: vec![peer_url(index)],
        version: "3.7.0".to_owned(),
        formats: Formats::new(Format::NEWEST, Format::FIRST, Arc::new(|_| Ok(()))),
        advertised: Default::default(),
        force_new_cluster: None,
        seed: disk.rng.random(),
    }
}
