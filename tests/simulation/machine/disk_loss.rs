//! Disk loss: a machine loses some of its files, or is wiped and rejoins as a new member.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use orrery_member::{
    Options, ServingMode,
    admin::{self, JoinPolicy},
};
use orrery_raft_log::{FaultyFs, FileSystem, segment};
use orrery_types::MemberId;
use rand::RngExt;

use super::{Crash, MEMBERS, Machine, host, id, log_options};

/// Join-related flags and data directory state of a machine.
#[derive(Clone, Default)]
pub(crate) struct JoinState {
    /// Whether `--join` is set.
    pub enabled: bool,
    /// Another member's name, simulating a misconfiguration.
    pub wrong_name: Option<String>,
    wipes: u64,
    /// Set once the cluster has added the member.
    joined: Arc<AtomicBool>,
}

impl Machine {
    /// Returns the ID of the machine's current member.
    pub(crate) fn id(&self) -> MemberId {
        id(self.index + MEMBERS * usize::try_from(self.joining.wipes).unwrap())
    }

    pub(crate) fn is_wiped(&self) -> bool {
        self.joining.wipes > 0
    }

    pub(crate) fn wipe(&mut self) {
        self.crash(Crash::Kill);
        self.files = FaultyFs::new(self.rng.random());
        self.image += 1;
        std::fs::create_dir(self.state_dir()).unwrap();
        self.joining =
            JoinState { wipes: self.joining.wipes + 1, enabled: true, ..JoinState::default() };
    }

    /// Deletes up to `count` of the newest log segments of a member that is down.
    pub(crate) fn lose_segments(&self, count: usize) {
        let dir = log_options().dir;
        let mut names = self.files.list(&dir).unwrap();
        names.retain(|name| segment::parse_sequence(name).is_some());
        names.sort();
        names.iter().rev().take(count).for_each(|name| self.files.remove(&dir.join(name)).unwrap());
    }

    /// Deletes the store of a member that is down.
    pub(crate) fn lose_store(&self) {
        std::fs::remove_dir_all(self.state_dir()).unwrap();
        std::fs::create_dir(self.state_dir()).unwrap();
    }

    /// Returns whether the member has joined and is not a learner.
    pub(crate) fn is_voter(&self) -> bool {
        let running = self.process.as_ref().and_then(|p| p.state.lock().unwrap().running.clone());
        running.is_some_and(|running| {
            let is_member = futures::FutureExt::now_or_never(running.ready()).is_some();
            is_member && running.node.status.serving_mode() == ServingMode::Full
        })
    }

    pub(super) fn admin_options(&self) -> admin::Options {
        let join_policy = JoinPolicy { by_certificate: true, token: None };
        admin::Options { can_join: self.joining.enabled, join_policy, ..Default::default() }
    }
}

impl JoinState {
    /// Joins the cluster if needed, as the CLI does before starting a member.
    pub(super) async fn before_start(self, mut options: Options) -> Options {
        if self.wipes == 0 {
            return options;
        }
        options.initial_members.clear();
        if !self.joined.load(Ordering::Relaxed) {
            let urls = (0..MEMBERS).map(|index| format!("http://{}:2380", host(index)));
            let urls: Vec<_> = urls.map(|url| url.parse().unwrap()).collect();
            let name = self.wrong_name.as_ref().unwrap_or(&options.name);
            let peer_urls = options.peer_listen.iter().map(ToString::to_string).collect();
            let req = options.labels.join_request(options.identity.member, name, peer_urls);
            options.identity = admin::request_join(&*options.network, None, &urls, &req).await;
            self.joined.store(true, Ordering::Relaxed);
        }
        options
    }
}
