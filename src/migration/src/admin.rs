//! Execution of migration admin requests on the leader. All requests are idempotent.

pub(super) mod steps;

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until, timeout};

use super::{
    cutover::CATCH_UP_MAX,
    error::MigrationError,
    monitor::probe,
    router::IN_USE_WINDOW,
    supervisor::{MigrationSupervisor, SourceMonitor},
    sync::SyncTask,
};
use orrery_concurrency::panics::contain;
use orrery_proto::{
    Format,
    command::command::Operation,
    connect::{
        ClusterReport, ClustersConnectRequest, ClustersDeleteRequest, ClustersListRequest,
        ClustersResponse, ClustersSwitchRequest, Connection, ConnectionRemove, ConnectionSet,
        Connectivity, MigrationReply, MigrationRequest, Stage, StageSet, Standby,
        migration_request::Action,
    },
    etcdserverpb::AuthStatusRequest,
    peer::Forwarded,
    rate_limit::is_valid_name,
};
use orrery_requests::Freshness;
use orrery_source_client::{Link, SourceClient};
use orrery_state_machine::command_info;
use orrery_tables::migration::{Connections, Rejection};

/// Time for which writes are sampled before the first report.
const FIRST_SAMPLE: Duration = Duration::from_secs(1);

/// Time that a delete waits for members, and for the reverse sync to finish.
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);

type AdminResult = Result<ClustersResponse, MigrationError>;

