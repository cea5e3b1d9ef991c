//! Cluster self-maintenance: backup, corruption detection and member joins.
//!
//! None of this requires a new command format. Members coordinate through peer RPCs, and skip
//! members of older releases that do not support a request.

mod overview;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use tokio::sync::Mutex;

pub use crate::node::membership::join::{JoinPolicy, request_join};
pub use overview::{KeyspaceStats, Overview};

use crate::{
    backup::BackupStore,
    membership::{Labels, Members, history},
    migration,
    node::{Error, ExitReason, Freshness, peer_rpc::request, proposal::Proposer, read::Reader},
    raft::{Formats, Raft},
    settings::Settings,
    storage::{Storage, off_thread},
};
use base::{
    proto::care::{
        AdminPeerReply, AdminPeerRequest, CareStatusRequest, HistoryRequest, HistoryResponse,
        KeyVersion, Mark, MemberCare, ResolveRequest, admin_peer_request::Query,
    },
    sync::watch,
    types::{Identity, MemberId, Revision},
};

/// Timeout for peer requests that are served from memory.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Configuration for backup, integrity checks and joining.
#[derive(Clone, Default)]
pub struct Options {
    pub backup: Option<BackupStore>,
    /// Whether the member can request to join. If so, it gets itself promoted, and rejoins if its
    /// data is corrupt.
    pub can_join: bool,
    pub join_policy: JoinPolicy,
    /// Whether `--auto-compaction-retention` is set.
    pub auto_compacts: bool,
    /// Names of the explicitly set flags.
    pub flags: Vec<String>,
    /// Checks that the data directory still exists.
    pub is_intact: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
    /// Number of starts on this data directory, including this one; 0 if unknown.
    pub start_number: u64,
    /// The binary that rebuilds a source cluster from a snapshot.
    pub rebuild_source_with: Option<PathBuf>,
    /// Scratch directory for restore tests and for that snapshot.
    pub scratch: Option<PathBuf>,
}

/// Handle for admin operations. Cheap to clone.
#[derive(Clone)]
pub struct Admin(pub(super) Arc<Inner>);

pub(super) struct Inner {
    deps: AdminDeps,
    /// Whether other members' clocks disagree with the local clock and no quorum confirms it.
    pub(super) clock_drifts: watch::Sender<bool>,
    pub(super) backup: watch::Sender<crate::node::backup::Progress>,
    pub(super) corruption: watch::Sender<Option<crate::node::integrity::scrub::Corruption>>,
    /// Describes how the local keys differ from the voter majority's, if they do.
    pub(super) divergence: watch::Sender<Option<String>>,
    pub(super) joins: Mutex<crate::node::membership::join::JoinState>,
    stats: overview::StatsCollector,
}

pub(crate) struct AdminDeps {
    pub(crate) options: Options,
    pub(crate) identity: Identity,
    pub(crate) incarnation: u64,
    pub(crate) name: String,
    pub(crate) labels: Labels,
    pub(crate) settings: Settings,
    /// The data and log directories.
    pub(crate) dirs: Vec<PathBuf>,
    pub(crate) raft: Raft,
    pub(crate) storage: Storage,
    pub(crate) reader: Reader,
    pub(crate) proposer: Proposer,
    pub(crate) formats: Formats,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) exit: watch::Sender<Option<ExitReason>>,
}

/// Handles admin RPCs from peers. Holds a weak reference to avoid a cycle with [`Admin`].
#[derive(Clone, Default)]
pub(crate) struct AdminRpcHandler(Arc<OnceLock<Weak<Inner>>>);

/// The reason an admin RPC to a member failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdminRpcError {
    /// Peers match on this message, so it must not change.
    #[error("its release does not know this")]
    Unsupported,
    #[error("no response")]
    NoResponse,
    #[error("{0}")]
    Failed(String),
}

