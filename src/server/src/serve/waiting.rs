//! A member with `--members` that is not part of a cluster: it is empty, or was removed. It stays
//! alive and reports the reason, so that a supervisor does not restart it in a loop.

use std::convert::Infallible;

use anyhow::Context;
use futures::{FutureExt, future::BoxFuture};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};

use super::{auto_rejoin, peer_dialer::PeerDialer, ports::Ports, restore, systemd};
use crate::config::{Config, MembersConfig};
use orrery_backup::BackupStore;
use orrery_concurrency::watch;
use orrery_data_dir::{DataDir, Removal};
use orrery_member::admin::auto_bootstrap::{
    DataSource, Host, MemberList, NewCluster, Outcome, WaitingMember,
};
use orrery_net::PeerUrl;
use orrery_restore::ClusterRestore;
use orrery_tables::membership::ids;
use orrery_tls::ServerTls;
use orrery_types::MemberId;

/// The settings and connections that a waiting member uses.
pub(super) struct Waiting<'a> {
    pub(super) config: &'a Config,
    pub(super) members: &'a MembersConfig,
    pub(super) dialer: &'a PeerDialer,
    pub(super) client_tls: Option<ServerTls>,
    pub(super) backup: Option<&'a BackupStore>,
}

impl Waiting<'_> {
    /// Waits until an empty member belongs to a cluster, and persists its identity.
    pub(super) async fn bootstrap_or_join(&self, data_dir: &mut DataDir) -> anyhow::Result<()> {
        data_dir.begin_bootstrap()?;
        loop {
            let urls: Vec<_> =
                self.config.peers.advertise.iter().map(ToString::to_string).collect();
            let member =
                self.member(ids::member_id(&urls, "", Some(data_dir.incarnation()))).await?;
            let source = self.config.admin.restore_from.as_ref().map(BackupStore::open);
            let source = source.transpose().context("--restore-from")?;
            let mut host = ProcessHost { source, ..ProcessHost::new(self, data_dir) };
            let reason = host.reason.subscribe();
            match serve_probes(
                self.config,
                self.client_tls.clone(),
                reason,
                Box::pin(member.bootstrap_or_join(&mut host)),
            )
            .await?
            {
                Outcome::IdRemoved => data_dir.renew_incarnation()?,
                Outcome::Start(identity, members) => {
                    let cluster = identity.cluster;
                    let member = identity.member;
                    info!(%cluster, %member, initial_members = members.len(), "found the cluster");
                    return Ok(data_dir.finish_bootstrap(identity, members)?);
                }
            }
        }
    }

    /// Waits until the cluster wants a removed member again. Its data belongs to `history`.
    pub(super) async fn until_wanted(
        &self,
        data_dir: &mut DataDir,
        history: u64,
    ) -> anyhow::Result<Removal> {
        let identity = data_dir.identity().context("a removed member has no identity")?;
        let mut member = self.member(identity.member).await?;
        member.request.history = history;
        let mut host = ProcessHost::new(self, data_dir);
        serve_probes(
            self.config,
            self.client_tls.clone(),
            host.reason.subscribe(),
            Box::pin(member.wait_until_wanted(&mut host)),
        )
        .await
    }

    async fn member(&self, id: MemberId) -> anyhow::Result<WaitingMember<'_>> {
        let network = &*self.dialer.network;
        let mut listeners = Vec::new();
        // A wildcard listener takes only the remaining addresses of its port.
        let mut urls: Vec<_> = self.config.peers.listen.iter().collect();
        urls.sort_by_key(|listen| listen.is_wildcard());
        for listen in urls {
            let url: PeerUrl = listen.url.as_str().parse().context("--listen-peer-urls")?;
            let bound = network.bind(&url.address).await;
            let context = || format!("--listen-peer-urls={url}: cannot listen");
            listeners.push((bound.with_context(context)?, url.tls));
        }
        let tls = self.dialer.tls.as_ref();
        let request = auto_rejoin::request(self.config, id)?;
        Ok(WaitingMember { network, tls, listeners, request, seed: rand::random() })
    }
}

