//! Adds the operators' components to the request path, which completes a [`Node`].

use super::{Foundation, Jobs, request_path::RequestPath};
use crate::{
    Node, admin::Admin, admin_rpc::AdminContext, bootstrap::peer_requests::PeerRequestHandler,
    membership::Membership, region::Regions, status::StatusHandle,
};
use orrery_migration::Migrations;
use orrery_requests::{
    peer_rpc::leader_client::LeaderClient, snapshot::SnapshotExporter,
    version::downgrade::Downgrades,
};

/// Builds the node, and adds the admin service's tasks to `jobs`.
pub(super) fn build(
    base: &Foundation,
    services: &PeerRequestHandler,
    leader: &LeaderClient,
    path: RequestPath,
    jobs: &mut Jobs,
) -> Node {
    let Foundation { options, raft, storage, state, exit, .. } = base;
    let RequestPath { proposer, reader, leases, auth, quota, formats, limiter, router, admission } =
        path;

    let status = StatusHandle::new(
        options,
        raft.clone(),
        storage.clone(),
        services.health.clone(),
        state.members.clone(),
        state.alarms.clone(),
    );
    let membership = Membership {
        exit: exit.subscribe(),
        identity: options.identity,
        raft: raft.clone(),
        leader: leader.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        settings: options.settings,
        timeout: options.request_timeout,
    };

    let context = AdminContext {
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
        proposer: proposer.clone(),
        formats: options.formats.clone(),
        format_upgrader: formats.clone(),
        members: state.members.clone(),
        exit: exit.clone(),
        local: Default::default(),
    };
    let auditor = admission.auditor.clone();
    let (admin, task) = Admin::new(context, &status, &quota, auditor, &services.admin);
    jobs.push(task);

    Node {
        identity: options.identity,
        labels: options.labels.clone(),
        settings: options.settings,
        watch: base.hub.clone(),
        downgrades: Downgrades { proposer: proposer.clone(), reader: reader.clone() },
        migrations: Migrations { raft: raft.clone(), leader: leader.clone() },
        regions: Regions::new(&admission, &membership, &services.placement),
        recovery: services.recovery.clone(),
        exporter: SnapshotExporter::new(storage.clone(), options.state_dir.clone()),
        rate_limiter: limiter,
        admin,
        admission,
        auth,
        formats,
        leases,
        membership,
        proposer,
        quota,
        reader,
        router,
        status,
    }
}
