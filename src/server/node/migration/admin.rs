//! Execution of migration admin requests on the leader. All requests are idempotent.

pub(super) mod steps;

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until, timeout};

use super::{
    cutover::CATCH_UP_MAX,
    error::Trouble,
    monitor::probe,
    router::IN_USE,
    supervisor::{Post, Posts},
    sync::Duty,
};
use crate::{
    migration::{Connections, Rejection},
    node::Freshness,
    source_client::{Link, Source},
    state_machine::about,
};
use base::{
    panics::contain,
    proto::{
        command::command::Operation,
        connect::{
            ClusterReport, ClustersAnswer, ClustersAsked, ClustersConnectRequest,
            ClustersDeleteRequest, ClustersListRequest, ClustersResponse, ClustersSwitchRequest,
            Connection, ConnectionRemove, ConnectionSet, Connectivity, Stage, StageSet, Standby,
            clusters_asked::Order,
        },
        peer::Passed,
    },
    rate_limit::is_name,
};

/// Time for which writes are sampled before the first report.
const FIRST_OBSERVED: Duration = Duration::from_secs(1);

/// Time that a delete waits for members, and for the reverse sync to finish.
const DELETION_PATIENCE: Duration = Duration::from_secs(2);

type Done = Result<ClustersResponse, Trouble>;