impl AdminRpcHandler {
    pub(crate) async fn handle(&self, from: MemberId, req: AdminPeerRequest) -> AdminPeerReply {
        let resp = match (self.admin(), req.query) {
            (Some(admin), Some(request)) => admin.handle(from, request).await,
            (None, _) => Err(Error::Stopped),
            (_, None) => Err(Error::Refused(AdminRpcError::Unsupported.to_string())),
        };
        resp.unwrap_or_else(|error| AdminPeerReply {
            error: error.to_string(),
            ..Default::default()
        })
    }

    pub(super) fn admin(&self) -> Option<Admin> {
        self.0.get()?.upgrade().map(Admin)
    }
}

impl Admin {
    /// Returns the handle and the future that runs its background tasks.
    pub(crate) fn new(
        deps: AdminDeps,
        handler: &AdminRpcHandler,
    ) -> (Admin, BoxFuture<'static, ()>) {
        let (clock_drifts, backup, corruption, divergence, joins, stats) = Default::default();
        let inner = Inner { deps, clock_drifts, backup, corruption, divergence, joins, stats };
        let admin = Admin(Arc::new(inner));
        // Cannot fail: this is the only writer.
        let _ = handler.0.set(Arc::downgrade(&admin.0));
        let this = admin.clone();
        let tasks = async move {
            join_all([
                this.run_clock_check().boxed(),
                this.run_backup().boxed(),
                this.run_consistency_check().boxed(),
                this.run_integrity().boxed(),
                this.finish_join().boxed(),
                this.remove_dead_learners().boxed(),
            ])
            .await;
        };
        (admin, tasks.boxed())
    }

    /// Returns the status of each member that responds.
    pub async fn status(&self) -> Vec<MemberCare> {
        let responses =
            self.broadcast(Query::Status(CareStatusRequest::default()), RPC_TIMEOUT).await;
        responses.into_iter().filter_map(|(_, resp)| resp.ok()?.status).collect()
    }

    /// Like `status`, but the leader first checks that its backup objects exist.
    ///
    /// # Errors
    /// Fails if the leader does not respond to the check.
    pub async fn checked_status(&self) -> Result<Vec<MemberCare>, Error> {
        let mut statuses = self.status().await;
        for leader in statuses.iter_mut().filter(|member| member.backup.is_some()) {
            let req = Query::Status(CareStatusRequest { check_backup: true });
            let resp =
                self.call(MemberId(leader.id), req, crate::node::backup::CHECK_TIMEOUT * 2).await;
            *leader = resp.ok().and_then(|resp| resp.status).ok_or(Error::Timeout)?;
        }
        Ok(statuses)
    }

    /// Resolves a point in time to a mark, for clients of earlier releases.
    pub async fn mark_at(&self, unix_ms: i64) -> Option<Mark> {
        let coverage = self.resolve(ResolveRequest { unix_ms, ago_ms: None }).await.ok()?;
        coverage.state(false, "").ok()
    }

    /// Returns a page of a key's version history.
    ///
    /// # Errors
    /// Fails if the member does not reach `freshness` in time or the store cannot be read.
    pub async fn history(
        &self,
        req: HistoryRequest,
        freshness: Freshness,
    ) -> Result<HistoryResponse, Error> {
        let view = self.deps().reader.view(freshness).await?;
        let compact_revision = view.keys().compact_rev().map_or(0, Revision::get);
        let before = Revision::from_wire(req.before);
        let kvs = off_thread(move || view.keys().versions(&req.key, before)).await?;
        let versions = kvs.into_iter().map(|kv| KeyVersion {
            unix_ms: self.deps().raft.applied().time_index().time_of(kv.mod_revision).unwrap_or(0),
            kv: Some(kv),
        });
        Ok(HistoryResponse { versions: versions.collect(), compact_revision })
    }

    pub(super) fn deps(&self) -> &AdminDeps {
        &self.0.deps
    }

    pub(super) fn members(&self) -> Arc<Members> {
        self.deps().members.borrow().clone()
    }

    pub(super) fn is_connected(&self, id: MemberId) -> bool {
        let raft = &self.deps().raft;
        id == raft.id() || raft.connected_for(id, Duration::ZERO)
    }