impl MigrationSupervisor {
    /// Handles an admin request. Returns `None` if this member is not the leader.
    pub(super) async fn handle(&self, msg: MigrationRequest) -> Option<MigrationReply> {
        // Ensures that a new leader has applied the requests handled by its predecessors.
        self.deps.reader.wait_fresh(Freshness::Linearizable, None).await.ok()?;
        let req = msg.action.filter(|_| self.deps.raft.is_leader())?;
        let result = contain(async {
            match req {
                Action::Connect(req) => Box::pin(self.connect(req)).await,
                Action::List(req) => self.list(&req.name, Vec::new()).await,
                Action::Cutover(req) => Box::pin(self.cutover(req)).await,
                Action::Rollback(req) => Box::pin(self.rollback(req)).await,
                Action::Delete(req) => Box::pin(self.delete(req)).await,
            }
        });
        match result.await.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(response) => {
                let response = Some(ClustersResponse { run: self.deps.run_id, ..response });
                Some(MigrationReply { response, refusal: String::new() })
            }
            Err(_) if !self.deps.raft.is_leader() => None,
            Err(err) => Some(MigrationReply { response: None, refusal: err.to_string() }),
        }
    }

    async fn connect(&self, req: ClustersConnectRequest) -> AdminResult {
        let ClustersConnectRequest { name, source, standby, read_only, force, dry_run, prefix } =
            req;
        if !is_valid_name(&name) {
            return Err(MigrationError::BadName(name));
        }
        check_prefix(&prefix, standby)?;
        let mut connection = Connection { name, source, cluster_id: 0 };
        let source = SourceClient::new(&connection.source.clone().unwrap_or_default())?;
        let report = probe::probe(&Ok(source.clone()), probe::initial_report(&connection)).await;
        let is_connected = report.connectivity() == Connectivity::Connected;
        if !is_connected && (standby || !force) {
            return Err(MigrationError::Blocked(report.reason));
        }
        connection.cluster_id = report.cluster_id;
        let known_id = self.connections().get(&connection.name).map_or(0, |c| c.cluster_id);
        if !force && ![0, report.cluster_id].contains(&known_id) {
            return Err(MigrationError::NameTaken(connection.name));
        }
        if is_connected && self.is_self(&source.link().await?, &report).await {
            return Err(MigrationError::SameCluster);
        }
        let report = self.fill_report(report, &prefix).await?;
        if let Some(blocker) =
            report.hindrances.first().filter(|_| standby && report.standby.is_none())
        {
            return Err(MigrationError::Blocked(blocker.clone()));
        }
        if standby || report.standby.is_some() {
            self.check_exposure(&connection, &source).await?;
        }
        // Apply checks this too, but only after the format was activated.
        if standby && report.standby.as_ref().is_some_and(|current| current.prefix != prefix) {
            return Err(Rejection::PrefixMismatch(connection.name).into());
        }
        let steps = steps::connect(&report, standby.then_some(&*prefix), read_only);
        let set = ConnectionSet { connection: Some(connection), standby, read_only, prefix };
        let set = Operation::ConnectionSet(Box::new(set));
        let format = command_info(&set).format;
        let warnings = Vec::from_iter(self.deps.formats.inactive(format).map(Format::notice));
        if dry_run {
            let clusters = vec![report];
            return Ok(ClustersResponse { clusters, steps, warnings, ..Default::default() });
        }
        self.deps.formats.require(format).await?;
        self.deps.proposer.command(set).await?;
        let sample_end = Instant::now() + FIRST_SAMPLE;
        let monitor = self.monitor(&report.name).ok_or(Rejection::StageChanged)?;
        let name = monitor.report.send_replace(report).name.clone();
        sleep_until(sample_end).await;
        self.respond(&name, Vec::new(), warnings).await
    }

    /// Fails if a standby of `connection` would serve anonymous clients that its source rejects.
    async fn check_exposure(
        &self,
        connection: &Connection,
        source: &SourceClient,
    ) -> Result<(), MigrationError> {
        let exposure = connection.source.as_ref().and_then(|it| self.deps.router.exposure(it));
        let Some(reason) = exposure else { return Ok(()) };
        // A standby takes over the source's users, and keeps them after the cutover.
        let has_users = match self.connections().standby.stage() {
            Stage::Watched | Stage::Copying => {
                match source.link().await?.call(AuthStatusRequest {}).await {
                    Err(error) if error.is_unimplemented() => false,
                    status => status?.enabled,
                }
            }
            _ => self.deps.reader.view(Freshness::Any).await?.auth()?.enabled,
        };
        if has_users { Ok(()) } else { Err(MigrationError::Blocked(reason)) }
    }

    /// Returns whether `link` leads to this cluster. Compares run IDs, because clusters with the
    /// same flags have the same cluster ID.
    async fn is_self(&self, link: &Link, report: &ClusterReport) -> bool {
        let list = ClustersListRequest::default();
        report.cluster_id == self.deps.identity.cluster.0
            && link.call(list).await.is_ok_and(|resp| resp.run == self.deps.run_id)
    }

    /// Reports on the cluster `name`, or on all clusters if `name` is empty.
    async fn list(&self, name: &str, steps: Vec<String>) -> AdminResult {
        let monitors =
            if name.is_empty() { self.monitors() } else { vec![self.require_monitor(name)?] };
        let mut clusters = Vec::new();
        for monitor in monitors {
            clusters.push(self.fill_report(monitor.snapshot(), "").await?);
        }
        Ok(ClustersResponse { clusters, steps, ..ClustersResponse::default() })
    }

    async fn respond(&self, name: &str, steps: Vec<String>, warnings: Vec<String>) -> AdminResult {
        Ok(ClustersResponse { warnings, ..self.list(name, steps).await? })
    }

    async fn cutover(&self, req: ClustersSwitchRequest) -> AdminResult {
        let _guard = self.stage_lock.try_lock().map_err(|_| MigrationError::Busy)?;
        let name = &req.name;
        let task = self.ready_task(&req.name).await?;
        if !task.standby.stage().is_following() {
            return self.list(name, vec![steps::unchanged(name, Stage::Moved)]).await;
        }
        let (report, link) = self.preflight(&task).await?;
        let checked =
            task.cutover().check_cutover(&link, Duration::from_millis(req.quiet_ms)).await?;
        let warnings = self.fill_report(report.clone(), "").await?.warnings;
        if req.dry_run {
            let steps = steps::cutover(&report, &self.client_urls());
            return self.respond(name, steps, warnings).await;
        }
        let outcome = task.cutover().cut_over(&link, checked).await?;
        self.respond(name, vec![steps::switched(name, Stage::Moved, &outcome)], warnings).await
    }

    async fn rollback(&self, req: ClustersSwitchRequest) -> AdminResult {
        let _guard = self.stage_lock.try_lock().map_err(|_| MigrationError::Busy)?;
        let task = self.ready_task(&req.name).await?;
        let result = Box::pin(self.roll_back(&task, &req)).await;
        // Retry if pushing the users required switching to a new login.
        match result {
            Err(_) if self.sync_task(&req.name).is_some_and(|new| new.config != task.config) => {
                Box::pin(self.roll_back(&self.ready_task(&req.name).await?, &req)).await
            }
            result => result,
        }
    }

    async fn roll_back(&self, task: &SyncTask, req: &ClustersSwitchRequest) -> AdminResult {
        let ClustersSwitchRequest { ref name, force, dry_run, .. } = *req;
        if task.standby.stage().is_following() {
            return self.list(name, vec![steps::unchanged(name, Stage::Following)]).await;
        }
        let (report, link) = self.preflight(task).await?;
        let checked = if task.has_prefix() {
            task.prefix_sync().check_conflicts(&link).await
        } else {
            task.cutover().check_rollback(&link, force).await.map(|()| None)
        };
        let mut warnings = Vec::from_iter(match checked {
            Err(MigrationError::Conflict(detail)) if force => {
                Some(format!("{detail}; --force overwrites that"))
            }
            checked => checked?,
        });
        if report.standby.as_ref().is_some_and(|standby| standby.read_only) {
            warnings.push(
                "the standby is read-only again after a rollback; run `connect --standby` \
                 without --read-only to allow writes"
                    .to_owned(),
            );
        }
        let mut steps = if task.has_prefix() {
            steps::rollback_prefix(&report, task.prefix_sync().source_lag(&link).await?)
        } else {
            steps::rollback(&report)
        };
        let term_warning = task.cutover().term_warning(&link.head().await?);
        if !dry_run {
            let outcome = if task.has_prefix() {
                task.prefix_sync().roll_back_prefix(&link, force).await?
            } else {
                task.user_sync().push_users(&link, force).await?;
                task.cutover().roll_back(&link).await?
            };
            steps = vec![steps::switched(name, Stage::Following, &outcome)];
        }
        steps.extend(term_warning);
        self.respond(name, steps, warnings).await
    }

    async fn delete(&self, req: ClustersDeleteRequest) -> AdminResult {
        let name = &req.name;
        self.require_monitor(name)?;
        let is_standby = self.connections().standby.name == *name;
        let _guard = is_standby
            .then(|| self.stage_lock.try_lock().map_err(|_| MigrationError::Busy))
            .transpose()?;
        let standby = if is_standby { self.unfence().await? } else { Default::default() };
        let task = self.sync_task(name);
        let drain = Forwarded { version: 0, after: i64::MAX, wants_renewals: false };
        if let Some(task) = task.as_ref().filter(|task| task.has_prefix() && !req.force)
            && task.conflict_monitor().drain_members(drain, DELETE_TIMEOUT).await.forwards
        {
            return Err(MigrationError::StillForwarding(name.clone()));
        }
        let leaves_raised = match (standby.stage(), &task) {
            (Stage::Following, Some(task)) => check_detach(task, req.force).await?,
            (Stage::Moved, Some(task)) if !task.has_prefix() => {
                // Best effort: an unreachable source stays consistent at an earlier revision.
                let _ = task.reverse().wait_synced(task.head(), DELETE_TIMEOUT).await;
                false
            }
            _ => standby.leaves_raised,
        };
        let steps = steps::delete(name, &standby, leaves_raised);
        let late_writes = task.as_ref().and_then(|task| task.progress.borrow().late.writes.clone());
        let mut warnings = Vec::from_iter(
            late_writes.map(|detail| format!("{name} differs from this cluster: {detail}")),
        );
        if req.dry_run {
            return self.respond(name, steps, warnings).await;
        }
        if let (Stage::Following, Some(task)) = (standby.stage(), &task) {
            task.lease_sync().reset_ttls().await?;
        }
        let compacted = match task.as_ref().filter(|_| standby.stage() != Stage::Copying) {
            Some(task) => task.prefix_sync().may_have_compaction_key().await.then_some(task),
            None => None,
        };
        self.disconnect(name, &standby, leaves_raised).await?;
        if let Some(task) = compacted {
            task.prefix_sync().put_compaction_key().await?;
        }
        if let Some(task) = task {
            warnings.extend(task.user_sync().remove_migration_user().await);
        }
        Ok(ClustersResponse { steps, warnings, ..ClustersResponse::default() })
    }

    /// Removes the connection and waits until it is gone.
    async fn disconnect(
        &self,
        name: &str,
        standby: &Standby,
        leaves_raised: bool,
    ) -> Result<(), MigrationError> {
        match standby.stage() {
            Stage::Watched | Stage::Moved => {
                let remove =
                    Operation::ConnectionRemove(ConnectionRemove { name: name.to_owned() });
                self.deps.proposer.command(remove).await?;
            }
            Stage::Leaving => {}
            _ => {
                let version = standby.version;
                let to = Stage::Leaving.into();
                self.deps.set_stage(StageSet { version, to, revision: 0, leaves_raised }).await?;
            }
        }
        let mut connections = self.deps.connections.clone();
        let mut leadership = self.deps.raft.leadership();
        let self_id = self.deps.identity.member;
        tokio::select! {
            _ = connections.wait_for(|c| c.get(name).is_none()) => Ok(()),
            _ = leadership.wait_for(|l| l.leader != Some(self_id)) => {
                Err(Rejection::StageChanged.into())
            }
        }
    }

    /// Lifts any write fence left by an earlier request and returns the standby state.
    async fn unfence(&self) -> Result<Standby, MigrationError> {
        self.deps.lift_fence().await?;
        Ok(self.connections().standby.clone())
    }

    /// Returns the sync task of `name` if its stage allows a cutover or rollback.
    async fn ready_task(&self, name: &str) -> Result<SyncTask, MigrationError> {
        self.require_monitor(name)?;
        let task =
            self.sync_task(name).ok_or_else(|| MigrationError::NoStandby(name.to_owned()))?;
        match self.unfence().await?.stage() {
            Stage::Copying => Err(Rejection::Copying.into()),
            Stage::Leaving => Err(Rejection::StageChanged.into()),
            _ => Ok(task),
        }
    }

    /// Runs the preflight checks on a fresh report, and returns the report and a link.
    async fn preflight(&self, task: &SyncTask) -> Result<(ClusterReport, Link), MigrationError> {
        let monitor = self.require_monitor(&task.standby.name)?;
        monitor.probe().await;
        let report = self.fill_report(monitor.snapshot(), "").await?;
        let reason = Some(&report.reason).filter(|reason| !reason.is_empty());
        // A rollback checks conflicts itself.
        let conflicts = task.conflict_monitor().conflicts();
        match reason.or(report.hindrances.iter().find(|b| !conflicts.contains(b))) {
            Some(blocker) => Err(MigrationError::Blocked(blocker.clone())),
            None if task.has_prefix() && !task.standby.stage().is_following() => {
                Ok((report, task.source.link_to(&self.connections().source_ids()).await?))
            }
            None => Ok((report, task.verifier().verified_link().await?)),
        }
    }

    fn require_monitor(&self, name: &str) -> Result<Arc<SourceMonitor>, MigrationError> {
        self.monitor(name).ok_or_else(|| MigrationError::NotFound(name.to_owned()))
    }

    fn connections(&self) -> Arc<Connections> {
        self.deps.connections.borrow().clone()
    }

    fn client_urls(&self) -> Vec<String> {
        let members = self.deps.members.borrow();
        members.rows.iter().flat_map(|row| row.member.client_ur_ls.clone()).collect()
    }
}

