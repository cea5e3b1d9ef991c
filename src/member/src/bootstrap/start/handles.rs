//! Constructs the components of a member and wires them together.

use futures::{FutureExt, future::BoxFuture};

use crate::{
    ExitReason, Node, Options, RequestRouter,
    admin::{Admin, AdminRpcHandler},
    admin_rpc::AdminContext,
    admission::Admission,
    bootstrap::{applied_state::AppliedState, peer_requests::PeerRequestHandler},
    election::{placement::Placement, timing::ElectionTimeoutTuner},
    membership::Membership,
    recovery::QuorumRecovery,
    region::Regions,
    status::StatusHandle,
};
use orrery_concurrency::watch;
use orrery_migration::{MigrationRouter, MigrationSender, Migrations, RouterDeps};
use orrery_raft::Raft;
use orrery_requests::{
    audit::{AuditDeps, Auditor},
    auth::{self, Authenticator},
    health::HealthMonitor,
    lease::{Leases, lessor::Lessor},
    peer_rpc::{leader_client::LeaderClient, versions::PeerVersions},
    proposal::{Proposer, pending::PendingProposals},
    quota::Quota,
    rate_limit::{self, LocalUsage, RateLimiter},
    read::Reader,
    snapshot::SnapshotExporter,
    version::{VersionMonitor, downgrade::Downgrades, format_upgrade::FormatUpgrader},
};
use orrery_storage::Storage;
use orrery_watch_hub::WatchHub;

/// The handles of a member's components, and their background tasks.
pub(super) struct Handles {
    pub(super) node: Node,
    pub(super) lessor: Lessor,
    pub(super) handler: PeerRequestHandler,
    pub(super) placement: Placement,
    pub(super) leader: LeaderClient,
    pub(super) tuner: ElectionTimeoutTuner,
    /// The tasks for proposals, reads, lease renewals, migrations, rate limits, admin work and
    /// version monitoring.
    pub(super) tasks: Vec<BoxFuture<'static, ()>>,
}

impl Handles {
    pub(super) fn new(
        options: &Options,
        raft: &Raft,
        storage: &Storage,
        (watch, exit): (WatchHub, watch::Sender<Option<ExitReason>>),
        pending: PendingProposals,
        state: &AppliedState,
    ) -> Handles {
        let (timeout, members) = (options.request_timeout, &state.members);
        let usage = LocalUsage::default();
        let lessor = Lessor::new(raft.clone(), members.clone(), state.migrations.clone());
        let status = status(options, raft, storage, state);
        let health = status.health().clone();
        let placement = Placement::new(options, raft, &health, members, &state.policy);
        let tuner = ElectionTimeoutTuner::new(options.timing, raft, members, &placement);
        let recovery = QuorumRecovery::new(raft, storage, members, options, exit.clone());
        let versions = PeerVersions::new(raft, &options.version, &options.formats, options.epoch);
        let ((tx, rx), hashes) = (MigrationSender::new(), state.hashes.clone());
        let regions = (placement.clone(), tuner.clone(), recovery.clone());
        let services = (versions.clone(), tx, usage.clone(), AdminRpcHandler::default(), health);
        let handler =
            PeerRequestHandler::new(raft.clone(), lessor.clone(), hashes, regions, services);
        let leader = LeaderClient::new(raft.clone(), handler.local_handler());
        let (proposer, proposals) = proposer(options, raft, &leader, pending, state);
        let store = (storage.clone(), watch.clone());
        let history = (state.compactions.clone(), state.hashes.clone());
        let (reader, reads) = Reader::new(raft.clone(), leader.clone(), store, history, timeout);
        let access = (&proposer, &reader);
        let auth = authenticator(options, raft, storage, state, access);
        let membership = membership(options, raft, &leader, access, &exit);
        let quota = quota(options, storage, state, access);
        let (leases, renewals) = Leases::new(raft.clone(), leader.clone(), reader.clone(), timeout);
        let (router, routing) = router(options, raft, state, access, (&leases, &auth));
        let (formats, monitor) = versioning(options, raft, state, (&proposer, versions));
        let limiter_deps = limiter_deps(options, raft, state, access, &formats);
        let (limiter, limiter_task) = RateLimiter::new(limiter_deps, usage);
        let (auditor, audit_task) = Auditor::new(audit_deps(options, storage, state, &reader));
        let admission = Admission::new(&auth, &reader, &quota, &router, &limiter, auditor.clone());
        let ctx = admin_ctx(options, (raft, storage), state, (&reader, &formats), exit);
        let (admin, admin_task) = Admin::new(ctx, (&status, &quota, auditor), &handler.admin);
        let node = Node {
            admin,
            downgrades: Downgrades { proposer: proposer.clone(), reader: reader.clone() },
            rate_limiter: limiter,
            formats,
            migrations: Migrations { raft: raft.clone(), leader: leader.clone() },
            router,
            identity: options.identity,
            labels: options.labels.clone(),
            settings: options.settings,
            proposer,
            reader,
            watch,
            leases,
            regions: Regions::new(&admission, &membership, &placement),
            recovery,
            membership,
            exporter: SnapshotExporter::new(storage.clone(), options.state_dir.clone()),
            status,
            quota,
            auth,
            admission,
        };
        let migration =
            orrery_migration::run(migration_deps(options, raft, state, &node), rx).boxed();
        let serving = [proposals.boxed(), reads.boxed(), renewals.boxed(), routing, admin_task];
        let others = [monitor, migration, limiter_task.boxed(), audit_task];
        let tasks = serving.into_iter().chain(others).collect();
        Handles { node, lessor, handler, placement, leader, tuner, tasks }
    }
}