impl Posts {
    /// Handles an admin request. Returns `None` if this member is not the leader.
    pub(super) async fn answer(&self, asked: ClustersAsked) -> Option<ClustersAnswer> {
        // Ensures that a new leader has applied the requests handled by its predecessors.
        self.parts.reader.reach(Freshness::Linearizable, None).await.ok()?;
        let order = asked.order.filter(|_| self.parts.raft.leads())?;
        let done = contain(async {
            match order {
                Order::Connect(order) => Box::pin(self.connect(order)).await,
                Order::List(order) => self.list(&order.name, Vec::new()).await,
                Order::Cutover(order) => Box::pin(self.cutover(order)).await,
                Order::Rollback(order) => Box::pin(self.rollback(order)).await,
                Order::Delete(order) => Box::pin(self.delete(order)).await,
            }
        });
        match done.await.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(response) => {
                let response = Some(ClustersResponse { run: self.parts.run, ..response });
                Some(ClustersAnswer { response, refusal: String::new() })
            }
            Err(_) if !self.parts.raft.leads() => None,
            Err(trouble) => Some(ClustersAnswer { response: None, refusal: trouble.to_string() }),
        }
    }

    async fn connect(&self, order: ClustersConnectRequest) -> Done {
        let ClustersConnectRequest { name, source, standby, read_only, force, dry_run, prefix } =
            order;
        if !is_name(&name) {
            return Err(Trouble::BadName(name));
        }
        check_prefix(&prefix, standby)?;
        let mut connection = Connection { name, source, cluster_id: 0 };
        let source = Source::new(&connection.source.clone().unwrap_or_default())?;
        let report = probe::look(&Ok(source.clone()), probe::unseen(&connection)).await;
        let is_connected = report.connectivity() == Connectivity::Connected;
        if !is_connected && (standby || !force) {
            return Err(Trouble::Hindered(report.reason));
        }
        connection.cluster_id = report.cluster_id;
        let known = self.connections().named(&connection.name).map_or(0, |it| it.cluster_id);
        if !force && ![0, report.cluster_id].contains(&known) {
            return Err(Trouble::NameTaken(connection.name));
        }
        if is_connected && self.is_itself(&source.link().await?, &report).await {
            return Err(Trouble::Itself);
        }
        let report = self.completed(report, &prefix).await?;
        if let Some(hindrance) =
            report.hindrances.first().filter(|_| standby && report.standby.is_none())
        {
            return Err(Trouble::Hindered(hindrance.clone()));
        }
        let steps = steps::connect(&report, standby.then_some(&*prefix), read_only);
        if dry_run {
            return Ok(ClustersResponse { clusters: vec![report], steps, ..Default::default() });
        }
        let set = ConnectionSet { connection: Some(connection), standby, read_only, prefix };
        let set = Operation::ConnectionSet(Box::new(set));
        self.parts.formats.require(about(&set).format).await?;
        self.parts.proposer.command(set).await?;
        let observed = Instant::now() + FIRST_OBSERVED;
        let post = self.post(&report.name).ok_or(Rejection::Changed)?;
        let name = post.report.send_replace(report).name.clone();
        sleep_until(observed).await;
        self.list(&name, Vec::new()).await
    }

    /// Returns whether `link` leads to this cluster. Compares run IDs, because clusters with the
    /// same flags have the same cluster ID.
    async fn is_itself(&self, link: &Link, report: &ClusterReport) -> bool {
        report.cluster_id == self.parts.identity.cluster.0
            && link
                .call(ClustersListRequest::default())
                .await
                .is_ok_and(|it| it.run == self.parts.run)
    }

    /// Reports on the cluster `name`, or on all clusters if `name` is empty.
    async fn list(&self, name: &str, steps: Vec<String>) -> Done {
        let posts = if name.is_empty() { self.posts() } else { vec![self.known(name)?] };
        let mut clusters = Vec::new();
        for post in posts {
            clusters.push(self.completed(post.told(), "").await?);
        }
        Ok(ClustersResponse { clusters, steps, ..ClustersResponse::default() })
    }

    async fn warned(&self, name: &str, steps: Vec<String>, warnings: Vec<String>) -> Done {
        Ok(ClustersResponse { warnings, ..self.list(name, steps).await? })
    }

    async fn cutover(&self, order: ClustersSwitchRequest) -> Done {
        let _switching = self.switching.try_lock().map_err(|_| Trouble::Busy)?;
        let (name, duty) = (&order.name, self.standing(&order.name).await?);
        if !duty.begun.stage().follows() {
            return self.list(name, vec![steps::unchanged(name, Stage::Moved)]).await;
        }
        let (report, link) = self.unhindered(&duty).await?;
        let checked = duty.check_cutover(&link, Duration::from_millis(order.quiet_ms)).await?;
        let warnings = self.completed(report.clone(), "").await?.warnings;
        if order.dry_run {
            return self.warned(name, steps::cutover(&report, &self.client_urls()), warnings).await;
        }
        let switched = duty.cut_over(&link, checked).await?;
        self.warned(name, vec![steps::switched(name, Stage::Moved, &switched)], warnings).await
    }

    async fn rollback(&self, order: ClustersSwitchRequest) -> Done {
        let _switching = self.switching.try_lock().map_err(|_| Trouble::Busy)?;
        let duty = self.standing(&order.name).await?;
        let done = Box::pin(self.roll_back(&duty, &order)).await;
        // Retry if pushing the users required switching to a new login.
        match done {
            Err(_) if self.duty(&order.name).is_some_and(|now| now.given != duty.given) => {
                Box::pin(self.roll_back(&self.standing(&order.name).await?, &order)).await
            }
            done => done,
        }
    }

    async fn roll_back(&self, duty: &Duty, order: &ClustersSwitchRequest) -> Done {
        let ClustersSwitchRequest { ref name, force, dry_run, .. } = *order;
        if duty.begun.stage().follows() {
            return self.list(name, vec![steps::unchanged(name, Stage::Following)]).await;
        }
        let (report, link) = self.unhindered(duty).await?;
        let checked = match duty.has_prefix() {
            true => duty.refuse_conflicts(&link).await,
            false => duty.check_rollback(&link, force).await.map(|()| None),
        };
        let mut warnings = Vec::from_iter(match checked {
            Err(Trouble::Overwrites(what)) if force => {
                Some(format!("{what}; --force overwrites that"))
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
        let mut steps = match duty.has_prefix() {
            true => steps::give_back(&report, duty.lead(&link).await?),
            false => steps::rollback(&report),
        };
        let of_term = duty.term_warning(&link.head().await?);
        if !dry_run {
            let switched = match duty.has_prefix() {
                true => duty.give_back(&link, force).await?,
                false => {
                    duty.push_users(&link, force).await?;
                    duty.roll_back(&link).await?
                }
            };
            steps = vec![steps::switched(name, Stage::Following, &switched)];
        }
        steps.extend(of_term);
        self.warned(name, steps, warnings).await
    }

    async fn delete(&self, order: ClustersDeleteRequest) -> Done {
        let name = &order.name;
        self.known(name)?;
        let is_held = self.connections().standby.name == *name;
        let _switching =
            is_held.then(|| self.switching.try_lock().map_err(|_| Trouble::Busy)).transpose()?;
        let standby = if is_held { self.unfenced().await? } else { Default::default() };
        let duty = self.duty(name);
        if let Some(duty) = duty.as_ref().filter(|duty| duty.has_prefix() && !order.force)
            && duty
                .passed(
                    Passed { version: 0, after: i64::MAX, wants_renewals: false },
                    DELETION_PATIENCE,
                )
                .await
                .forwards
        {
            return Err(Trouble::Forwards(name.clone()));
        }
        let leaves_raised = match (standby.stage(), &duty) {
            (Stage::Following, Some(duty)) => may_leave(duty, order.force).await?,
            (Stage::Moved, Some(duty)) if !duty.has_prefix() => {
                // Best effort: an unreachable source stays consistent at an earlier revision.
                let _ = duty.until_replayed(duty.head(), DELETION_PATIENCE).await;
                false
            }
            _ => standby.leaves_raised,
        };
        let steps = steps::delete(name, &standby, leaves_raised);
        let foreign = duty.as_ref().and_then(|duty| duty.progress.borrow().foreign.clone());
        let mut warnings =
            Vec::from_iter(foreign.map(|what| format!("{name} differs from this cluster: {what}")));
        if order.dry_run {
            return self.warned(name, steps, warnings).await;
        }
        if let (Stage::Following, Some(duty)) = (standby.stage(), &duty) {
            duty.restore_full_times().await?;
        }
        let compacted = match duty.as_ref().filter(|_| standby.stage() != Stage::Copying) {
            Some(duty) => duty.may_have_compaction_key().await.then_some(duty),
            None => None,
        };
        self.forget(name, &standby, leaves_raised).await?;
        if let Some(duty) = compacted {
            duty.put_compaction_key().await?;
        }
        if let Some(duty) = duty {
            warnings.extend(duty.remove_own_user().await);
        }
        Ok(ClustersResponse { steps, warnings, ..ClustersResponse::default() })
    }

    /// Removes the connection and waits until it is gone.
    async fn forget(
        &self,
        name: &str,
        standby: &Standby,
        leaves_raised: bool,
    ) -> Result<(), Trouble> {
        match standby.stage() {
            Stage::Watched | Stage::Moved => {
                let remove =
                    Operation::ConnectionRemove(ConnectionRemove { name: name.to_owned() });
                self.parts.proposer.command(remove).await?;
            }
            Stage::Leaving => {}
            _ => {
                let (version, to) = (standby.version, Stage::Leaving.into());
                self.parts.set_stage(StageSet { version, to, revision: 0, leaves_raised }).await?;
            }
        }
        let (mut connections, mut leadership) =
            (self.parts.connections.clone(), self.parts.raft.leadership());
        let own = self.parts.identity.member;
        tokio::select! {
            _ = connections.wait_for(|now| now.named(name).is_none()) => Ok(()),
            _ = leadership.wait_for(|now| now.leader != Some(own)) => {
                Err(Rejection::Changed.into())
            }
        }
    }

    /// Lifts any write fence left by an earlier request and returns the standby state.
    async fn unfenced(&self) -> Result<Standby, Trouble> {
        self.parts.lift_fence().await?;
        Ok(self.connections().standby.clone())
    }

    /// Returns the sync task of `name` if its stage allows a cutover or rollback.
    async fn standing(&self, name: &str) -> Result<Duty, Trouble> {
        self.known(name)?;
        let duty = self.duty(name).ok_or_else(|| Trouble::NoStandby(name.to_owned()))?;
        match self.unfenced().await?.stage() {
            Stage::Copying => Err(Rejection::Copying.into()),
            Stage::Leaving => Err(Rejection::Changed.into()),
            _ => Ok(duty),
        }
    }

    /// Runs the preflight checks on a fresh report, and returns the report and a link.
    async fn unhindered(&self, duty: &Duty) -> Result<(ClusterReport, Link), Trouble> {
        let post = self.known(&duty.begun.name)?;
        post.look().await;
        let report = self.completed(post.told(), "").await?;
        let reason = Some(&report.reason).filter(|reason| !reason.is_empty());
        // A rollback checks conflicts itself.
        let conflicts = duty.conflicts();
        match reason.or(report.hindrances.iter().find(|it| !conflicts.contains(it))) {
            Some(hindrance) => Err(Trouble::Hindered(hindrance.clone())),
            None if duty.has_prefix() && !duty.begun.stage().follows() => {
                Ok((report, duty.source.link_to(&self.connections().source_ids()).await?))
            }
            None => Ok((report, duty.verified_link().await?)),
        }
    }

    fn known(&self, name: &str) -> Result<Arc<Post>, Trouble> {
        self.post(name).ok_or_else(|| Trouble::Unknown(name.to_owned()))
    }

    fn connections(&self) -> Arc<Connections> {
        self.parts.connections.borrow().clone()
    }

    fn client_urls(&self) -> Vec<String> {
        let members = self.parts.members.borrow();
        members.rows.iter().flat_map(|row| row.member.client_ur_ls.clone()).collect()
    }
}

fn check_prefix(prefix: &str, standby: bool) -> Result<(), Trouble> {
    let why = if !prefix.is_empty() && !standby {
        "it requires --standby"
    } else if prefix.contains(char::is_control) {
        "it has a control character"
    } else if prefix.starts_with("/registry/") && prefix.ends_with('/') {
        "omit the last slash, as API servers do when they request the revision of a kind"
    } else {
        return Ok(());
    };
    Err(Trouble::BadPrefix(prefix.to_owned(), why))
}

/// Checks that the standby may become independent, and returns whether its revision must be bumped.
async fn may_leave(duty: &Duty, force: bool) -> Result<bool, Trouble> {
    let level = async {
        let apart = duty.now(Freshness::Any).await?.1.apart;
        if !apart.is_empty() {
            return Err(Trouble::Apart(apart));
        }
        // Fails fast if the source is down.
        duty.source.link().await?.head().await?;
        duty.reach(duty.verified_link().await?.head().await?.revision, CATCH_UP_MAX).await
    };
    let level = timeout(CATCH_UP_MAX, level).await;
    match level.unwrap_or_else(|_| Err(duty.behind("this standby", CATCH_UP_MAX))) {
        Err(_) if force => return Ok(true),
        Err(trouble) => return Err(Trouble::Unconfirmed(trouble.to_string())),
        Ok(()) if force => return Ok(false),
        Ok(()) => {}
    }
    let after = duty.progress.borrow().revision_ago(IN_USE).unwrap_or(duty.begun.moved_at);
    match duty
        .passed(Passed { version: 0, after, wants_renewals: false }, DELETION_PATIENCE)
        .await
        .revisions
        .is_empty()
    {
        true => Ok(false),
        false => Err(Trouble::InUse(duty.begun.name.clone())),
    }
}
