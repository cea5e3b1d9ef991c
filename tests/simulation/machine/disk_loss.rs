//! Disk loss: a wiped machine rejoins the cluster as a new member.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use base::{log::FaultyFiles, types::MemberId};
use rand::Rng;
use server::node::{
    Options, Serves,
    admin::{self, Admits},
};

use super::{Death, MEMBERS, Machine, host, id};

/// Join-related flags and data directory state of a machine.
#[derive(Clone, Default)]
pub(crate) struct Joining {
    /// Whether `--join` is set.
    pub is_on: bool,
    /// Another member's name, simulating a misconfiguration.
    pub wrong_name: Option<String>,
    wipes: u64,
    /// Set once the cluster has added the member.
    is_bound: Arc<AtomicBool>,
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
        self.die(Death::Kill);
        self.files = FaultyFiles::new(self.random.random());
        self.image += 1;
        std::fs::create_dir(self.state_dir()).unwrap();
        self.joining = Joining { wipes: self.joining.wipes + 1, is_on: true, ..Joining::default() };
    }

    /// Returns whether the member has joined and is not a learner.
    pub(crate) fn votes(&self) -> bool {
        let running =
            self.process.as_ref().and_then(|it| it.shared.lock().unwrap().running.clone());
        running.is_some_and(|running| {
            let is_listed = futures::FutureExt::now_or_never(running.ready()).is_some();
            is_listed && running.node.status.serves() == Serves::Everybody
        })
    }

    pub(super) fn care(&self) -> admin::Options {
        let admits = Admits { by_certificate: true, token: None };
        admin::Options { joins: self.joining.is_on, admits, ..Default::default() }
    }
}

impl Joining {
    /// Joins the cluster if needed, as the CLI does before starting a member.
    pub(super) async fn before_start(self, mut options: Options) -> Options {
        if self.wipes == 0 {
            return options;
        }
        options.founders.clear();
        if !self.is_bound.load(Ordering::Relaxed) {
            let urls = (0..MEMBERS).map(|index| format!("http://{}:2380", host(index)));
            let urls: Vec<_> = urls.map(|url| url.parse().unwrap()).collect();
            let name = self.wrong_name.as_ref().unwrap_or(&options.name);
            let own = options.peer_listen.iter().map(ToString::to_string).collect();
            let asked = options.labels.to_join(options.identity.member, name, own);
            options.identity = admin::ask_to_join(&*options.network, None, &urls, &asked).await;
            self.is_bound.store(true, Ordering::Relaxed);
        }
        options
    }
}
