//! Starts the admin tasks, and dispatches the admin requests of clients and peers to them.

mod activity;
mod audit;
mod capacity;
mod encryption;
mod growth;
mod overview;
mod read_mode;
mod report;
mod timeline;

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use prost::Message;

pub use crate::{
    admin_rpc::{JoinPolicy, JoinToken, KeyFile, ListenerTls, Options},
    membership::{auto_bootstrap, join::request_join},
};
pub use overview::{KeyspaceStats, Overview};

use crate::{
    admin_rpc::{AdminContext, AdminService},
    backup::{Backup, CHECK_TIMEOUT},
    clock::ClusterClock,
    encryption::Encryption,
    integrity::Integrity,
    membership::join::JoinCoordinator,
    status::StatusHandle,
};
use orrery_backup::BackupStore;
use orrery_concurrency::dependency;
use orrery_proto::{
    care::{
        AdminPeerReply, AdminPeerRequest, CareStatusRequest, HistoryRequest, HistoryResponse,
        JoinReply, JoinRequest, KeyVersion, MemberCare, SetMembersRequest, SetMembersResponse,
        admin_peer_request::Query,
    },
    mvccpb::KeyValue,
};
use orrery_requests::{Auditor, Error, Freshness, quota::Quota};
use orrery_storage::off_thread;
use orrery_tables::{membership::history, migration};
use orrery_types::{MemberId, Revision};

/// The admin subsystems of a member.
pub struct Admin {
    ctx: Arc<AdminContext>,
    pub clock: ClusterClock,
    pub integrity: Integrity,
    backup: Backup,
    joins: JoinCoordinator,
    stats: overview::StatsCollector,
    status: StatusHandle,
    quota: Quota,
    auditor: Auditor,
    /// `None` if the member has no data keys.
    encryption: Option<Encryption>,
    activity: activity::Activity,
}

/// Handles admin RPCs from peers. Holds a weak reference to avoid a cycle with [`Admin`].
#[derive(Clone, Default)]
pub(crate) struct AdminRpcHandler(Arc<OnceLock<Weak<Admin>>>);

impl AdminRpcHandler {
    pub(crate) async fn handle(&self, from: MemberId, req: AdminPeerRequest) -> AdminPeerReply {
        let resp = match (self.admin(), req.query) {
            (Some(admin), Some(query)) => admin.handle(from, query).await,
            (None, _) => Err(Error::Stopped),
            // A later release may send a query that this one lacks, and reads this field.
            (_, None) => Ok(AdminPeerReply {
                error: orrery_requests::peer_rpc::request::UNKNOWN.to_owned(),
                is_unsupported: true,
                ..Default::default()
            }),
        };
        resp.unwrap_or_else(|err| AdminPeerReply { error: err.to_string(), ..Default::default() })
    }

    /// Handles an encoded join request from the peer port and returns the encoded response.
    pub(crate) async fn join(&self, req: Bytes) -> Bytes {
        let resp = async {
            let admin = self.admin().ok_or_else(|| Error::Stopped.to_string())?;
            let req = JoinRequest::decode(req).map_err(|error| error.to_string())?;
            admin.ctx.options.check_join(&req.token).await.map_err(|error| error.to_string())?;
            admin.joins.forward_join(JoinRequest { token: Bytes::new(), ..req }).await
        };
        let resp =
            resp.await.unwrap_or_else(|waiting| JoinReply { waiting, ..JoinReply::default() });
        resp.encode_to_vec().into()
    }

    fn admin(&self) -> Option<Arc<Admin>> {
        self.0.get()?.upgrade()
    }
}

impl Admin {
    /// Returns the handle and the future that runs its background tasks.
    pub(crate) fn new(
        ctx: AdminContext,
        status: &StatusHandle,
        quota: &Quota,
        auditor: Auditor,
        handler: &AdminRpcHandler,
    ) -> (Arc<Admin>, BoxFuture<'static, ()>) {
        let ctx = Arc::new(ctx);
        let clock = ClusterClock::new(&ctx);
        let integrity = Integrity::new(&ctx);
        let backup = Backup::new(&ctx, &clock, &integrity);
        let joins = JoinCoordinator::new(&ctx, &integrity);
        let stats = Default::default();
        let activity = activity::Activity::new(status.clone(), quota.clone());
        let encryption = encryption::for_member(&ctx, quota);
        let admin = Arc::new(Admin {
            ctx,
            clock,
            integrity,
            backup,
            joins,
            stats,
            status: status.clone(),
            quota: quota.clone(),
            auditor,
            encryption,
            activity,
        });
        // Cannot fail: this is the only writer.
        let _ = handler.0.set(Arc::downgrade(&admin));
        let _ = admin.ctx.local.set(Arc::<Admin>::downgrade(&admin));
        let this = admin.clone();
        let tasks = async move {
            join_all([
                this.clock.run().boxed(),
                this.activity.run().boxed(),
                this.activate_restored_capacity().boxed(),
                timeline::record_changes(&this.status).boxed(),
                this.backup.run().boxed(),
                join_all(this.encryption.iter().map(Encryption::run)).map(drop).boxed(),
                this.integrity.run_consistency_check().boxed(),
                this.integrity.run().boxed(),
                this.joins.finish_join().boxed(),
                this.joins.remove_dead_learners().boxed(),
                this.joins.remove_unwanted().boxed(),
            ])
            .await;
        };
        (admin, tasks.boxed())
    }