fn check_prefix(prefix: &str, standby: bool) -> Result<(), MigrationError> {
    let reason = if !prefix.is_empty() && !standby {
        "it requires --standby"
    } else if prefix.contains(char::is_control) {
        "it has a control character"
    } else if prefix.starts_with("/registry/") && prefix.ends_with('/') {
        "omit the last slash, as API servers do when they request the revision of a kind"
    } else {
        return Ok(());
    };
    Err(MigrationError::BadPrefix(prefix.to_owned(), reason))
}

/// Checks that the standby may become independent, and returns whether its revision must be bumped.
async fn check_detach(task: &SyncTask, force: bool) -> Result<bool, MigrationError> {
    let catch_up = async {
        let reason = task.state(Freshness::Any).await?.1.divergence;
        if !reason.is_empty() {
            return Err(MigrationError::Diverged(reason));
        }
        // Fails fast if the source is down.
        task.source.link().await?.head().await?;
        task.wait_revision(
            task.verifier().verified_link().await?.head().await?.revision,
            CATCH_UP_MAX,
        )
        .await
    };
    let catch_up = timeout(CATCH_UP_MAX, catch_up).await;
    match catch_up.unwrap_or_else(|_| Err(task.lag_error("this standby", CATCH_UP_MAX))) {
        Err(_) if force => return Ok(true),
        Err(err) => return Err(MigrationError::Unconfirmed(err.to_string())),
        Ok(()) if force => return Ok(false),
        Ok(()) => {}
    }
    let after = task.progress.borrow().revision_ago(IN_USE_WINDOW).unwrap_or(task.standby.moved_at);
    let drain = Forwarded { version: 0, after, wants_renewals: false };
    if task.conflict_monitor().drain_members(drain, DELETE_TIMEOUT).await.revisions.is_empty() {
        Ok(false)
    } else {
        Err(MigrationError::InUse(task.standby.name.clone()))
    }
}