    /// Returns a member's display name.
    pub(super) fn name_of(&self, id: MemberId) -> String {
        self.members().name(id)
    }

    fn local_status(&self) -> MemberCare {
        let AdminDeps { identity, name, formats, settings, options, .. } = self.deps();
        let snapshot = self.deps().storage.snapshot();
        let standby = migration::standby(&snapshot).ok().filter(|s| !s.name.is_empty());
        MemberCare {
            id: identity.member.0,
            name: name.clone(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            format: formats.newest().to_wire(),
            noted_format: formats.persisted().to_wire(),
            store_format: u32::try_from(settings.store_format).unwrap_or_default(),
            flags: options.flags.clone(),
            damage: self
                .0
                .corruption
                .borrow()
                .as_ref()
                .map(|c| c.detail.clone())
                .unwrap_or_default(),
            backup_to: options.backup.as_ref().map_or("", BackupStore::url).to_owned(),
            backup: self.backup_status(),
            owner: history::owner(&snapshot).ok(),
            standby_prefix: standby.map(|standby| standby.prefix),
        }
    }

    /// Boxed because some handlers send requests themselves, which makes this recursive.
    fn handle(
        &self,
        from: MemberId,
        request: Query,
    ) -> BoxFuture<'_, Result<AdminPeerReply, Error>> {
        Box::pin(async move {
            let mut resp = AdminPeerReply::default();
            match request {
                Query::Status(CareStatusRequest { check_backup: true }) => {
                    let backup = self.checked_backup_status().await;
                    resp.status = Some(MemberCare { backup, ..self.local_status() });
                }
                Query::Status(_) => resp.status = Some(self.local_status()),
                Query::Moment(req) => resp.moment = self.mark_at(req.unix_ms).await,
                Query::Clock(_) => resp.now = Some(self.deps().raft.clock().now()),
                Query::Coverage(req) => resp.coverage = Some(self.coverage(req).await?),
                Query::Read(name) => self.read_backup(&name).await?,
                Query::Digest(req) => resp.digest = self.digest(req).await?,
                Query::Mismatch(differs) => self.on_mismatch(&differs),
                Query::Join(req) => resp.join = Some(self.join_step(&req).await?),
                Query::Leave(_) => self.approve_leave(from).await?,
            }
            Ok(resp)
        })
    }

    /// Sends a request to `member`, which may be the local member.
    pub(super) async fn call(
        &self,
        member: MemberId,
        request: Query,
        timeout: Duration,
    ) -> Result<AdminPeerReply, AdminRpcError> {
        let raft = &self.deps().raft;
        if member == raft.id() {
            let resp = tokio::time::timeout(timeout, self.handle(member, request)).await;
            let resp = resp.map_err(|_| AdminRpcError::NoResponse)?;
            return resp.map_err(|error| AdminRpcError::Failed(error.to_string()));
        }
        let req = Box::new(AdminPeerRequest { query: Some(request) });
        match request::call(raft.peers(), member, req, timeout).await {
            Ok(resp) if resp.error.is_empty() => Ok(*resp),
            Ok(resp) if resp.error.ends_with(&AdminRpcError::Unsupported.to_string()) => {
                Err(AdminRpcError::Unsupported)
            }
            Ok(resp) => Err(AdminRpcError::Failed(resp.error)),
            Err(error) if request::is_unsupported(&error) => Err(AdminRpcError::Unsupported),
            Err(_) => Err(AdminRpcError::NoResponse),
        }
    }

    /// Sends a request to all connected members.
    pub(super) async fn broadcast(
        &self,
        request: Query,
        timeout: Duration,
    ) -> Vec<(MemberId, Result<AdminPeerReply, AdminRpcError>)> {
        let ids = self.members().ids().filter(|id| self.is_connected(*id)).collect::<Vec<_>>();
        let request = &request;
        let call = |id| async move { (id, self.call(id, request.clone(), timeout).await) };
        join_all(ids.into_iter().map(call)).await
    }
}