/// Serves the health probes on the client listeners until `work` completes. The member is live, but
/// not ready for `reason`.
pub(super) async fn serve_probes<T>(
    config: &Config,
    tls: Option<ServerTls>,
    reason: watch::Receiver<String>,
    work: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let listeners = TaskTracker::new();
    let shutdown = CancellationToken::new();
    let ports = Ports::bind(config).await?;
    let router = orrery_web::waiting_router(reason.clone());
    ports.serve_probes(config, &router, tls, &listeners, &shutdown);
    let guard = shutdown.drop_guard();
    let result = tokio::select! {
        biased;
        result = work => result,
        never = show_in_systemd(reason) => match never {},
    };
    systemd::notify("STATUS=");
    drop(guard);
    listeners.close();
    listeners.wait().await;
    Ok(result)
}

/// Keeps the status text of `systemctl status` equal to `reason`.
async fn show_in_systemd(mut reason: watch::Receiver<String>) -> Infallible {
    let mut shown = String::new();
    loop {
        let text = String::clone(&reason.borrow_and_update());
        if text != shown {
            systemd::notify(&format!("STATUS={text}"));
            shown = text;
        }
        if reason.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

struct ProcessHost<'a> {
    waiting: &'a Waiting<'a>,
    data_dir: &'a mut DataDir,
    /// The result of the last call of [`Host::source`].
    plan: Option<ClusterRestore>,
    /// The store of `--restore-from`.
    source: Option<BackupStore>,
    reason: watch::Sender<String>,
    /// Reasons that were logged recently. Those from different peers may alternate.
    logged: Vec<String>,
}

/// Number of distinct reasons that are remembered, and so not logged again.
const LOGGED_MAX: usize = 8;

impl<'a> ProcessHost<'a> {
    fn new(waiting: &'a Waiting<'a>, data_dir: &'a mut DataDir) -> ProcessHost<'a> {
        let reason = watch::Sender::new("contacting the listed members".to_owned());
        ProcessHost { waiting, data_dir, plan: None, source: None, reason, logged: Vec::new() }
    }

    async fn restore_plan(&mut self, cluster: &NewCluster) -> anyhow::Result<()> {
        let plan = self.plan.take().context("no backup was selected")?;
        let range = &plan.plan.range;
        let state = range
            .revision_before_end()
            .map_or(range.end.to_string(), |rev| format!("revision {rev}"));
        self.report(format!("restoring {state} from the backup"));
        let result = restore::run(self.waiting.config, &plan, cluster, self.data_dir).await;
        if result.is_err() {
            // The member may now join instead, which needs an empty store.
            self.data_dir.begin_bootstrap()?;
        }
        result
    }
}

impl Host for ProcessHost<'_> {
    fn members(&mut self) -> Result<MemberList, String> {
        self.waiting.members.list()
    }

    fn source(&mut self) -> BoxFuture<'_, DataSource> {
        Box::pin(async {
            let Waiting { config, members, backup, .. } = self.waiting;
            let stores = restore::Stores { own: *backup, source: self.source.as_ref() };
            match restore::plan(config, members, stores).await {
                Ok(plan) => self.plan = plan,
                Err(error) => return DataSource::Blocked(format!("{error:#}")),
            }
            self.plan.as_ref().map(restore::describe).map_or(DataSource::Empty, DataSource::Backup)
        })
    }

    fn restore<'a>(&'a mut self, cluster: &'a NewCluster) -> BoxFuture<'a, Result<(), String>> {
        self.restore_plan(cluster).map(|result| result.map_err(|e| format!("{e:#}"))).boxed()
    }

    fn report(&mut self, reason: String) {
        if !self.logged.contains(&reason) {
            warn!(reason, "not a member of a cluster; waiting");
            self.logged.truncate(LOGGED_MAX - 1);
            self.logged.insert(0, reason.clone());
        }
        self.reason.send_replace(reason);
    }
}