    /// Returns the status of each member that responds.
    pub async fn status(&self) -> Vec<MemberCare> {
        self.ctx.status().await
    }

    /// Like `status`, and also returns the names of the members that should respond but do not.
    /// With `check_backup`, the leader first checks that its backup objects exist.
    ///
    /// # Errors
    /// Fails if the leader does not respond to the check.
    pub async fn full_status(
        &self,
        check_backup: bool,
    ) -> Result<(Vec<MemberCare>, Vec<String>), Error> {
        let (mut statuses, unresponsive) = self.ctx.poll_status().await;
        for leader in statuses.iter_mut().filter(|member| check_backup && member.backup.is_some()) {
            let req = Query::Status(CareStatusRequest { check_backup });
            let resp = self.ctx.call(MemberId(leader.id), req, CHECK_TIMEOUT * 2).await;
            *leader = resp.ok().and_then(|resp| resp.status).ok_or(Error::Timeout)?;
        }
        Ok((statuses, unresponsive))
    }

    /// Returns the ID of the history that this member's data belongs to; 0 if it is unknown.
    pub fn history_id(&self) -> u64 {
        let owner = history::owner(&self.ctx.storage.snapshot()).unwrap_or_default();
        owner.history.unwrap_or_default().id
    }

    /// Sets the wanted members, and reports how far the membership is from them.
    ///
    /// # Errors
    /// Fails if the leader does not respond or cannot commit the change.
    pub async fn set_members(&self, req: SetMembersRequest) -> Result<SetMembersResponse, Error> {
        self.joins.forward_set_members(req).await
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
        let view = self.ctx.reader.view(freshness).await?;
        let compact_revision = view.keys().compact_rev().map_or(0, Revision::get);
        let before = Revision::from_wire(req.before);
        let kvs = off_thread(move || {
            let with_record = |kv: KeyValue| {
                Ok((orrery_audit::origin(view.keys().snapshot(), kv.mod_revision)?, kv))
            };
            let kvs = view.keys().versions(&req.key, before)?;
            kvs.into_iter().map(with_record).collect::<Result<Vec<_>, Error>>()
        });
        let times = self.ctx.raft.applied().time_index();
        let versions = kvs.await?.into_iter().map(|(record, kv)| {
            let recorded = record.as_ref().map(|record| record.unix_ms);
            let unix_ms = recorded.or_else(|| times.time_of(kv.mod_revision)).unwrap_or(0);
            KeyVersion { unix_ms, kv: Some(kv), record }
        });
        Ok(HistoryResponse { versions: versions.collect(), compact_revision })
    }

    fn local_status(&self) -> MemberCare {
        let AdminContext { identity, name, formats, options, .. } = &*self.ctx;
        let snapshot = self.ctx.storage.snapshot();
        let standby = migration::standby(&snapshot).ok().filter(|s| !s.name.is_empty());
        MemberCare {
            id: identity.member.0,
            name: name.clone(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            format: formats.newest().to_wire(),
            noted_format: formats.persisted().to_wire(),
            store_format: orrery_storage::Format::NEWEST as u32,
            flags: options.flags.clone(),
            health: Some(self.status.health().summary()),
            damage: self.integrity.corruption().unwrap_or_default(),
            backup_to: options.backup.as_ref().map_or("", BackupStore::url).to_owned(),
            backup: self.backup.status(),
            backup_key_error: self.backup.key_error(),
            audit: Some(self.auditor.status()),
            encryption: self.encryption.as_ref().and_then(Encryption::status),
            owner: history::owner(&snapshot).ok(),
            standby_prefix: standby.map(|standby| standby.prefix),
            capacity: self.capacity(),
            reads: Some(self.read_mode()),
            stalled: dependency::stalled(),
        }
    }
}

impl AdminService for Admin {
    fn handle(&self, from: MemberId, query: Query) -> BoxFuture<'_, Result<AdminPeerReply, Error>> {
        Box::pin(async move {
            let mut resp = AdminPeerReply::default();
            match query {
                Query::Status(CareStatusRequest { check_backup: true }) => {
                    let backup = self.backup.checked_status().await;
                    resp.status = Some(MemberCare { backup, ..self.local_status() });
                }
                Query::Status(_) => resp.status = Some(self.local_status()),
                Query::Clock(_) => resp.now = Some(self.ctx.raft.clock().now()),
                Query::Coverage(req) => resp.coverage = Some(self.clock.coverage(req).await?),
                Query::Read(name) => self.backup.check_readable(&name).await?,
                Query::Digest(req) => resp.digest = self.integrity.digest(req).await?,
                Query::Mismatch(mismatch) => self.integrity.on_mismatch(&mismatch),
                Query::Join(req) => resp.join = Some(self.joins.join_step(&req).await?),
                Query::SetMembers(req) => {
                    resp.set_members = Some(self.joins.set_members(&req).await?)
                }
                Query::Report(_) => resp.report = self.probed_report().await.encode_to_vec().into(),
                Query::RotateKey(_) => resp.data_key = self.rotate_key().await?,
                Query::Activity(req) => resp.activity = Some(self.activity.recent(req)),
                Query::Leave(_) => self.joins.approve_leave(from).await?,
            }
            Ok(resp)
        })
    }
}