fn proposer(
    options: &Options,
    raft: &Raft,
    leader: &LeaderClient,
    pending: PendingProposals,
    state: &AppliedState,
) -> (Proposer, BoxFuture<'static, ()>) {
    let limits = (options.settings, options.request_timeout, options.seed);
    Proposer::new(raft.clone(), leader.clone(), pending, state.members.clone(), limits)
}

fn audit_deps(
    options: &Options,
    storage: &Storage,
    state: &AppliedState,
    reader: &Reader,
) -> AuditDeps {
    AuditDeps {
        member: options.identity.member,
        destination: options.admin.audit_log.clone(),
        members: state.members.clone(),
        storage: storage.clone(),
        reader: reader.clone(),
        compactions: state.compactions.clone(),
    }
}

fn router(
    options: &Options,
    raft: &Raft,
    state: &AppliedState,
    (proposer, reader): (&Proposer, &Reader),
    (leases, auth): (&Leases, &Authenticator),
) -> (RequestRouter, BoxFuture<'static, ()>) {
    let exposure = &options.admin.exposure;
    let (migration, router_task) = MigrationRouter::new(RouterDeps {
        raft: raft.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        leases: leases.clone(),
        auth: auth.clone(),
        connections: state.migrations.clone(),
        verifies_clients: !exposure.clients_without_tls && !exposure.clients_unverified,
        timeout: options.request_timeout,
    });
    let router = RequestRouter {
        proposer: proposer.clone(),
        leases: leases.clone(),
        connections: state.migrations.clone(),
        migration,
    };
    (router, router_task.boxed())
}

fn limiter_deps(
    options: &Options,
    raft: &Raft,
    state: &AppliedState,
    (proposer, reader): (&Proposer, &Reader),
    formats: &FormatUpgrader,
) -> rate_limit::RateLimiterDeps {
    rate_limit::RateLimiterDeps {
        local_id: options.identity.member,
        region: options.labels.region.clone(),
        raft: raft.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        formats: formats.clone(),
        members: state.members.clone(),
        budgets: state.budgets.clone(),
    }
}

fn admin_ctx(
    options: &Options,
    (raft, storage): (&Raft, &Storage),
    state: &AppliedState,
    (reader, formats): (&Reader, &FormatUpgrader),
    exit: watch::Sender<Option<ExitReason>>,
) -> AdminContext {
    AdminContext {
        options: options.admin.clone(),
        identity: options.identity,
        incarnation: options.incarnation,
        name: options.name.clone(),
        labels: options.labels.clone(),
        settings: options.settings,
        dirs: options.disk_paths.clone(),
        raft: raft.clone(),
        storage: storage.clone(),
        reader: reader.clone(),
        proposer: formats.proposer.clone(),
        formats: options.formats.clone(),
        format_upgrader: formats.clone(),
        members: state.members.clone(),
        exit,
        local: Default::default(),
    }
}

fn migration_deps(
    options: &Options,
    raft: &Raft,
    state: &AppliedState,
    node: &Node,
) -> orrery_migration::MigrationDeps {
    orrery_migration::MigrationDeps {
        rebuild: orrery_migration::RebuildConfig::new(
            options.admin.rebuild_source_with.as_deref(),
            options.admin.scratch.as_deref(),
            options.admin.keys.as_ref(),
            options.identity.member,
        ),
        retention: options.admin.retention,
        exporter: node.exporter.clone(),
        identity: options.identity,
        run_id: options.epoch,
        settings: options.settings,
        dir: options.state_dir.clone(),
        raft: raft.clone(),
        proposer: node.proposer.clone(),
        reader: node.reader.clone(),
        hub: node.watch.clone(),
        quota: node.quota.clone(),
        formats: node.formats.clone(),
        router: node.router.migration.clone(),
        members: state.members.clone(),
        connections: state.migrations.clone(),
    }
}

fn membership(
    options: &Options,
    raft: &Raft,
    leader: &LeaderClient,
    (proposer, reader): (&Proposer, &Reader),
    exit: &watch::Sender<Option<ExitReason>>,
) -> Membership {
    Membership {
        exit: exit.subscribe(),
        identity: options.identity,
        raft: raft.clone(),
        leader: leader.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        settings: options.settings,
        timeout: options.request_timeout,
    }
}

fn status(options: &Options, raft: &Raft, storage: &Storage, state: &AppliedState) -> StatusHandle {
    let lists = (state.members.clone(), state.alarms.clone());
    let health = HealthMonitor::new(raft, options.epoch);
    StatusHandle::new(options, raft.clone(), storage.clone(), health, lists)
}

/// Returns the format upgrader, and the task that monitors the cluster version.
fn versioning(
    options: &Options,
    raft: &Raft,
    state: &AppliedState,
    (proposer, versions): (&Proposer, PeerVersions),
) -> (FormatUpgrader, BoxFuture<'static, ()>) {
    let monitor = VersionMonitor {
        raft: raft.clone(),
        proposer: proposer.clone(),
        members: state.members.clone(),
        identity: options.identity,
        versions: versions.clone(),
        server: options.version.clone(),
        settings: options.settings,
    };
    let members = state.members.clone();
    (FormatUpgrader { proposer: proposer.clone(), members, versions }, monitor.run().boxed())
}

fn quota(
    options: &Options,
    storage: &Storage,
    state: &AppliedState,
    (proposer, reader): (&Proposer, &Reader),
) -> Quota {
    let (alarms, limits) = (state.alarms.clone(), (options.settings, options.disk_paths.clone()));
    Quota::new(
        options.identity,
        storage.clone(),
        proposer.clone(),
        reader.clone(),
        alarms,
        state.members.clone(),
        limits,
    )
}

fn authenticator(
    options: &Options,
    raft: &Raft,
    storage: &Storage,
    state: &AppliedState,
    (proposer, reader): (&Proposer, &Reader),
) -> Authenticator {
    let unconfirmed = || auth::last_unconfirmed_change(&raft.log(), &options.formats);
    Authenticator::new(auth::AuthDeps {
        options: options.credentials.clone(),
        tokens: state.auth.tokens.clone(),
        cache: state.auth.cache.clone(),
        changes: state.auth.changes.subscribe(),
        unconfirmed_change: options.is_log_converted.then(unconfirmed).flatten(),
        replayed: raft.log().state().last.map_or(0, |id| id.index),
        storage: storage.clone(),
        raft: raft.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        timeout: options.request_timeout,
        members: state.members.clone(),
        member: (options.identity.member, options.incarnation),
    })
}
